//! The web page, its live updates, `/metrics` and `/health`.

use std::net::SocketAddr;

use bellows_controller::{Controller, ControllerConfig};
use bellows_types::pool::{HourlyPrice, PoolSpec};
use bellows_types::{Bytes, CpuMilli, Millis, Resources};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::{Agent, TestController, apply, config, spec, within_timeout};

async fn ask(address: SocketAddr, path: &str, host: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.expect("connected");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("written");
    stream
}

async fn fetch(test: &TestController, path: &str) -> String {
    fetch_from(test, path, "localhost").await
}

async fn fetch_from(test: &TestController, path: &str, host: &str) -> String {
    let mut stream = ask(test.controller.dashboard_address(), path, host).await;
    let mut text = String::new();
    within_timeout("the answer", stream.read_to_string(&mut text)).await.expect("read");
    text
}

/// Reads until `wanted` has arrived.
async fn read_until(stream: &mut TcpStream, seen: &mut String, wanted: &str) {
    within_timeout(wanted, async {
        let mut bytes = vec![0; 64 << 10];
        while !seen.contains(wanted) {
            let count = stream.read(&mut bytes).await.expect("read");
            assert!(count > 0, "the stream ended without {wanted}: {seen}");
            seen.push_str(&String::from_utf8_lossy(&bytes[..count]));
        }
    })
    .await;
}

#[tokio::test]
async fn the_page_allows_no_foreign_content() {
    let test = TestController::new().await;
    let page = fetch(&test, "/").await;
    assert!(page.starts_with("HTTP/1.1 200") && page.contains("<!DOCTYPE html>"), "{page}");
    assert!(page.contains("content-security-policy: default-src 'none'"), "{page}");
    assert!(!page.contains("http://") && !page.contains("https://"), "nothing from elsewhere: {page}");
    assert!(fetch(&test, "/page.css").await.contains("prefers-color-scheme: dark"));
    let script = fetch(&test, "/page.js").await;
    assert!(script.contains("textContent") && !script.contains("innerHTML"));
    let charts = fetch(&test, "/charts.js").await;
    assert!(charts.contains("The MIT License") && charts.contains("var uPlot=") && !charts.contains("innerHTML"));
    for path in ["/", "/live"] {
        let answer = fetch_from(&test, path, "evil.example").await;
        assert!(answer.starts_with("HTTP/1.1 421"), "{path}: {answer}");
    }
    test.controller.shutdown().await;
}

#[tokio::test]
async fn browsers_keep_only_styles_and_scripts_of_this_release() {
    let test = TestController::new().await;
    let page = fetch(&test, "/").await;
    let (version, _) = page.split_once("/page.css?").and_then(|(_, rest)| rest.split_once('"')).expect("a version");
    assert!(page.contains(&format!("/page.js?{version}")), "{page}");
    for path in ["/page.css", "/page.js", "/charts.js"] {
        assert!(
            fetch(&test, &format!("{path}?{version}")).await.contains("cache-control: private, max-age="),
            "{path}"
        );
    }
    for path in ["/", "/page.css", "/page.js?0123", &format!("/apps?{version}"), "/metrics"] {
        assert!(fetch(&test, path).await.contains("cache-control: no-store"), "{path}");
    }
    test.controller.shutdown().await;
}

#[tokio::test]
async fn changes_are_sent_to_open_pages() {
    let test = TestController::new().await;
    let mut stream = ask(test.controller.dashboard_address(), "/live", "127.0.0.1").await;
    let mut seen = String::new();
    read_until(&mut stream, &mut seen, "event: state").await;
    assert!(seen.contains("cache-control: no-store"), "{seen}");
    test.load_image("web:1").await;
    let mut client = test.operator().await;
    client.apply(apply(spec("web", "web:1", 3))).await.expect("applied");
    read_until(&mut stream, &mut seen, "\"app\":\"web\"").await;
    read_until(&mut stream, &mut seen, "\"unplaced\":3").await;
    read_until(&mut stream, &mut seen, "\"kind\":\"app_changed\"").await;
    test.controller.shutdown().await;
}

#[tokio::test]
async fn a_pool_is_listed_with_the_failure_of_its_provider() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let pool = PoolSpec {
        name: "burst".to_owned(),
        size: Resources { cpu: CpuMilli(4_000), memory: Bytes(8 << 30) },
        max: 20,
        join_timeout: Millis(60_000),
        unneeded_after: Millis(60_000),
        provider: ["sh", "-c", "echo '<b>no quota' >&2; exit 1"].map(String::from).into(),
        ..PoolSpec::default()
    };
    let config = ControllerConfig { pools: vec![pool], ..config(dir.path()) };
    let controller = Controller::start(config).await.expect("the controller starts");
    let (mut stream, mut seen) =
        (ask(controller.dashboard_address(), "/updates/pools", "localhost").await, String::new());
    for text in ["burst", "0 to 20", "4 CPU, 8 GiB", "&lt;b&gt;no quota", "give the pools a price"] {
        read_until(&mut stream, &mut seen, text).await;
    }
    assert!(!seen.contains("Cost now") && !seen.contains("0/h"), "{seen}");
    controller.shutdown().await;
}

#[tokio::test]
async fn the_cost_of_a_pool_is_shown_beside_that_of_its_peak() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let pool = PoolSpec {
        name: "burst".to_owned(),
        size: Resources { cpu: CpuMilli(4_000), memory: Bytes(8 << 30) },
        min: 3,
        max: 3,
        join_timeout: Millis(600_000),
        unneeded_after: Millis(60_000),
        provider: vec!["true".to_owned()],
        price: Some(HourlyPrice(120_000)),
        is_spot: true,
        ..PoolSpec::default()
    };
    let config = ControllerConfig { pools: vec![pool], ..config(dir.path()) };
    let controller = Controller::start(config).await.expect("the controller starts");
    let address = controller.dashboard_address();
    let (mut stream, mut seen) = (ask(address, "/updates/pools", "localhost").await, String::new());
    for text in ["spot", "0.12 for each server", "for 3 servers", "with 0.360/h all that time", ",0.36,0.36"] {
        read_until(&mut stream, &mut seen, text).await;
    }
    let mut metrics = ask(address, "/metrics", "localhost").await;
    read_until(&mut metrics, &mut String::new(), "bellows_pool_hourly_cost{pool=\"burst\"} 0.36\n").await;
    controller.shutdown().await;
}

#[tokio::test]
async fn metrics_and_health_are_served() {
    let test = TestController::new().await;
    assert!(fetch(&test, "/health").await.starts_with("HTTP/1.1 200"));
    // Monitoring systems use the host's name.
    for path in ["/health", "/metrics"] {
        assert!(fetch_from(&test, path, "controller.example:8080").await.starts_with("HTTP/1.1 200"), "{path}");
    }
    test.load_image("web:1").await;
    let joined = test.join("node-a").await;
    let mut agent = Agent::connect(&test, &joined).await;
    agent.report(0).await;
    let mut client = test.operator().await;
    client.apply(apply(spec("web", "web:1", 3))).await.expect("applied");
    let orders = agent.orders().await;
    assert_eq!(orders.len(), 3);
    let text = fetch(&test, "/metrics").await;
    for line in [
        "bellows_nodes{liveness=\"up\"} 1",
        "bellows_copies{state=\"wanted\"} 3",
        "bellows_apps 1",
        "bellows_agent_sessions 1",
        "bellows_orders_sent_total 3",
        "bellows_placements_total 3",
        "bellows_leading 1",
        "bellows_check_violations 0",
    ] {
        assert!(text.lines().any(|known| known == line), "{line} is not in\n{text}");
    }
    assert!(text.contains("bellows_step_seconds_bucket"), "{text}");
    test.controller.shutdown().await;
}
