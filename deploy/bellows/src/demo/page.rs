//! The page at `/`: which replica answered, and the requests that it accepts.

use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaIdentity {
    pub replica: String,
    pub app: String,
    pub node: String,
}

impl ReplicaIdentity {
    /// Reads the variables that the agent sets for every replica.
    pub fn from_env() -> Self {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let unknown = || "unknown".to_owned();
        Self {
            replica: variable("BELLOWS_REPLICA").or_else(|| variable("HOSTNAME")).unwrap_or_else(unknown),
            app: variable("BELLOWS_APP").unwrap_or_else(unknown),
            node: variable("BELLOWS_NODE").unwrap_or_else(unknown),
        }
    }
}

/// Requests and their descriptions.
const REQUESTS: [(&str, &str); 12] = [
    ("/burn?seconds=60&share=100&cores=1", "burn CPU in the background (share in percent)"),
    ("/burn?ms=200", "burn CPU, then answer"),
    ("/hold?mb=64", "hold memory; mb=0 releases it"),
    ("/slow?ms=1000", "answer after a delay"),
    ("/stream?chunks=10&ms=500", "answer in chunks"),
    ("/echo", "WebSocket echo"),
    ("/busy?seconds=60", "hold the busy mark open"),
    ("/hang", "never answer"),
    ("/fail", "answer all later requests with status 500, as with the variable DEMO_FAIL"),
    ("/exit?code=3", "exit with this code"),
    ("/crash", "exit by a signal"),
    ("/health", "health check"),
];

pub fn text(replica: &ReplicaIdentity, up: Duration, held_bytes: usize) -> String {
    let mut page = format!("{}\n\nRequests:\n", summary(replica, up, held_bytes));
    for (request, description) in REQUESTS {
        page.push_str(&format!("  {request:<36} {description}\n"));
    }
    page
}

pub fn html(replica: &ReplicaIdentity, up: Duration, held_bytes: usize) -> String {
    let summary = escape(&summary(replica, up, held_bytes));
    let rows: String = REQUESTS.iter().map(|(request, description)| row(request, description)).collect();
    format!(
        "<!doctype html><meta charset=utf-8><title>Bellows demo</title>\
         <style>body{{font:16px/1.5 system-ui;margin:3em auto;max-width:44em}}td{{padding-right:2em}}</style>\
         <h1>Bellows demo</h1><p>{summary}</p><p>Requests:</p><table>{rows}</table>\n"
    )
}

fn row(request: &str, description: &str) -> String {
    let request = escape(request);
    format!("<tr><td><a href=\"{request}\">{request}</a></td><td>{}</td></tr>", escape(description))
}

fn summary(identity: &ReplicaIdentity, up: Duration, held_bytes: usize) -> String {
    let ReplicaIdentity { replica, app, node } = identity;
    let (seconds, mebibytes) = (up.as_secs(), held_bytes >> 20);
    format!("Replica {replica} of app {app} on {node}, up for {seconds} s, holding {mebibytes} MiB.")
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
