//! Runs Prometheus with the shipped configuration, and causes each kind of trouble for which there is an alert.

use std::fs;
use std::path::Path;
use std::process::Command;

use bellows_image::files::replace_file;
use serde_json::Value;

use super::operators::declare_apps_in_trouble;
use super::support::cli::{BELLOWS, BackgroundProcess, field, text};
use super::support::cluster_processes::{ClusterProcesses, free_port};
use super::support::http::curl;
use super::support::machine;
use super::{eventually, load_busybox};

const CONFIG: &str = include_str!("../../../prometheus/prometheus.yml");
const ALERTS: &str = include_str!("../../../prometheus/alerts.yml");
const BOARD: &str = include_str!("../../../grafana/bellows.json");

#[test]
fn alerts_fire_and_the_grafana_board_has_data() {
    machine(&["busybox", "prometheus", "curl", "unshare"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    write_certificate(folder.path(), 90);
    let [metrics, second_dashboard] = [(); 2].map(|()| free_address());
    let (certificates, tls_port) = (folder.path().to_string_lossy(), free_port().to_string());
    let flags = ["--metrics", &metrics, "--certificates", &certificates, "--ingress-tls-port", &tls_port];
    let mut cluster = ClusterProcesses::with_own_stores(1, &flags);
    let prometheus =
        Prometheus::start(folder.path(), &field(&cluster.controller.ready, "dashboard"), &second_dashboard);
    prometheus.wait_for("bellows_agent_connected{node='node-1'} == 1");
    prometheus.wait_for("bellows_certificate_expiry_timestamp_seconds{certificate='ingress'}");
    // The disk of this machine may be full.
    prometheus.wait_for("absent(ALERTS{alertname!='BellowsDiskAlmostFull'})");

    write_certificate(folder.path(), 5);
    load_busybox(&cluster.cli);
    declare_apps_in_trouble(&cluster.cli);
    cluster.cli.apply(&super::app("import", "['false']", "kind: job"), &[]);
    prometheus.wait_for_alert("FailedRun", "app='import'");
    prometheus.wait_for_alert("CrashLoop", "app='broken'");
    prometheus.wait_for_alert("FailingChecks", "app='deaf'");
    prometheus.wait_for_alert("NoCapacity", "app='huge'");
    prometheus.wait_for_alert("StuckRelease", "app='released'");
    prometheus.wait_for_alert("CertificateEnds", "certificate='ingress'");
    assert!(text(&cluster.cli.run(&["doctor"]).stdout).contains("shop.crt ends within"));
    board_queries().iter().for_each(|query| prometheus.wait_for(query));

    let second = join_with_a_full_disk(&cluster, &second_dashboard);
    cluster.agents[0].kill();
    prometheus.wait_for_alert("DiskAlmostFull", &format!("instance='{second_dashboard}'"));
    prometheus.wait_for_alert("NodesDown", "liveness='down'");
    cluster.controller.kill();
    prometheus.wait_for_alert("NobodyLeads", "");
    prometheus.wait_for("absent(ALERTS{alertname='BellowsNoControllerAnswers'})");
    drop(second);
    prometheus.wait_for_alert("NoControllerAnswers", "");
    cluster.clean_up();
}

#[test]
fn each_alert_has_a_section_in_the_manual() {
    let manual = include_str!("../../../../docs/alerts.md");
    let sections: Vec<_> = manual.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let alerts: Vec<_> = ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert_eq!(sections, alerts);
}

struct Prometheus {
    address: String,
    _process: BackgroundProcess,
}

impl Prometheus {
    /// Its alerts fire without a delay.
    fn start(folder: &Path, first_url: &str, second: &str) -> Self {
        let first = first_url.trim_start_matches("http://").trim_end_matches('/');
        let config = CONFIG.replace("\"]", &format!("\", \"{second}\"]")).replace("127.0.0.1:7480", first);
        let config = config.replace(": 5s", ": 1s") + "        refresh_interval: 1s\n";
        let alerts: String = ALERTS.split_inclusive('\n').filter(|line| !line.trim().starts_with("for:")).collect();
        fs::write(folder.join("prometheus.yml"), config).expect("writable");
        fs::write(folder.join("alerts.yml"), alerts).expect("writable");
        let (address, mut command) = (free_address(), Command::new("prometheus"));
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=error"]);
        command.args(["--web.listen-address", &address]).current_dir(folder).stderr(std::process::Stdio::null());
        Self { address, _process: BackgroundProcess::start(&mut command) }
    }

    /// Waits until the query has a result.
    fn wait_for(&self, query: &str) {
        eventually(|| {
            let answer =
                curl(&["--data-urlencode", &format!("query={query}"), &format!("{}/api/v1/query", self.address)]);
            if answer.contains("\"metric\"") { Ok(()) } else { Err(format!("{query}: {answer}")) }
        });
    }

    fn wait_for_alert(&self, name: &str, labels: &str) {
        self.wait_for(&format!("ALERTS{{alertname='Bellows{name}',alertstate='firing',{labels}}}"));
    }
}

fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

fn board_queries() -> Vec<String> {
    let board: Value = serde_json::from_str(BOARD).expect("it is JSON");
    let panels = board["panels"].as_array().expect("a list");
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().expect("a list"));
    targets.map(|target| field(target, "expr").replace("$__rate_interval", "1m")).collect()
}

fn write_certificate(folder: &Path, days: u64) {
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut parameters = rcgen::CertificateParams::new(["shop.test".to_owned()]).expect("a valid name");
    parameters.not_after = (std::time::SystemTime::now() + std::time::Duration::from_secs(days * 86_400)).into();
    let certificate = parameters.self_signed(&key).expect("a certificate");
    for (name, pem) in [("shop.key", key.serialize_pem()), ("shop.crt", certificate.pem())] {
        replace_file(&folder.join(name), pem.as_bytes(), 0o600).expect("writable");
    }
}

/// Starts a second controller on a file system that only it sees.
fn join_with_a_full_disk(cluster: &ClusterProcesses, dashboard: &str) -> BackgroundProcess {
    let script = "mount -t tmpfs -o size=500m tmpfs /mnt && fallocate -l 455m /mnt/filler && exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, "sh", BELLOWS, "controller", "--state=/mnt/state"]);
    command.args(["--listen", &free_address(), "--dashboard", dashboard]);
    command.args(["--join", &field(&cluster.controller.ready, "controller")]);
    command.args(["--token", &field(&cluster.cli.json(&["token", "--controller"]), "token")]);
    BackgroundProcess::start(command.env("BELLOWS_LOG", "error").stdout(std::process::Stdio::null()))
}
