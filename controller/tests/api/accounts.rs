//! What tenants keep apart, and how credentials end.

use bellows_proto::access::{
    CreateAccountRequest, ListJoinTokensRequest, RemoveAccountRequest, RemoveJoinTokenRequest,
};
use bellows_proto::node::RenewCertificateRequest;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::operator::operator_client::OperatorClient;
use bellows_proto::operator::{self as wire};
use bellows_proto::types::{Account, AppSpec};
use tonic::Code;
use tonic::transport::Channel;

use crate::support::accounts::account;
use crate::support::{TestController, apply, put_blob, spec};

async fn register(client: &mut OperatorClient<Channel>, digest: &str) -> Result<(), tonic::Status> {
    let request =
        wire::RegisterImageRequest { name: "web".to_owned(), digest: digest.to_owned(), ..Default::default() };
    client.register_image(request).await.map(drop)
}

#[tokio::test]
async fn a_tenant_can_neither_replace_nor_use_the_image_of_another() {
    let test = TestController::new().await;
    let shared = test.load_image("web").await;
    let mut shop = OperatorClient::new(test.connect_as(account("deployer", "shop")).await);
    let mut bank = OperatorClient::new(test.connect_as(account("deployer", "bank")).await);
    let config = put_blob(&mut shop, b"{ }").await;
    let manifest = format!(r#"{{"schemaVersion":2,"config":{{"digest":"{config}"}},"layers":[]}}"#);
    let private = put_blob(&mut shop, manifest.as_bytes()).await;
    register(&mut shop, &private).await.expect("its own name");
    for (client, digest) in [(&mut shop, &private), (&mut bank, &shared), (&mut test.operator().await, &shared)] {
        assert_eq!(
            client.apply(apply(spec("web", "web", 0))).await.expect("applied").into_inner().image_digest,
            *digest
        );
    }
    let images = bank.list_images(wire::ListImagesRequest::default()).await.expect("listed").into_inner().images;
    assert_eq!(images.iter().map(|image| &image.digest).collect::<Vec<_>>(), [&shared]);
    register(&mut bank, &private).await.expect_err("it has not sent the blobs");
    bank.apply(apply(AppSpec { image_digest: private, ..spec("web", "web", 0) })).await.expect_err("a foreign digest");
}

#[tokio::test]
async fn accounts_survive_a_restart_and_tokens_are_not_stored() {
    let test = TestController::new().await;
    let token = test.api_token(account("viewer", "shop")).await;
    let test = test.killed_and_restarted().await;
    assert_eq!(test.http(&token, "GET /api/v1/whoami", "").await.0, 200);
    assert_eq!(test.http("", "GET /apps", "").await.0, 401);
    let found =
        std::process::Command::new("grep").args(["-rqFe", &token[token.len() - 20..]]).arg(test.state()).status();
    assert_eq!(found.expect("grep runs").code(), Some(1));
}

#[tokio::test]
async fn a_missing_token_is_reported_before_a_mistake_in_the_request() {
    let test = TestController::new().await;
    let token = test.api_token(account("viewer", "shop")).await;
    for query in ["tail=many", "all=true&previous=true", "all=true&replica=x"] {
        let request = format!("GET /api/v1/tenants/shop/apps/web/logs?{query}");
        assert_eq!(test.http("", &request, "").await.0, 401, "{query}");
        assert_eq!(test.http(&token, &request, "").await.0, 400, "{query}");
    }
}

#[tokio::test]
async fn the_stream_of_a_token_ends_when_it_expires() {
    let test = TestController::new().await;
    let request =
        CreateAccountRequest { account: Some(Account { is_token: true, ..account("viewer", "") }), valid_ms: 2_000 };
    let token = test.access().await.create_account(request).await.expect("created").into_inner().token;
    let (_, events) = test.http(&token, "GET /api/v1/events?follow=true", "").await;
    assert!(events.lines().last().is_some_and(|line| line.contains("expired at")), "{events}");
    assert_eq!(test.http(&token, "GET /api/v1/apps", "").await.0, 401);
}

#[tokio::test]
async fn a_join_token_can_be_revoked_or_admit_one_server() {
    let test = TestController::new().await;
    let create = async |single_use| {
        let created =
            test.operator().await.create_token(wire::CreateTokenRequest { single_use, ..Default::default() }).await;
        let created = created.expect("created").into_inner();
        (created.id, created.token.split('.').nth(1).expect("its secret").to_owned())
    };
    let (_, once) = create(true).await;
    let (first, second) = tokio::join!(test.try_join("a", &once), test.try_join("b", &once));
    assert_ne!(first.is_ok(), second.is_ok());
    let (id, many) = create(false).await;
    assert!(test.try_join("c", &many).await.is_ok());
    test.access().await.remove_join_token(RemoveJoinTokenRequest { id }).await.expect("revoked");
    assert!(test.try_join("d", &many).await.is_err());
}

#[tokio::test]
async fn only_a_node_of_the_cluster_with_its_key_gets_a_new_certificate() {
    let test = TestController::new().await;
    let joined = test.join("a").await;
    let renew = async |key: &rcgen::KeyPair| {
        let signed = rcgen::CertificateParams::default().serialize_request(key).expect("a request");
        let request = RenewCertificateRequest {
            certificate_pem: joined.response.certificate_pem.clone(),
            certificate_request_der: signed.der().to_vec(),
        };
        NodesClient::new(test.channel(None).await)
            .renew_certificate(request)
            .await
            .map(drop)
            .map_err(|status| status.code())
    };
    assert_eq!(renew(&joined.key).await, Ok(()));
    assert_eq!(renew(&rcgen::KeyPair::generate().expect("a key")).await, Err(Code::Unauthenticated));
    test.operator()
        .await
        .remove_node(wire::RemoveNodeRequest { node: "a".to_owned(), ..Default::default() })
        .await
        .expect("removed");
    assert!(renew(&joined.key).await.is_err());
}

#[tokio::test]
async fn the_join_tokens_of_a_revoked_admin_end_too() {
    let test = TestController::new().await;
    let mut other = OperatorClient::new(test.connect_as(account("admin", "")).await);
    let kept =
        test.operator().await.create_token(wire::CreateTokenRequest::default()).await.expect("created").into_inner();
    other.create_member_token(wire::CreateMemberTokenRequest::default()).await.expect("created");
    for single_use in [false, true] {
        other.create_token(wire::CreateTokenRequest { single_use, ..Default::default() }).await.expect("created");
    }
    let mut access = test.access().await;
    let removed =
        access.remove_account(RemoveAccountRequest { name: "admin-1".to_owned(), ..Default::default() }).await;
    assert_eq!(removed.expect("revoked").into_inner().join_tokens.len(), 3);
    let left = access.list_join_tokens(ListJoinTokensRequest {}).await.expect("listed").into_inner().tokens;
    assert_eq!(left.into_iter().map(|token| token.id).collect::<Vec<_>>(), [kept.id]);
}

#[tokio::test]
async fn an_image_for_a_tenant_is_private_before_its_first_user() {
    let test = TestController::new().await;
    let digest = test.load_image("base").await;
    let mut bank = OperatorClient::new(test.connect_as(account("viewer", "bank")).await);
    let request = wire::RegisterImageRequest {
        name: "private".to_owned(),
        digest,
        tenant: "shop".to_owned(),
        ..Default::default()
    };
    test.operator().await.register_image(request.clone()).await.expect("registered");
    let mut shop = OperatorClient::new(test.connect_as(account("viewer", "shop")).await);
    for (client, expected) in [(&mut bank, &["base"][..]), (&mut shop, &["private", "base"])] {
        let images = client.list_images(wire::ListImagesRequest::default()).await.expect("listed").into_inner().images;
        assert_eq!(images.iter().map(|image| &image.name).collect::<Vec<_>>(), expected);
    }
    let shared =
        test.operator().await.register_image(wire::RegisterImageRequest { tenant: String::new(), ..request }).await;
    assert_eq!(shared.expect("registered").into_inner().hidden_in, ["shop"]);
}

#[tokio::test]
async fn a_tenant_cannot_fill_the_state_of_the_cluster() {
    let test = TestController::new().await;
    test.api_token(account("viewer", "shop")).await;
    test.api_token(account("viewer", "bank")).await;
    let mut admin = test.operator().await;
    let mut set = async |tenant: &str, number: u32| {
        let request = wire::SetSecretRequest {
            keep_files_of: Vec::new(),
            tenant: tenant.to_owned(),
            name: format!("s{number}"),
            value: vec![b'x'; 512 << 10],
        };
        admin.set_secret(request).await.map(drop).map_err(|status| status.message().to_owned())
    };
    for number in 0..79 {
        assert_eq!(set("shop", number).await, Ok(()));
    }
    assert!(set("shop", 79).await.is_err_and(|message| message.contains("tenant shop has 39 MiB")));
    assert_eq!(set("bank", 0).await, Ok(()));
}
