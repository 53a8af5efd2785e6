//! What a running cluster offers to scripts and monitoring systems: JSON fields, metrics and HTTP routes.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use super::super::support::http;
use super::cluster::{AGENT_METRICS, INGRESS, ReleasedCluster};
use super::json::changed_fields;
use super::{Release, accounts, words};
use crate::{TIMEOUT, eventually};

/// The values of these labels depend on the cluster, so the data has only their names.
const OPEN_LABELS: [&str; 4] = ["app", "tenant", "node", "kind"];

pub fn json_fields_metrics_and_routes_are_still_there(release: Release) {
    let mut cluster = ReleasedCluster::from_state(release);
    accounts::remove_all(&cluster);
    cluster.start_agent();
    cluster.cli.json(&["wait", "store", "many", "--timeout", "60s"]);
    let dashboard = cluster.dashboard_of_leader();
    check_metrics(release, dashboard);
    check_routes(release, dashboard);
    for (command, released) in release.outputs("offered/json") {
        until_same_fields(&command, &released, || cluster.cli.json(&words(&command)));
    }
    until_same_fields("/targets", &release.json("offered/http/targets.json"), || {
        serde_json::from_str(&http::body(dashboard, "/targets")).expect("the targets are JSON")
    });
    until_same_fields("/live", &release.json("offered/http/live.json"), || {
        let state = response(dashboard, "GET", "/live").find(|line| line.starts_with("data: {"));
        serde_json::from_str(state.expect("the stream has a state").trim_start_matches("data: ")).expect("it is JSON")
    });
    let mut released = api_items(&release.text("offered/http/openapi.json.zst"));
    // The changelog names this one.
    released.retain(|item| !item.contains(" AppFileConcurrency properties target"));
    let today = api_items(&http::body(dashboard, "/api/v1/openapi.json"));
    assert_eq!(Vec::from_iter(released.difference(&today)), Vec::<&String>::new());
    cluster.end();
}

/// Returns the path of each route, parameter, response and field in an OpenAPI document.
fn api_items(document: &str) -> BTreeSet<String> {
    let document: Value = serde_json::from_str(document).expect("it is JSON");
    let mut items = BTreeSet::new();
    let mut unvisited = vec![(String::new(), &document)];
    while let Some((path, part)) = unvisited.pop() {
        let fields = part.as_object().into_iter().flatten().map(|(name, field)| (name.as_str(), field));
        let entries = part.as_array().into_iter().flatten().map(|entry| (entry["name"].as_str().unwrap_or("*"), entry));
        unvisited.extend(fields.chain(entries).map(|(name, inner)| (format!("{path} {name}"), inner)));
        items.insert(path);
    }
    items
}

/// Waits, because some lists have rows only after a report of the agent.
fn until_same_fields(name: &str, released: &Value, today: impl Fn() -> Value) {
    eventually(|| {
        let changes = changed_fields(name, released, &today());
        if changes.is_empty() { Ok(()) } else { Err(format!("{changes:#?}")) }
    });
}

/// Waits, because some metrics exist only after a request to an app and a report of the agent.
fn check_metrics(release: Release, dashboard: SocketAddr) {
    let released = release.text("offered/metrics.txt");
    eventually(|| {
        let status = request(INGRESS, "GET / HTTP/1.0\r\nHost: store.example.org").next();
        let page = http::body(dashboard, "/metrics") + &http::body(AGENT_METRICS, "/metrics");
        let today: BTreeSet<String> = page.lines().map(without_values).collect();
        let missing: Vec<&str> = released.lines().filter(|line| !today.contains(*line)).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("renamed or removed: {missing:#?}; the app: {status:?}")) }
    });
}

/// Turns `name{app="web",status="2xx"} 7` into `name{app,status="2xx"}`. Comments stay as they are.
fn without_values(line: &str) -> String {
    let Some((series, _)) = line.rsplit_once(' ').filter(|_| !line.starts_with('#')) else { return line.to_owned() };
    let Some((name, labels)) = series.trim_end_matches('}').split_once('{') else { return series.to_owned() };
    let labels: Vec<&str> = labels
        .split(',')
        .map(|label| label.split('=').next().filter(|key| OPEN_LABELS.contains(key)).unwrap_or(label))
        .collect();
    format!("{name}{{{}}}", labels.join(","))
}

/// Each line of the data is `METHOD PATH STATUS CONTENT-TYPE`, for a client that has not logged in.
fn check_routes(release: Release, dashboard: SocketAddr) {
    for released in release.text("offered/http/routes.txt").lines() {
        let [method, path, ..] = words(released)[..] else { panic!("not a route: {released}") };
        let head: Vec<String> = response(dashboard, method, path).take_while(|line| !line.is_empty()).collect();
        let status = words(&head[0])[1];
        let content_type = head.iter().find_map(|line| line.strip_prefix("content-type: ")).unwrap_or_default();
        assert_eq!(format!("{method} {path} {status} {content_type}"), released);
    }
}

fn response(address: SocketAddr, method: &str, path: &str) -> impl Iterator<Item = String> + use<> {
    request(address, &format!("{method} {path} HTTP/1.0\r\nHost: {address}"))
}

/// Returns the lines of the response as they arrive, because a stream of events does not end.
fn request(address: SocketAddr, head: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).unwrap_or_else(|error| panic!("{address}: {error}"));
    stream.set_read_timeout(Some(TIMEOUT)).expect("the timeout is not zero");
    write!(stream, "{head}\r\nContent-Length: 0\r\n\r\n").expect("the server reads");
    BufReader::new(stream).lines().map(|line| line.expect("the server answers with text"))
}
