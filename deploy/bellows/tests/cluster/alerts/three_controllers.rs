//! Alerts in a cluster of three controllers under load: none while it is healthy, and the right one for each incident.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::prometheus::{AlertDelays, Prometheus};
use super::{dashboard_of, free_address};
use crate::support::cli::{field, text};
use crate::support::cluster_processes::{ClusterProcess, ClusterProcesses};
use crate::support::machine;
use crate::together::until_prints;
use crate::{TIMEOUT, app, eventually, load_busybox, sleeper};

const BOARD: &str = include_str!("../../../../grafana/bellows.json");
/// Selects all alerts but one, because the disk of this machine may be full.
const ANY: &str = "alertname!='BellowsDiskAlmostFull'";
/// The alert of each staged incident, with its labels.
const INCIDENTS: [(&str, &str); 6] = [
    ("HighErrorRate", "app='flaky'"),
    ("HighLatency", "app='slow'"),
    ("VolumeProblem", "volume='data'"),
    ("StuckAtMax", "app='capped'"),
    ("FailedRun", "app='import'"),
    ("MetricMissing", "app='worker'"),
];
/// Parts of what the dashboard says about them.
const DIAGNOSES: [&str; 5] =
    ["% of its responses have status 5xx", "% full", "but policy.max is 1", "job import", "check its source"];

#[test]
fn none_fires_through_a_release_and_a_handover() {
    let mut cluster = WatchedCluster::start(AlertDelays::Shipped);
    let start = Instant::now();
    cluster.processes.cli.apply(&server("web", "replicas: 2"), &["--wait"]);
    let load = cluster.load("web", &["/index.html"], 2);
    cluster.prometheus.wait_for("bellows:app_errors:ratio2m{app='web'}");
    cluster.processes.cli.apply(&server("web", "replicas: 2\nenv: {RELEASE: second}"), &["--wait"]);
    cluster.restart_leader();

    let prometheus = &cluster.prometheus;
    prometheus.wait_for("count(bellows_controller_up == 1) == 9");
    prometheus.wait_for("count(bellows_app_replicas_ready{app='web'} == 2) == 1");
    prometheus.wait_for("count(count_over_time(bellows_app_requests_total{app='web',status='2xx'}[1h]) > 3) > 1");
    // Nothing is pending either, so nothing would fire later.
    prometheus.wait_for(&format!("absent(last_over_time(ALERTS{{{ANY}}}[5s]))"));
    prometheus.assert_empty(&format!("last_over_time(ALERTS{{{ANY},alertstate='firing'}}[{}])", since(start)));
    let of_restart = "alertname!~'Bellows(NobodyLeads|ControllerLost|SlowToStart)'";
    prometheus.assert_empty(&format!("last_over_time(ALERTS{{{ANY},{of_restart}}}[{}])", since(start)));
    // No follower and no new leader has ever reported what it did not know.
    prometheus.assert_empty("max_over_time(bellows_nodes{liveness!='up'}[1h]) > 0");
    prometheus.assert_empty("min_over_time(bellows_node_memory_bytes{state='capacity'}[1h]) == 0");
    prometheus
        .assert_empty("{__name__=~'bellows_(copies|nodes|(app|node)_.*)'} and on (instance) bellows_leading == 0");
    drop(load);
    cluster.clean_up();
}

#[test]
fn each_incident_fires_its_alert_and_outlasts_a_dead_leader() {
    stage_incidents(AlertDelays::Removed);
}

#[test(slow)]
fn each_incident_lasts_long_enough_for_the_shipped_rules() {
    stage_incidents(AlertDelays::Shipped);
}

#[test]
fn failures_without_a_status_are_diagnosed_before_lesser_problems() {
    let cluster = WatchedCluster::start(AlertDelays::Removed);
    let cli = &cluster.processes.cli;
    let ingress = cluster.processes.ingresses[0];
    let _other_program = std::net::TcpListener::bind("0.0.0.0:9123").expect("the port is free");
    cli.apply(&app("batch", "['false']", "kind: job"), &[]);
    for (name, listen) in [("blocked", 9123), ("stopped", 9124)] {
        let route = format!("ports: [{{port: 6379, protocol: tcp}}]\nroutes: [{{listen: {listen}}}]\n");
        cli.apply(&(sleeper(name, 0) + &route), &[]);
    }
    cli.apply(&server("hung", ""), &["--wait"]);
    let waiting = [(); 5].map(|()| send(ingress, "hung", "/cgi-bin/wait?100"));
    cluster.until_diagnosed("5 requests wait for its replicas' answers");
    cluster.until_diagnosed("9123");
    let _refused = TcpStream::connect_timeout(&SocketAddr::new(ingress.ip(), 9124), TIMEOUT).expect("a node listens");
    cluster.until_diagnosed("its clients are refused");
    let printed = text(&cli.run(&["doctor"]).stdout);
    assert!(printed.find("default/hung") < printed.find("default/batch"), "{printed}");
    cli.exec(&field(&cli.replicas("hung")[0], "id"), &["busybox", "killall", "sleep"]);
    drop(waiting);
    cluster.clean_up();
}

fn stage_incidents(delays: AlertDelays) {
    let mut cluster = WatchedCluster::start(delays);
    cluster.processes.cli.apply(&server("slow", ""), &["--wait"]);
    // The dashboard lists the app once its fast responses are a minute old, which only the slow test waits for.
    let fast_requests = if delays == AlertDelays::Shipped { 1_000 } else { 0 };
    (0..fast_requests).for_each(|_| request(cluster.processes.ingresses[0], "slow", "/index.html"));
    let load = cause_incidents(&cluster);
    INCIDENTS.iter().for_each(|(alert, labels)| cluster.prometheus.wait_for_alert(alert, labels));
    DIAGNOSES.iter().for_each(|cause| cluster.until_diagnosed(cause));
    if fast_requests > 0 {
        cluster.until_diagnosed("its median response took");
    }
    let buckets = "sum by (le) (rate(bellows_app_request_duration_seconds_bucket{app='slow'}[15s]))";
    cluster.prometheus.wait_for(&format!("histogram_quantile(0.5, {buckets}) > 7 < 9"));
    cluster.prometheus.wait_for("bellows_app_memory_bytes{app='slow',state='used'} > 0");
    board_queries().iter().for_each(|query| cluster.prometheus.wait_for(query));

    let (leader, index) = cluster.leader();
    let killed_at = Instant::now();
    cluster.controller(index).kill();
    cluster.prometheus.wait_for_alert("ControllerLost", &format!("controller='{}'", field(&leader, "id")));
    cluster.until_diagnosed(&format!("does not answer at {}", field(&leader, "address")));
    let of_others = format!("instance!='{}'", cluster.dashboards[index]);
    cluster.prometheus.wait_for(&format!("bellows_app_trouble{{kind='at_max',{of_others}}}"));
    if fast_requests > 0 {
        cluster.until_diagnosed("its median response took");
    }
    for (alert, labels) in INCIDENTS {
        cluster.prometheus.wait_for_alert(alert, labels);
        let began_at = format!("ALERTS_FOR_STATE{{alertname='Bellows{alert}',{labels}}}");
        cluster.prometheus.assert_empty(&format!("changes({began_at}[{}]) > 0", since(killed_at)));
    }
    cluster.prometheus.assert_empty("ALERTS{alertname='BellowsHighErrorRate',app!='flaky'}");
    drop(load);
    cluster.clean_up();
}

fn cause_incidents(cluster: &WatchedCluster) -> [RequestLoad; 3] {
    let cli = &cluster.processes.cli;
    let source = "metrics: [{name: jobs, target: 2, http: {url: 'http://flaky:8080/missing', field: jobs}}]";
    let apps = [
        server("flaky", ""),
        server("capped", "policy: {min: 1, max: 1, concurrency: {target: 1}}"),
        sleeper("db", 1) + "volumes: [{name: data, path: /data, size: 16Mi}]\n",
    ];
    cli.apply(&apps.join("---\n"), &["--wait"]);
    cli.apply(&app("import", "['false']", "kind: job"), &[]);
    cli.apply(&app("worker", "[sleep, '100000']", &format!("policy: {{min: 0, max: 2, {source}}}")), &[]);
    let load = [
        cluster.load("flaky", &["/index.html", "/cgi-bin/fail"], 1),
        cluster.load("slow", &["/cgi-bin/wait?8"], 12),
        cluster.load("capped", &["/cgi-bin/wait?1"], 4),
    ];
    until_prints(cli, "db", "dd if=/dev/zero of=/data/large bs=64k", "No space left");
    load
}

/// Returns a web server for the host NAME.test, with paths that fail or wait for some seconds.
fn server(name: &str, more: &str) -> String {
    format!(
        r##"name: {name}
image: busybox
command: [httpd, -f, -p, '8080', -h, /site]
resources: {{cpu: 100m, cpu_limit: 1, memory: 64Mi}}
ports: [8080]
routes: [{{host: {name}.test}}]
files:
  - {{path: /site/index.html, content: welcome}}
  - {{path: /site/cgi-bin/fail, mode: '0555', content: "#!/bin/sh\necho 'Status: 500 Failed'; echo"}}
  - {{path: /site/cgi-bin/wait, mode: '0555', content: "#!/bin/sh\nsleep $QUERY_STRING; echo 'Status: 200 OK'; echo"}}
{more}
"##
    )
}

/// Returns a range for PromQL that begins shortly before this time.
fn since(start: Instant) -> String {
    format!("{}s", start.elapsed().as_secs() + 1)
}

fn board_queries() -> Vec<String> {
    let board: Value = serde_json::from_str(BOARD).expect("it is JSON");
    let panels = board["panels"].as_array().expect("a list");
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().expect("a list"));
    targets.map(|target| field(target, "expr")).collect()
}

/// Three controllers, one node, and a Prometheus that scrapes the controllers.
struct WatchedCluster {
    prometheus: Prometheus,
    /// The second and the third controller.
    joined: Vec<ClusterProcess>,
    dashboards: Vec<String>,
    processes: ClusterProcesses,
}

impl WatchedCluster {
    fn start(delays: AlertDelays) -> Self {
        machine(&["busybox", "prometheus", "curl"]);
        let processes = ClusterProcesses::start(1);
        load_busybox(&processes.cli);
        let joined = Vec::from(["second", "third"].map(|name| join(&processes, name)));
        eventually(|| match processes.cli.rows(&["member", "list"]) {
            members if members.iter().filter(|member| member["role"] == "follower").count() == 2 => Ok(()),
            members => Err(format!("{members:?}")),
        });
        let dashboards: Vec<String> = [&processes.controller].into_iter().chain(&joined).map(dashboard_of).collect();
        let prometheus = Prometheus::start(processes.state(), &dashboards, delays);
        prometheus.wait_for("count(bellows_controller_up == 1) == 9");
        // Before the first scrape, it seems that no controller answers.
        prometheus.wait_for(&format!("absent(last_over_time(ALERTS{{{ANY}}}[2s]))"));
        Self { prometheus, joined, dashboards, processes }
    }

    fn clean_up(self) {
        drop((self.prometheus, self.joined));
        self.processes.clean_up();
    }

    /// Returns its row of `bellows member list`, and its index.
    fn leader(&self) -> (Value, usize) {
        eventually(|| {
            let members = self.processes.cli.rows(&["member", "list"]);
            let index = members.iter().position(|member| member["role"] == "leader").ok_or(format!("{members:?}"))?;
            Ok((members[index].clone(), index))
        })
    }

    fn controller(&mut self, index: usize) -> &mut ClusterProcess {
        if index == 0 { &mut self.processes.controller } else { &mut self.joined[index - 1] }
    }

    /// Does what an upgrade does. The leader hands over when it gets SIGTERM.
    fn restart_leader(&mut self) {
        let (_, index) = self.leader();
        let (dashboard, log) = (self.dashboards[index].clone(), self.processes.state().join("restarted.log"));
        let controller = self.controller(index);
        assert!(controller.end().success(), "{}", controller.log_tail());
        self.leader();
        let controller = self.controller(index);
        *controller = controller.like("restarted", &log, &[("--dashboard", &dashboard)]);
        controller.wait_until_ready();
    }

    /// `doctor` lists the problems of the dashboard's "Needs attention".
    fn until_diagnosed(&self, cause: &str) {
        eventually(|| {
            let printed = text(&self.processes.cli.run(&["doctor"]).stdout);
            if printed.contains(cause) { Ok(()) } else { Err(format!("no \"{cause}\" in {printed}")) }
        });
    }

    fn load(&self, app: &'static str, paths: &'static [&str], clients: usize) -> RequestLoad {
        let (ingress, is_stopped) = (self.processes.ingresses[0], Arc::new(AtomicBool::new(false)));
        let client = |_| {
            let is_stopped = is_stopped.clone();
            std::thread::spawn(move || {
                for path in paths.iter().cycle().take(MAX_REQUESTS).take_while(|_| !is_stopped.load(Ordering::Relaxed))
                {
                    request(ingress, app, path);
                    std::thread::park_timeout(PAUSE);
                }
            })
        };
        RequestLoad { clients: (0..clients).map(client).collect(), is_stopped }
    }
}

fn join(cluster: &ClusterProcesses, name: &str) -> ClusterProcess {
    let (state, token) = (cluster.state().join(name), field(&cluster.cli.json(&["token", "--controller"]), "token"));
    let first = field(&cluster.controller.ready, "controller");
    let own = ["controller", "-ojson", "--listen", &free_address(), "--dashboard", &free_address()];
    let joining = ["--state", &state.to_string_lossy(), "--join", &first, "--token", &token];
    ClusterProcess::start(name, own.iter().chain(&joining).map(Into::into).collect(), state.with_extension("log")).0
}

/// Between two requests of a client.
const PAUSE: Duration = Duration::from_millis(200);
/// Of one client. They last longer than the slow test.
const MAX_REQUESTS: usize = 6_000;

/// Clients that send requests until it is dropped.
struct RequestLoad {
    clients: Vec<JoinHandle<()>>,
    is_stopped: Arc<AtomicBool>,
}

impl Drop for RequestLoad {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let failed = self.clients.drain(..).filter_map(|client| client.join().err()).count();
        assert!(failed == 0 || std::thread::panicking(), "{failed} clients got no response");
    }
}

fn request(ingress: SocketAddr, app: &str, path: &str) {
    send(ingress, app, path).read_to_end(&mut Vec::new()).expect("the ingress answers");
}

fn send(ingress: SocketAddr, app: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect_timeout(&ingress, TIMEOUT).expect("the ingress listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("the timeout is not zero");
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {app}.test\r\n\r\n").expect("the ingress reads");
    stream
}
