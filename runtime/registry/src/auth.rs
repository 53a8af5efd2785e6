//! Answers a registry's challenge: with the password itself, or with a token from its token service.

use bellows_proto::types::RegistryEndpoint;
use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::errors::OciDistributionError;
use oci_client::secrets::RegistryAuth;
use oci_client::{Reference, RegistryOperation};
use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{RequestBuilder, Response, StatusCode};

use crate::connection::{RegistryConnection, USER_AGENT};
use crate::error::RegistryError;

#[derive(Clone)]
pub(crate) enum Authorization {
    Anonymous,
    Password,
    Token(String),
}

impl Authorization {
    pub(crate) fn apply(&self, request: RequestBuilder, endpoint: &RegistryEndpoint) -> RequestBuilder {
        match self {
            Self::Anonymous => request,
            Self::Password => request.basic_auth(&endpoint.username, Some(&endpoint.password)),
            Self::Token(token) => request.bearer_auth(token),
        }
    }
}

struct TokenService {
    realm: String,
    service: Option<String>,
}

impl RegistryConnection {
    pub(crate) async fn authorize(
        &self,
        challenge: &Response,
        repository: &str,
    ) -> Result<Authorization, RegistryError> {
        match self.token_service(challenge)? {
            Some(_) => self.token(repository).await.map(Authorization::Token),
            None if self.endpoint.username.is_empty() => Err(self.denied()),
            None => Ok(Authorization::Password),
        }
    }

    /// Checks the password as `docker login` does, without naming a repository.
    pub(crate) async fn check_login(&self) -> Result<(), RegistryError> {
        let mut response = self.http.get(self.url("")).send().await.map_err(|error| self.unreachable(error))?;
        if response.status() == StatusCode::UNAUTHORIZED {
            let request = match self.token_service(&response)? {
                Some(TokenService { realm, service }) => self.http.get(realm).query(&[("service", service)]),
                None => self.http.get(self.url("")),
            };
            response = Authorization::Password
                .apply(request, &self.endpoint)
                .send()
                .await
                .map_err(|error| self.unreachable(error))?;
        }
        self.check_status(response, "OCI distribution API").await.map(drop)
    }

    fn token_service(&self, response: &Response) -> Result<Option<TokenService>, RegistryError> {
        let fields = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|field| field.to_str().ok());
        let mut challenges = fields.flat_map(http_auth::ChallengeParser::new).map_while(Result::ok);
        let Some(bearer) = challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) else {
            return Ok(None);
        };
        let parameter = |name| {
            bearer.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_unescaped())
        };
        match parameter("realm") {
            Some(realm) if self.endpoint.plain_http || realm.starts_with("https://") => {
                Ok(Some(TokenService { realm, service: parameter("service") }))
            }
            _ => Err(self.invalid("it names no token service with TLS")),
        }
    }

    async fn token(&self, repository: &str) -> Result<String, RegistryError> {
        let RegistryEndpoint { host, username, password, .. } = self.endpoint.clone();
        let credentials =
            if username.is_empty() { RegistryAuth::Anonymous } else { RegistryAuth::Basic(username, password) };
        let image = Reference::with_tag(self.api_host().to_owned(), repository.to_owned(), "latest".to_owned());
        let client = self.token_client()?;
        match tokio::time::timeout(self.stall_timeout, client.auth(&image, &credentials, RegistryOperation::Pull)).await
        {
            Ok(Ok(Some(token))) => Ok(token),
            Ok(Ok(None) | Err(OciDistributionError::AuthenticationFailure(_))) => Err(self.denied()),
            Ok(Err(OciDistributionError::RequestError(error))) => Err(self.unreachable(error)),
            Ok(Err(error)) => Err(self.invalid(error)),
            Err(_) => Err(RegistryError::Unreachable { host, cause: "its token service timed out".to_owned() }),
        }
    }

    fn token_client(&self) -> Result<oci_client::Client, RegistryError> {
        // `oci-client` also builds a default HTTP client, which panics on a server without system certificates.
        reqwest::Client::builder().build().map_err(|error| self.unreachable(error))?;
        let authorities = Certificate { encoding: CertificateEncoding::Pem, data: self.endpoint.ca_pem.clone().into() };
        let config = ClientConfig {
            protocol: if self.endpoint.plain_http { ClientProtocol::Http } else { ClientProtocol::Https },
            extra_root_certificates: if authorities.data.is_empty() { Vec::new() } else { vec![authorities] },
            user_agent: USER_AGENT,
            ..ClientConfig::default()
        };
        config.try_into().map_err(|_| RegistryError::InvalidCertificates)
    }
}
