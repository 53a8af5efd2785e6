//! Answers a registry's challenge: with the password itself, or with a token from its token service.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bellows_proto::types::RegistryEndpoint;
use http_auth::{ChallengeParser, ChallengeRef};
use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{RequestBuilder, Url};
use serde_json::Value;

use crate::connection::RegistryConnection;
use crate::error::RegistryError;
use crate::reply::RegistryReply;

type Result<T> = std::result::Result<T, RegistryError>;

const MAX_TOKEN_BYTES: u64 = 1 << 20;
/// The specification's lifetime of a token without `expires_in`.
const DEFAULT_TOKEN_SECONDS: u64 = 60;
const MAX_TOKEN_SECONDS: u64 = 24 * 3_600;

#[derive(Clone)]
pub(crate) enum Authorization {
    Anonymous,
    Password,
    Token { token: String, renew_at: Instant },
}

impl Authorization {
    pub(crate) fn apply(&self, request: RequestBuilder, endpoint: &RegistryEndpoint) -> RequestBuilder {
        match self {
            Self::Anonymous => request,
            Self::Password => request.basic_auth(&endpoint.username, Some(&endpoint.password)),
            Self::Token { token, .. } => request.bearer_auth(token),
        }
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        matches!(self, Self::Token { renew_at, .. } if now >= *renew_at)
    }
}

enum RegistryChallenge {
    Basic,
    Bearer(TokenService),
}

struct TokenService {
    realm: Url,
    service: Option<String>,
    scopes: BTreeSet<String>,
}

impl RegistryConnection {
    /// Returns the authorization with which to repeat an anonymous request, or `None` if its reply is final.
    pub(crate) async fn authorize(&self, reply: &RegistryReply, repository: &str) -> Result<Option<Authorization>> {
        // Some registries hide private repositories behind status 404.
        let is_refused = matches!(reply.status(), 401 | 403) || (reply.status() == 404 && self.has_password());
        if !is_refused || reply.is_foreign {
            return Ok(None);
        }
        let challenge = match self.challenge(reply)? {
            None => self.challenge_of_root().await?,
            found => found,
        };
        match challenge {
            Some(RegistryChallenge::Bearer(mut service)) => {
                service.scopes.insert(format!("repository:{repository}:pull"));
                self.token(service).await.map(Some)
            }
            None if reply.status() != 401 => Ok(None),
            Some(RegistryChallenge::Basic) | None => Ok(self.has_password().then_some(Authorization::Password)),
        }
    }

    /// Checks the password as `docker login` does, without naming a repository.
    pub(crate) async fn check_login(&self) -> Result<()> {
        let mut reply = self.request_root(&Authorization::Anonymous).await?;
        match self.challenge(&reply)? {
            Some(RegistryChallenge::Bearer(service)) => {
                return self.token(TokenService { scopes: BTreeSet::new(), ..service }).await.map(drop);
            }
            None if reply.status() != 401 => {}
            Some(RegistryChallenge::Basic) | None => reply = self.request_root(&Authorization::Password).await?,
        }
        self.check_status(reply, "OCI distribution API").await.map(drop)
    }

    fn has_password(&self) -> bool {
        !self.endpoint.username.is_empty()
    }

    async fn request_root(&self, authorization: &Authorization) -> Result<RegistryReply> {
        self.send(authorization.apply(self.http.get(self.url("")), &self.endpoint), &self.endpoint.host).await
    }

    /// Docker asks `/v2/` before each pull, so some registries send their challenge only there.
    async fn challenge_of_root(&self) -> Result<Option<RegistryChallenge>> {
        let reply = self.request_root(&Authorization::Anonymous).await?;
        match reply.status() {
            408 | 429 | 500.. => Err(self.failure(reply).await),
            _ => self.challenge(&reply),
        }
    }

    /// Prefers a token. Ignores the target of a redirect, which must not choose where the password is sent.
    fn challenge(&self, reply: &RegistryReply) -> Result<Option<RegistryChallenge>> {
        if reply.is_foreign {
            return Ok(None);
        }
        let fields = reply.response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|field| field.to_str().ok());
        // A field that cannot be parsed must not hide the others.
        let challenges: Vec<_> = fields.flat_map(|field| ChallengeParser::new(field).flatten()).collect();
        let find = |scheme| challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case(scheme));
        match (find("bearer").map(|bearer| self.token_service(bearer)), find("basic")) {
            (Some(Ok(service)), _) => Ok(Some(RegistryChallenge::Bearer(service))),
            (_, Some(_)) => Ok(Some(RegistryChallenge::Basic)),
            (Some(Err(error)), None) => Err(error),
            (None, None) => challenges.first().map_or(Ok(None), |other| {
                Err(self.invalid(format!("it asks for {:.40} authentication instead of Basic or Bearer", other.scheme)))
            }),
        }
    }

    fn token_service(&self, bearer: &ChallengeRef<'_>) -> Result<TokenService> {
        let parameter = |name| {
            bearer.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_unescaped())
        };
        let realm = Url::parse(&parameter("realm").unwrap_or_default())
            .map_err(|error| self.invalid(format!("the address of its token service is no URL ({error})")))?;
        if realm.scheme() != "https" && !(realm.scheme() == "http" && self.endpoint.plain_http) {
            return Err(self.invalid("it names no token service with TLS"));
        }
        let scopes = parameter("scope").unwrap_or_default().split_whitespace().map(str::to_owned).collect();
        Ok(TokenService { realm, service: parameter("service"), scopes })
    }

    async fn token(&self, TokenService { realm, service, scopes }: TokenService) -> Result<Authorization> {
        let host = format!("{} (token service {:.300})", self.endpoint.host, realm.origin().ascii_serialization());
        let mut request = self.http.get(realm).timeout(self.stall_timeout).query(&[("service", service)]);
        for scope in scopes {
            request = request.query(&[("scope", scope)]);
        }
        if self.has_password() {
            request = request.query(&[("account", &self.endpoint.username)]);
            request = Authorization::Password.apply(request, &self.endpoint);
        }
        let asked = Instant::now();
        let mut reply = self.send(request, &host).await?;
        if !reply.response.status().is_success() {
            return Err(self.failure(reply).await);
        }
        let body = reply.body(MAX_TOKEN_BYTES).await?;
        let document =
            serde_json::from_slice(&body).map_err(|error| reply.invalid(format!("it is no JSON ({error})")))?;
        read_token(&document, asked).ok_or_else(|| reply.invalid("it contains no token"))
    }
}

/// Counts the lifetime from the request and not from `issued_at`, because the two clocks may differ.
fn read_token(document: &Value, asked: Instant) -> Option<Authorization> {
    let is_usable = |token: &&str| !token.is_empty() && !token.contains(char::is_control);
    let token = ["token", "access_token"].iter().filter_map(|field| document[field].as_str()).find(is_usable)?;
    let seconds = document["expires_in"].as_u64().filter(|seconds| *seconds > 0).unwrap_or(DEFAULT_TOKEN_SECONDS);
    let lifetime = Duration::from_secs(seconds.min(MAX_TOKEN_SECONDS));
    Some(Authorization::Token { token: token.to_owned(), renew_at: asked + lifetime * 9 / 10 })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_token_is_renewed_before_it_expires() {
        let asked = Instant::now();
        for (expires_in, seconds) in [(json!(10), 9), (json!(null), 54), (json!(0), 54), (json!(u64::MAX), 77_760)] {
            let token = read_token(&json!({"token": "t", "expires_in": expires_in}), asked).expect("a token");
            assert!(!token.has_expired(asked + Duration::from_secs(seconds - 1)), "{expires_in}");
            assert!(token.has_expired(asked + Duration::from_secs(seconds)), "{expires_in}");
        }
    }
}
