//! The ways in which registries ask for authorization.

use super::*;

pub(super) const BEARER: &str = "Bearer realm=\"http://HOST/token\",service=\"test\"";

pub(super) fn challenge(head: &str, text: &str) -> Option<Vec<u8>> {
    let text = text.replace("HOST", field(head, "host: ")?);
    Some(response(&format!("401 Unauthorized\r\nwww-authenticate: {text}"), b""))
}

#[tokio::test]
async fn the_challenge_of_a_manifest_is_answered() {
    for (text, body, accepted) in [
        (BEARER.to_owned(), r#"{"token": "t"}"#, "Bearer t"),
        (BEARER.to_owned(), r#"{"token": "", "access_token": "t"}"#, "Bearer t"),
        (format!("Basic realm=\"a, b\", {BEARER}"), r#"{"access_token": "t"}"#, "Bearer t"),
        (
            format!("Negotiate YWJj==\r\nwww-authenticate: {}", BEARER.to_lowercase().replace("host", "HOST")),
            r#"{"token": "t"}"#,
            "Bearer t",
        ),
        ("Bearer realm=\"words\", Basic realm=\"r\"".to_owned(), "", "Basic dTpw"),
    ] {
        let title = text.clone();
        let server = Server::start(move |head| match field(head, "authorization: ") {
            _ if head.starts_with("GET /token") => Some(response("200 OK", body.as_bytes())),
            given if given == Some(accepted) || head.starts_with("GET /v2/ ") => None,
            _ => challenge(head, &text),
        });
        pull(&[&server.await.with_password()]).await.expect(&title);
    }
}

#[tokio::test]
async fn a_challenge_that_only_the_root_sends_is_answered_with_its_scope() {
    for status in ["401 Unauthorized", "403 Forbidden", "404 Not Found"] {
        let server = Server::start(move |head| match field(head, "authorization: ") {
            _ if head.contains("scope=aws&scope=repository") => Some(response("200 OK", br#"{"token": "t"}"#)),
            _ if head.starts_with("GET /v2/ ") => challenge(head, &format!("{BEARER},scope=\"aws\"")),
            Some("Bearer t") => None,
            _ => Some(response(status, b"")),
        });
        pull(&[&server.await.with_password()]).await.expect(status);
    }
}

#[tokio::test]
async fn a_token_that_is_refused_without_a_challenge_is_replaced() {
    for status in ["400 Bad Request", "401 Unauthorized", "403 Forbidden"] {
        let valid = AtomicU32::new(0);
        let server = Server::start(move |head| {
            let token = valid.load(Ordering::Relaxed).to_string();
            match field(head, "authorization: Bearer ") {
                _ if head.starts_with("GET /token") => {
                    Some(response("200 OK", json!({"token": token}).to_string().as_bytes()))
                }
                None => challenge(head, BEARER),
                Some(given) if given != token => Some(response(status, b"")),
                Some(_) => {
                    valid.fetch_add(1, Ordering::Relaxed);
                    None
                }
            }
        });
        pull(&[&server.await]).await.expect(status);
    }
}

#[tokio::test]
async fn the_challenge_of_a_redirect_target_gets_no_password() {
    let storage = Server::start(|head| challenge(head, BEARER)).await;
    let redirect = format!("307 Temporary Redirect\r\nlocation: http://{}/blob?signature", storage.endpoint.host);
    let server = Server::start(move |_| Some(response(&redirect, b""))).await.with_password();
    let error = pull(&[&server]).await.expect_err("refused").to_string();
    assert!(error.contains("redirected to") && !error.contains("signature"), "{error}");
    RegistryClient::default().check_login(server.endpoint).await.expect_err("refused");
    assert_eq!(storage.count("authorization"), 0);
}
