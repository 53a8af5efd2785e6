//! Ports of single replicas: `bellows port-forward`, and Prometheus's scrapes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::{Command, Stdio};

use bellows_testkit::swap::SwapFile;

use super::app_logs::ids;
use super::support::cli::BackgroundProcess;
use super::support::cluster_processes::{ClusterProcesses, free_port};
use super::support::{http, machine};
use super::*;

const MANUAL: &str = include_str!("../../../../docs/monitoring.md");

/// Serves its id on port 8080, and metrics on its loopback address. Port 7 answers with the checksum of all that it receives, and port 8 sends without end.
const SERVER: &str = "[sh, -c, 'mkdir /w; echo $BELLOWS_REPLICA >/w/index.html; echo \"own{id=\\\"$BELLOWS_REPLICA\\\"} 1\" >/w/metrics; \
    busybox seq 900000 >/w/large; httpd -p 127.0.0.1:9100 -h /w; httpd -p [::1]:9101 -h /w; busybox nc -ll -p 8 -e cat /dev/zero & busybox nc -ll -p 7 -e busybox md5sum & exec httpd -f -p 8080 -h /w']";

fn server(more: &str) -> String {
    format!(
        "name: web\nimage: busybox\ncommand: {SERVER}\nports: [8080]\nmin_ready: 100ms\nresources: {{memory: 64Mi}}\n{more}\n"
    )
}

#[test]
fn a_forwarded_port_carries_both_directions_and_outlasts_a_release() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    cli.apply(&server(""), &["--wait"]);
    let mut forward =
        BackgroundProcess::start(&mut cli.command(&["port-forward", "web", ":9100", ":7", ":1234", ":9101", ":8"]));
    let lines = BufReader::new(forward.0.stdout.take().expect("stdout is piped")).lines().take(5);
    let listen = |line: std::io::Result<String>| {
        field(&serde_json::from_str(&line.expect("readable")).expect("JSON"), "listen").parse()
    };
    let addresses: Vec<SocketAddr> = lines.map(|line| listen(line).expect("an address")).collect();
    let [on_loopback, checksum, closed, on_ipv6, endless] = addresses.try_into().expect("five ports");
    let stall = |_| {
        let mut stream = TcpStream::connect_timeout(&endless, TIMEOUT).expect("it listens");
        stream.read_exact(&mut [0]).expect("it sends");
        stream
    };
    let _stalled = [(); 4].map(stall);
    assert_eq!(http::body(on_ipv6, "/").trim(), ids(cli, "web")[0]);
    assert_eq!(http::body(on_loopback, "/").trim(), ids(cli, "web")[0]);
    assert!(http::body(on_loopback, "/large").lines().map(|line| line.parse().ok()).eq((1..=900_000).map(Some)));

    let mut stream = TcpStream::connect_timeout(&checksum, TIMEOUT).expect("it listens");
    stream.write_all(&vec![0; 8 << 20]).and_then(|()| stream.shutdown(Shutdown::Write)).expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("it answers after the end of its input");
    assert_eq!(answer, "96995b58d4cbf6aaa9041b4f00c7f6ae  -\n");

    assert_eq!(http::get(closed, "/").unwrap_or_default(), "");
    let warning = BufReader::new(forward.0.stderr.as_mut().expect("stderr is piped")).lines().next();
    let warning = warning.expect("a warning").expect("readable");
    assert!(warning.contains("cannot connect to port 1234") && warning.contains("127.0.0.1:9100"), "{warning}");

    cli.json(&["restart", "web", "--wait"]);
    assert_eq!(http::body(on_loopback, "/").trim(), ids(cli, "web")[0]);
    cli.fails(&["port-forward", "web", &format!("{}:80", on_loopback.port())], "cannot listen on");
    cli.fails(&["port-forward", "wep", "80"], "web");
    cli.fails(&["port-forward", "9-9-9", "80"], "there is no replica 9-9-9");
    drop(forward);
    cluster.end();
}

#[test]
fn prometheus_scrapes_each_replica_and_wakes_none() {
    machine(&["busybox", "prometheus", "curl"]);
    let _swap = SwapFile::add(128);
    let cluster = ClusterProcesses::start(2);
    let cli = &cluster.cli;
    load_busybox(cli);
    let (folder, dashboard) =
        (tempfile::tempdir().expect("a temporary folder"), field(&cluster.controller.ready, "dashboard"));
    let dashboard = dashboard.trim_start_matches("http://").trim_end_matches('/');
    let (_prometheus, address) = start_prometheus(folder.path(), dashboard);
    let until_series = |query: &str, count: usize| {
        eventually(|| {
            let answer =
                http::curl(&["--data-urlencode", &format!("query={query}"), &format!("{address}/api/v1/query")]);
            (answer.contains("success") && answer.matches("\"metric\"").count() == count)
                .then_some(())
                .ok_or(format!("{query}: {answer}"))
        });
    };
    cli.apply(&server("replicas: 2"), &["--wait"]);
    let replicas = ids(cli, "web");
    cli.apply(&server("replicas: 2\nprometheus: {port: 9100}"), &["--wait"]);
    assert_eq!(ids(cli, "web"), replicas, "the field replaces no replica");
    for id in &replicas {
        until_series(&format!("own{{id='{id}',instance='{id}',tenant='default',app='web',node=~'node-.'}}"), 1);
    }

    let policy = "policy: {min: 0, max: 2, idle_grace: 1s, concurrency: {target: 4}, standby: 1, standby_mode: frozen}";
    cli.apply(&server(&format!("{policy}\nroutes: [{{host: web.test}}]\nprometheus: {{port: 9100}}")), &["--wait"]);
    let standby = eventually(|| match &cli.replicas("web")[..] {
        [only] if only["state"] == "standby" => Ok(field(only, "id")),
        others => Err(format!("scrapes keep replicas busy: {others:?}")),
    });
    until_series("own or up", 0);
    assert_eq!(http::curl(&["-f", &format!("{dashboard}/replica-metrics?replica={standby}")]), "");
    assert_eq!(cli.rows(&["apps"])[0]["standby"]["wakes"], 0);

    cli.apply(&server("replicas: 1\nprometheus: {port: 9100, path: /missing}"), &["--wait"]);
    until_series("up == 0", 1);
    let failed = http::curl(&[&format!("{dashboard}/replica-metrics?replica={}", ids(cli, "web")[0])]);
    assert!(failed.contains("status 404; check `prometheus.path`"), "{failed}");
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}

/// Uses the job from the manual, with the first of its controllers. Returns Prometheus's address too.
fn start_prometheus(folder: &std::path::Path, dashboard: &str) -> (BackgroundProcess, String) {
    let job = MANUAL.split("```").find(|block| block.contains("job_name")).and_then(|block| block.split_once('\n'));
    let job = job.expect("the manual has a job").1.replace("10.0.0.1:7480", dashboard).replace(": 5s", ": 200ms");
    let job: String = job.split_inclusive('\n').filter(|line| !line.contains("10.0.0.")).collect();
    fs::write(folder.join("prometheus.yml"), format!("global: {{scrape_interval: 1s}}\n{job}")).expect("writable");
    let (address, mut command) = (format!("127.0.0.1:{}", free_port()), Command::new("prometheus"));
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address", &address]);
    (BackgroundProcess::start(command.current_dir(folder).stderr(Stdio::null())), address)
}
