//! Each failure is reported with its own cause, and short ones are retried.

use super::challenges::{BEARER, challenge};
use super::*;

#[tokio::test]
async fn the_reason_of_a_registry_is_passed_on_as_one_short_line() {
    for (status, body, message) in [
        ("403 No", r#"{"errors":[{"code":"DENIED","message":"over quota"}]}"#.to_owned(), "DENIED: over quota"),
        ("403 No", "<html><title>Blocked by policy</title>".to_owned(), "(\"Blocked by policy\")"),
        ("412 No", "a\r\n\x1b[2Jb\u{202e}".to_owned(), r"a [2Jb\u{202e}"),
        ("400 No", "x".repeat(9_000), "xxx"),
        ("400 No", "x".repeat(90_000), "status 400"),
        ("429 No\r\nretry-after: 99", r#"{"message":"100 pulls"}"#.to_owned(), "100 pulls"),
        ("500 No", "disk".to_owned(), "status 500 (\"disk\")"),
        ("401 No\r\nwww-authenticate: Negotiate", String::new(), "Negotiate authentication"),
    ] {
        let server = Server::start(move |_| Some(response(status, body.as_bytes()))).await;
        let error = pull(&[&server]).await.expect_err(message);
        let text = error.to_string();
        assert!(text.contains(message) && text.len() < 500 && !error.is_missing_image(), "{message}: {text}");
        assert!(server.count("GET") <= 4, "{message}");
    }
}

#[tokio::test]
async fn a_failure_of_the_token_service_is_reported_as_such() {
    for (status, body, message, is_transient) in [
        ("503 No\r\nretry-after: 99", "maintenance", ") answers with status 503 (\"maintenance\")", true),
        ("429 No\r\nretry-after: 99", "", ") limits the rate", true),
        ("404 No", "", "(token service http://127.0.0.1:", false),
        ("200 OK", "<html>", "no JSON", false),
        ("200 OK", "{}", "no token", false),
        ("401 No", r#"{"details": "Basic dTpw is locked"}"#, "Basic *** is locked", false),
    ] {
        let server = Server::start(move |head| match head.starts_with("GET /token") {
            true => Some(response(status, body.as_bytes())),
            false => challenge(head, BEARER),
        });
        let server = server.await.with_password();
        for result in [pull(&[&server]).await, RegistryClient::default().check_login(server.endpoint).await] {
            let error = result.expect_err(message);
            assert!(error.to_string().contains(message) && !error.is_missing_image(), "{message}: {error}");
            assert_eq!(error.is_transient(), is_transient, "{error}");
        }
    }
}

#[tokio::test]
async fn a_retry_continues_with_the_request_that_failed() {
    let check = async |path: &'static str, status: &'static str| {
        let seen = AtomicU32::new(0);
        let server = Server::start(move |head| match field(head, "authorization: ") {
            _ if head.contains(path) && seen.fetch_add(1, Ordering::Relaxed) == 0 => Some(response(status, b"")),
            _ if head.starts_with("GET /token") => Some(response("200 OK", br#"{"token": "t"}"#)),
            None => challenge(head, BEARER),
            Some(_) => None,
        })
        .await;
        pull(&[&server]).await.expect(status);
        assert_eq!(server.count("/manifests/"), if path == "/blobs/" { 2 } else { 3 }, "{path} {status}");
    };
    let statuses = ["429 No\r\nretry-after: 1", "429 No", "502 No"];
    let cases = ["/manifests/", "/token", "/blobs/"].map(|path| statuses.map(|status| check(path, status)));
    futures_util::future::join_all(cases.into_iter().flatten()).await;
}

#[tokio::test]
async fn an_image_is_not_missing_while_a_mirror_is_down() {
    let down = Server::start(|_| Some(response("503 No\r\nretry-after: 99", b""))).await;
    let empty = Server::start(|_| Some(response("404 Not Found", b""))).await;
    // The controller resolves in tasks, so the future must be `Send`.
    let endpoints = [empty.endpoint.clone()];
    let alone =
        tokio::spawn(async move { RegistryClient::default().resolve(&endpoints, "1", &Default::default()).await });
    assert!(alone.await.expect("no panic").expect_err("missing").is_missing_image());
    let endpoint = empty.endpoint.clone();
    let login = tokio::spawn(async move { RegistryClient::default().check_login(endpoint).await });
    login.await.expect("no panic").expect_err("no registry");
    let error = pull(&[&down, &empty]).await.expect_err("unknown");
    assert!(error.is_transient() && !error.is_missing_image(), "{error}");
    assert!(error.to_string().contains("has no") && error.to_string().contains("503"), "{error}");
}
