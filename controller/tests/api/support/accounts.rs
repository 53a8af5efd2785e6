//! Users and tokens, and HTTP requests with a token.

use bellows_proto::access::access_client::AccessClient;
use bellows_proto::access::{CreateAccountRequest, CreateAccountResponse};
use bellows_proto::types::Account;
use tonic::transport::{Channel, Identity};

use super::{TestController, within_timeout};

/// It is named after its role. An empty tenant means all.
pub fn account(role: &str, tenant: &str) -> Account {
    let tenant = (!tenant.is_empty()).then(|| tenant.to_owned());
    Account { name: role.to_owned() + "-1", role: role.to_owned(), tenant, ..Account::default() }
}

impl TestController {
    pub async fn access(&self) -> AccessClient<Channel> {
        let credential = self.credential();
        AccessClient::new(self.channel(Some(Identity::from_pem(credential.certificate_pem, credential.key_pem))).await)
    }

    async fn add_account(&self, account: Account) -> CreateAccountResponse {
        let request = CreateAccountRequest { account: Some(account), valid_ms: 0 };
        self.access().await.create_account(request).await.expect("created").into_inner()
    }

    pub async fn connect_as(&self, account: Account) -> Channel {
        let created = self.add_account(account).await;
        self.channel(Some(Identity::from_pem(created.certificate_pem, created.key_pem))).await
    }

    pub async fn api_token(&self, account: Account) -> String {
        self.add_account(Account { is_token: true, ..account }).await.token
    }

    /// `line` is `METHOD PATH`. An empty token sends none.
    pub fn http_request(&self, token: &str, line: &str) -> reqwest::RequestBuilder {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        // It fails if another test has been first.
        drop(bellows_client::crypto_provider().install_default());
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().expect("a client");
        let request = client.request(
            method.parse().expect("a method"),
            format!("http://{}{path}", self.controller.dashboard_address()),
        );
        if token.is_empty() { request } else { request.bearer_auth(token) }
    }

    pub async fn http(&self, token: &str, line: &str, body: &str) -> (u16, String) {
        let response =
            within_timeout(line, self.http_request(token, line).body(body.to_owned()).send()).await.expect(line);
        let status = response.status().as_u16();
        // It never ends.
        let text =
            if line == "GET /live" { String::new() } else { within_timeout(line, response.text()).await.expect(line) };
        (status, text)
    }
}
