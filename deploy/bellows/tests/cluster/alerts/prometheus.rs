//! A real Prometheus with the shipped configuration and rules.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{ALERTS, free_address};
use crate::TIMEOUT;
use crate::support::cli::BackgroundProcess;
use crate::support::http::curl;

const CONFIG: &str = include_str!("../../../../prometheus/prometheus.yml");
/// Above the longest `for` that a test waits for.
const SHIPPED_TIMEOUT: Duration = Duration::from_secs(480);

/// How long an alert is pending before it fires.
#[derive(Clone, Copy, PartialEq)]
pub enum AlertDelays {
    Shipped,
    Removed,
}

pub struct Prometheus {
    address: String,
    delays: AlertDelays,
    _process: BackgroundProcess,
}

impl Prometheus {
    /// It scrapes every second, and finds the agents through the first controller.
    pub fn start(folder: &Path, dashboards: &[String], delays: AlertDelays) -> Self {
        let config = CONFIG.replace("[\"127.0.0.1:7480\"]", &format!("{dashboards:?}"));
        let config = config.replace("127.0.0.1:7480", &dashboards[0]).replace(": 5s", ": 1s");
        let config = config.replace("/targets\n", "/targets\n        refresh_interval: 1s\n");
        let is_kept = |line: &&str| delays == AlertDelays::Shipped || !line.trim().starts_with("for:");
        let alerts: String = ALERTS.split_inclusive('\n').filter(is_kept).collect();
        fs::write(folder.join("prometheus.yml"), config).expect("writable");
        fs::write(folder.join("alerts.yml"), alerts).expect("writable");
        let (address, mut command) = (free_address(), Command::new("prometheus"));
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=error"]);
        command.args(["--web.listen-address", &address]).current_dir(folder).stderr(Stdio::null());
        Self { address, delays, _process: BackgroundProcess::start(&mut command) }
    }

    fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let url = format!("{}/api/v1/query", self.address);
        let answer = curl(&["--data-urlencode", &format!("query={query}"), &url]);
        let parsed: Value = serde_json::from_str(&answer).unwrap_or_default();
        parsed["data"]["result"].as_array().cloned().ok_or(answer)
    }

    #[track_caller]
    pub fn assert_empty(&self, query: &str) {
        assert_eq!(self.query(query), Ok(Vec::new()), "{query}");
    }

    /// Waits until the query has a result.
    #[track_caller]
    pub fn wait_for(&self, query: &str) {
        let end = Instant::now() + if self.delays == AlertDelays::Shipped { SHIPPED_TIMEOUT } else { TIMEOUT };
        loop {
            match self.query(query) {
                Ok(series) if !series.is_empty() => return,
                other => assert!(Instant::now() < end, "{query}: {other:?}; alerts: {:?}", self.query("ALERTS")),
            }
            std::thread::park_timeout(Duration::from_millis(250));
        }
    }

    #[track_caller]
    pub fn wait_for_alert(&self, name: &str, labels: &str) {
        self.wait_for(&format!("ALERTS{{alertname='Bellows{name}',alertstate='firing',{labels}}}"));
    }
}
