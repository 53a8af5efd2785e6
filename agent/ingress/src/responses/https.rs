//! What the ingress answers itself on routes whose certificate the cluster provides: redirects to HTTPS, and ACME challenges.

use std::sync::{PoisonError, RwLock};

use bellows_agent_core::traffic::route_table::{HttpsPolicy, without_port};
use bellows_proto::node::AcmeChallenge;

use super::error_response::ErrorResponse;
use crate::config::IngressConfig;

/// A slash and the token follow (RFC 8555, section 8.3).
pub(crate) const CHALLENGE_PATH: &str = "/.well-known/acme-challenge";

pub(crate) struct HttpsResponder {
    /// The first shared port with TLS.
    tls_port: Option<u16>,
    challenges: RwLock<Vec<AcmeChallenge>>,
}

pub(crate) struct RoutedRequest<'a> {
    /// The node's port.
    pub(crate) listen: u16,
    /// As the client has sent it.
    pub(crate) host: &'a str,
    /// With its query.
    pub(crate) path: &'a str,
    /// The client has used TLS, with this node or with a trusted proxy.
    pub(crate) is_https: bool,
}

impl HttpsResponder {
    pub(crate) fn new(config: &IngressConfig) -> Self {
        Self {
            tls_port: config.tls_ports.first().copied().or(config.on_demand_tls_port),
            challenges: RwLock::default(),
        }
    }

    pub(crate) fn set_challenges(&self, challenges: Vec<AcmeChallenge>) {
        *self.challenges.write().unwrap_or_else(PoisonError::into_inner) = challenges;
    }

    /// Returns `None` for a request that goes to the app.
    pub(crate) fn respond(&self, policy: HttpsPolicy, request: &RoutedRequest<'_>) -> Option<ErrorResponse> {
        let rest = request.path.strip_prefix(CHALLENGE_PATH);
        let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with(['/', '?']));
        let token = rest.and_then(|rest| rest.strip_prefix('/')).filter(|token| is_token(token));
        match policy {
            HttpsPolicy::Acme if rest.is_some() => Some(self.answer_challenge(request.host, token)),
            // The app may have an ACME client of its own.
            HttpsPolicy::Redirect if token.is_some() => None,
            HttpsPolicy::Acme | HttpsPolicy::Redirect if !request.is_https => {
                Some(ErrorResponse::redirect(self.location(request)))
            }
            _ => None,
        }
    }

    fn answer_challenge(&self, host: &str, token: Option<&str>) -> ErrorResponse {
        let challenges = self.challenges.read().unwrap_or_else(PoisonError::into_inner);
        let is_asked =
            |one: &&AcmeChallenge| token == Some(&one.token) && one.host.eq_ignore_ascii_case(without_port(host));
        let found = challenges.iter().find(is_asked);
        found.map_or_else(ErrorResponse::unknown_challenge, |one| {
            ErrorResponse::key_authorization(&one.key_authorization)
        })
    }

    /// A client that has asked for port 80 and arrives on another was forwarded. Its port 443 is then taken to be forwarded too.
    fn location(&self, RoutedRequest { listen, host, path, .. }: &RoutedRequest<'_>) -> String {
        let is_forwarded = *listen != 80 && host.rsplit_once(':').is_none_or(|(_, port)| port == "80");
        let port = self.tls_port.filter(|port| *port != 443 && !is_forwarded);
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let path = if *path == "*" { "" } else { path };
        let slash = if path.starts_with('/') { "" } else { "/" };
        format!("https://{}{port}{slash}{path}", without_port(host))
    }
}

/// Tokens are base64url, so a path with one cannot lead elsewhere in the app.
fn is_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn responder(tls_port: u16) -> HttpsResponder {
        HttpsResponder::new(&IngressConfig { tls_ports: vec![tls_port], ..IngressConfig::default() })
    }

    #[test]
    fn a_redirect_names_the_port_that_the_client_can_reach() {
        let cases = [
            (8080, 8443, "a.example:8080", "/x?y=1", "https://a.example:8443/x?y=1"),
            (8080, 8443, "a.example", "/x", "https://a.example/x"),
            (8080, 8443, "a.example:80", "//b.example", "https://a.example//b.example"),
            (80, 8443, "a.example", "?y", "https://a.example:8443/?y"),
            (80, 443, "a.example.", "", "https://a.example/"),
            (8080, 443, "a.example:8080", "*", "https://a.example/"),
        ];
        for (listen, tls_port, host, path, expected) in cases {
            let response =
                responder(tls_port).respond(HttpsPolicy::Acme, &RoutedRequest { listen, host, path, is_https: false });
            assert_eq!(response, Some(ErrorResponse::redirect(expected.to_owned())));
        }
    }

    #[test]
    fn challenges_are_answered_for_their_host_and_never_redirected() {
        let responder = responder(443);
        let (host, token, key_authorization) = ("a.example".to_owned(), "t-1".to_owned(), "t-1.key".to_owned());
        responder.set_challenges(vec![AcmeChallenge { host, token, key_authorization }]);
        let cases = [
            (HttpsPolicy::Acme, "A.example:80", "/t-1", false, Some(200)),
            (HttpsPolicy::Acme, "a.example", "/t-1", true, Some(200)),
            (HttpsPolicy::Acme, "b.example", "/t-1", false, Some(404)),
            (HttpsPolicy::Acme, "a.example", "/t-2", false, Some(404)),
            (HttpsPolicy::Acme, "a.example", "", true, Some(404)),
            (HttpsPolicy::Acme, "a.example", "s", false, Some(308)),
            (HttpsPolicy::Acme, "a.example", "s", true, None),
            (HttpsPolicy::Redirect, "a.example", "/t-1", false, None),
            (HttpsPolicy::Redirect, "a.example", "/../../admin", false, Some(308)),
        ];
        for (policy, host, rest, is_https, status) in cases {
            let request = RoutedRequest { listen: 80, host, path: &format!("{CHALLENGE_PATH}{rest}"), is_https };
            assert_eq!(responder.respond(policy, &request).map(|response| response.status), status, "{host} {rest}");
        }
    }
}
