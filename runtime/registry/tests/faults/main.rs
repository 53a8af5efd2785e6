//! Registries that lie, stall, close early, redirect, limit the rate or let tokens expire.

mod certificates;
mod challenges;
#[path = "../../../image/tests/image_support/mod.rs"]
mod image_support;
mod refusals;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bellows_image::{Digest, Store};
use bellows_proto::types::RegistryEndpoint;
use bellows_registry::{DownloadProgress, RegistryClient, RegistryError, download_image};
use image_support::{Compression, Layer, TestImage, architecture, descriptor};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

/// As a response: never answer.
const STALL: Vec<u8> = Vec::new();

struct Server {
    endpoint: RegistryEndpoint,
    /// The head of each request.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Serves `image()` correctly, unless `fault` returns another response for a request's head.
    async fn start(fault: impl Fn(&str) -> Option<Vec<u8>> + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let host = listener.local_addr().expect("bound").to_string();
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let log = requests.clone();
        tokio::spawn(async move {
            let mut stalled = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (mut stream, mut head) = (BufReader::new(stream), String::new());
                while stream.read_line(&mut head).await.is_ok_and(|length| length > 2) {}
                log.lock().expect("no panic").push(head.clone());
                match fault(&head).unwrap_or_else(|| correct(&head)) {
                    bytes if bytes == STALL => stalled.push(stream),
                    // The client may reject the response before its end.
                    bytes => drop(stream.write_all(&bytes).await),
                }
            }
        });
        Self {
            endpoint: RegistryEndpoint { host, repository: "web".to_owned(), plain_http: true, ..Default::default() },
            requests,
        }
    }

    fn with_password(mut self) -> Self {
        (self.endpoint.username, self.endpoint.password) = ("u".to_owned(), "p".to_owned());
        self
    }

    fn count(&self, text: &str) -> usize {
        self.requests.lock().expect("no panic").iter().filter(|head| head.contains(text)).count()
    }
}

fn image() -> TestImage {
    TestImage::new(&[Layer::default().file("app", &[7; 9_000]).finish()], Compression::Plain)
}

fn layer_digest() -> String {
    Digest::of(&image().layers[0]).to_string()
}

fn response(status_and_fields: &str, body: &[u8]) -> Vec<u8> {
    [
        format!("HTTP/1.1 {status_and_fields}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len())
            .as_bytes(),
        body,
    ]
    .concat()
}

fn field<'h>(head: &'h str, prefix: &str) -> Option<&'h str> {
    head.lines().find_map(|line| line.strip_prefix(prefix))
}

fn correct(head: &str) -> Vec<u8> {
    let image = image();
    let body = image.all().find(|blob| head.contains(&Digest::of(blob).to_string())).unwrap_or(&image.manifest);
    match field(head, "range: bytes=").and_then(|range| range.trim_end_matches('-').parse::<usize>().ok()) {
        Some(offset) => response("206 Partial Content", &body[offset..]),
        None => response("200 OK", body),
    }
}

async fn pull_with(client: &RegistryClient, servers: &[&Server]) -> Result<(), RegistryError> {
    let endpoints = &servers.iter().map(|server| server.endpoint.clone()).collect::<Vec<_>>();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (store, mut resolved) =
        (Store::open(folder.path())?, client.resolve(endpoints, "1", &Default::default()).await?);
    let (_, image) = resolved.metadata.pop_first().expect("one architecture is always fetched");
    store.put_metadata(&image.manifest, &image.config)?;
    let progress = DownloadProgress::default();
    let download = || {
        download_image(&store, image.digest, &progress, |mut blob| async move {
            client.download(endpoints, &mut blob).await
        })
    };
    // Two pulls at once share each download.
    tokio::try_join!(download(), download())?;
    Ok(store.verify(&image.digest).map(drop)?)
}

async fn pull(servers: &[&Server]) -> Result<(), RegistryError> {
    pull_with(&RegistryClient::default(), servers).await
}

#[tokio::test]
async fn a_download_continues_where_the_connection_broke() {
    let server = Server::start(|head| Some(correct(head).into_iter().take(4_000).collect())).await;
    pull(&[&server]).await.expect("resumed");
    assert_eq!((server.count(&layer_digest()), server.count("range: ")), (3, 2));
}

#[tokio::test]
async fn without_ranges_a_download_starts_again() {
    let whole = || response("200 OK", &image().layers[0]);
    let once = Server::start(move |head| {
        Some(if head.contains("range: ") { whole() } else { correct(head).into_iter().take(4_000).collect() })
    })
    .await;
    pull(&[&once]).await.expect("restarted");
    let always = Server::start(move |head| head.contains(&layer_digest()).then(|| whole()[..4_000].to_vec())).await;
    assert!(pull(&[&always]).await.expect_err("it never gets further").is_transient());
}

#[tokio::test]
async fn wrong_content_is_rejected_and_a_bad_mirror_is_skipped() {
    let (layer, config) = (image().layers.remove(0), Digest::of(&image().config).to_string());
    let manifest = |from: &str, to: &str| String::from_utf8_lossy(&image().manifest).replace(from, to).into_bytes();
    let tag = || "manifests/1".to_owned();
    let honest = Server::start(|_| None).await;
    for (path, body, message) in [
        (layer_digest(), vec![1; layer.len()], "is damaged"),
        (layer_digest(), layer[1..].to_vec(), "bytes instead of"),
        (layer_digest(), layer.repeat(200), "larger than"),
        (config, b"{}".to_vec(), "is damaged"),
        (tag(), b"<html>log in</html>".to_vec(), "not a manifest"),
        (tag(), vec![b' '; 5 << 20], "more than 4194304 bytes"),
        (tag(), br#"{"schemaVersion": 1, "fsLayers": []}"#.to_vec(), "schema version 1"),
        (tag(), manifest("layer.v1.tar", "layer.v1.rar"), "media type"),
        (tag(), manifest("oci.image.config", "cncf.helm.config"), "not a container image"),
        (tag(), TestImage::new(&vec![layer.clone(); 300], Compression::Plain).manifest, "300 layers"),
        (tag(), index(&[("s390x", "", b"other")]), "linux/s390x"),
    ] {
        let liar = Server::start(move |head| head.contains(&path).then(|| response("200 OK", &body))).await;
        let error = pull(&[&liar]).await.expect_err(message);
        assert!(error.to_string().contains(message) && !error.is_transient(), "{message}: {error}");
        pull(&[&liar, &honest]).await.expect(message);
    }
}

fn index(entries: &[(&str, &str, &[u8])]) -> Vec<u8> {
    let entry = |(architecture, variant, manifest): &(&str, &str, &[u8])| {
        let mut entry = descriptor("application/vnd.oci.image.manifest.v1+json", manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture, "variant": variant});
        entry
    };
    json!({"schemaVersion": 2, "manifests": entries.iter().map(entry).collect::<Vec<_>>()}).to_string().into_bytes()
}

#[tokio::test]
async fn the_baseline_of_this_platform_is_chosen() {
    let index = index(&[
        ("unknown", "", b"attestation"),
        (architecture(), "v9", b"newer"),
        (architecture(), "", &image().manifest),
    ]);
    let server = Server::start(move |head| head.contains("manifests/1").then(|| response("200 OK", &index))).await;
    pull(&[&server]).await.expect("pulled");
    assert_eq!((server.count(&image().digest().to_string()), server.count(&layer_digest())), (1, 1));
}

#[tokio::test]
async fn a_stalled_registry_times_out() {
    let server = Server::start(|head| head.contains(&layer_digest()).then_some(STALL)).await;
    let error = pull_with(&RegistryClient::new(Duration::from_millis(200)), &[&server]).await.expect_err("stalled");
    assert!(error.is_transient() && error.to_string().contains("timed out"), "{error}");
}

#[tokio::test]
async fn a_redirect_does_not_carry_the_password() {
    let storage = Server::start(|_| None).await;
    let redirect = format!("307 Temporary Redirect\r\nlocation: http://{}/{}", storage.endpoint.host, layer_digest());
    let server = Server::start(move |head| match field(head, "authorization: ") {
        None => Some(response("401 Unauthorized\r\nwww-authenticate: Basic realm=\"r\"", b"")),
        Some(_) => head.contains(&layer_digest()).then(|| response(&redirect, b"")),
    })
    .await;
    assert!(pull(&[&server]).await.expect_err("anonymous").to_string().contains("bellows registry login"));
    pull(&[&server.with_password()]).await.expect("pulled");
    assert_eq!((storage.count("GET"), storage.count("authorization")), (1, 0));
    let endless = Server::start(|_| Some(response("302 Found\r\nlocation: /again", b""))).await;
    assert!(pull(&[&endless]).await.expect_err("a loop").to_string().contains("too many redirects"));
}

#[tokio::test]
async fn an_expired_token_is_renewed() {
    let valid = AtomicU32::new(0);
    let server = Server::start(move |head| {
        let (token, given) = (valid.load(Ordering::Relaxed).to_string(), field(head, "authorization: "));
        if head.starts_with("GET /token") && given == Some("Basic dTpw") {
            return Some(response("200 OK", json!({"token": token}).to_string().as_bytes()));
        }
        if given == Some(&format!("Bearer {token}")) {
            // The token expires after the first blob.
            valid.fetch_add(head.contains("/blobs/").into(), Ordering::Relaxed);
            return None;
        }
        let challenge = format!("Bearer realm=\"http://{}/token\",service=\"test\"", field(head, "host: ")?);
        Some(response(&format!("401 Unauthorized\r\nwww-authenticate: {challenge}"), b""))
    })
    .await
    .with_password();
    pull(&[&server]).await.expect("pulled");
    assert_eq!(server.count("scope=repository%3Aweb%3Apull"), 2);
    RegistryClient::default().check_login(server.endpoint.clone()).await.expect("the right password");
    let wrong = RegistryEndpoint { password: "wrong".to_owned(), ..server.endpoint };
    assert!(matches!(RegistryClient::default().check_login(wrong).await, Err(RegistryError::Denied { .. })));
}

#[tokio::test]
async fn no_request_is_sent_before_retry_after() {
    let date = httpdate::fmt_http_date(std::time::SystemTime::now() + Duration::from_secs(900));
    for retry_after in ["900".to_owned(), date] {
        let server = Server::start(move |_| {
            Some(response(&format!("429 Too Many Requests\r\nretry-after: {retry_after}"), b""))
        })
        .await;
        let client = RegistryClient::default();
        for _ in 0..3 {
            let error = pull_with(&client, &[&server]).await.expect_err("limited");
            assert!(
                matches!(error, RegistryError::RateLimited { wait, .. } if (800..=900).contains(&wait.as_secs())),
                "{error}"
            );
        }
        assert_eq!(server.count("GET"), 1);
    }
}
