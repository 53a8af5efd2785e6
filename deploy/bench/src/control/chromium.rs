//! A headless Chromium with one tab, controlled through the DevTools protocol.

use std::path::Path;
use std::process::Stdio;

use anyhow::Context;
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::net::{TcpSocket, TcpStream};
use tokio::process::{Child, Command};
use tokio_tungstenite::WebSocketStream;

use crate::test_cluster::poll;

const FLAGS: &str = "--headless --disable-gpu --disable-dev-shm-usage --no-first-run --no-proxy-server --disable-sync \
    --disable-background-networking --disable-component-update --remote-debugging-port=0 --window-size=1280,1500";

/// Is killed when dropped.
pub struct Chromium {
    _process: Child,
    socket: WebSocketStream<TcpStream>,
    tab: Value,
    /// What the tab has received, in bodies of responses.
    pub received_bytes: u64,
}

impl Chromium {
    pub async fn start(program: &Path, profile: &Path) -> anyhow::Result<Self> {
        let process = Command::new(program)
            .args(FLAGS.split(' '))
            .args(nix::unistd::geteuid().is_root().then_some("--no-sandbox"))
            .args([&format!("--user-data-dir={}", profile.display()), "about:blank"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let read_address = async || {
            let text = std::fs::read_to_string(profile.join("DevToolsActivePort")).ok()?;
            let (port, path) = text.split_once('\n')?;
            Some((port.parse::<u16>().ok()?, path.to_owned()))
        };
        let (port, path) = poll("Chromium", read_address).await.ok().context("it did not start")?;
        let stream = TcpSocket::new_v4()?.connect(([127, 0, 0, 1], port).into()).await?;
        let (socket, _) = tokio_tungstenite::client_async(format!("ws://127.0.0.1:{port}{path}"), stream).await?;
        let mut browser = Self { _process: process, socket, tab: Value::Null, received_bytes: 0 };
        let mut target = browser.call(json!({ "method": "Target.createTarget", "params": { "url": "" } })).await?;
        target["flatten"] = true.into();
        let mut attached = browser.call(json!({ "method": "Target.attachToTarget", "params": target })).await?;
        browser.tab = attached["sessionId"].take();
        browser.call_tab("Network.enable", json!({})).await?;
        Ok(browser)
    }

    /// Loads a page and returns the milliseconds until its first contentful paint.
    pub async fn open(&mut self, url: &str) -> anyhow::Result<f64> {
        const FIRST_PAINT: &str = "new Promise(resolve => new PerformanceObserver(list => \
            list.getEntriesByName('first-contentful-paint').forEach(entry => resolve(entry.startTime)) \
            ).observe({type: 'paint', buffered: true}))";
        self.call_tab("Page.navigate", json!({ "url": url })).await?;
        let paint = self.evaluate(FIRST_PAINT).await?;
        let status = self.evaluate("performance.getEntriesByType('navigation')[0].responseStatus").await?;
        anyhow::ensure!(status == 200, "{url} has status {status}");
        paint.as_f64().context("the page was not painted")
    }

    pub async fn evaluate(&mut self, script: &str) -> anyhow::Result<Value> {
        let mut reply =
            self.call_tab("Runtime.evaluate", json!({ "expression": script, "awaitPromise": true })).await?;
        Ok(reply["result"]["value"].take())
    }

    /// Returns the CPU time of all its processes.
    pub async fn cpu_seconds(&mut self) -> anyhow::Result<f64> {
        let reply = self.call(json!({ "method": "SystemInfo.getProcessInfo" })).await?;
        let processes = reply["processInfo"].as_array().context("it lists no processes")?;
        Ok(processes.iter().filter_map(|process| process["cpuTime"].as_f64()).sum())
    }

    async fn call_tab(&mut self, method: &str, parameters: Value) -> anyhow::Result<Value> {
        self.call(json!({ "sessionId": self.tab, "method": method, "params": parameters })).await
    }

    async fn call(&mut self, mut request: Value) -> anyhow::Result<Value> {
        request["id"] = 1.into();
        self.socket.send(request.to_string().into()).await?;
        loop {
            let message = self.socket.next().await.context("it has exited")??;
            let mut message: Value = serde_json::from_slice(&message.into_data())?;
            anyhow::ensure!(message["error"].is_null(), "{}: {}", request["method"], message["error"]);
            if message["id"] == request["id"] {
                return Ok(message["result"].take());
            }
            if message["method"] == "Network.dataReceived" {
                self.received_bytes += message["params"]["dataLength"].as_u64().unwrap_or(0);
            }
        }
    }
}
