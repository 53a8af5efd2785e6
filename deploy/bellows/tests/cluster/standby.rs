//! Standby replicas save memory, and a request wakes them: at any node, without a controller, and after a restart of their agent.

use bellows_testkit::swap::SwapFile;

use super::support::cli::{BELLOWS, BackgroundProcess, Cli};
use super::support::cluster_processes::ClusterProcesses;
use super::support::{http, machine};
use super::*;

/// Returns an app whose shell holds 8 MB that no request uses.
fn web(version: u32, policy: &str) -> String {
    format!(
        "name: web\nimage: busybox\nports: [8080]\nroutes: [{{host: web.test}}]\nenv: {{VERSION: \"{version}\"}}\n\
         min_ready: 100ms\nstop_grace: 1s\nresources: {{cpu: 200m, memory: 64Mi, processes: 32}}\n\
         command: [sh, -c, 'unused=$(yes | head -c 8000000); httpd -f -p 8080 -h /www & wait']\n\
         policy: {{min: 0, idle_grace: 1s, concurrency: {{target: 4}}, {policy}}}\n"
    )
}

fn cluster(nodes: u8) -> ClusterProcesses {
    machine(&["busybox", "curl"]);
    let cluster = ClusterProcesses::start(nodes);
    load_busybox(&cluster.cli);
    cluster
}

#[track_caller]
fn assert_served(ingress: SocketAddr) {
    assert_eq!(http::curl(&["-H", "Host: web.test", &format!("http://{ingress}/")]), "busybox serves\n");
}

/// Waits until the app has only these many replicas, all in standby. Returns their ids and attempts.
fn in_standby(cli: &Cli, count: usize) -> BTreeSet<String> {
    eventually(|| {
        let replicas = cli.replicas("web");
        let is_reached = replicas.len() == count && replicas.iter().all(|replica| replica["state"] == "standby");
        let ids = replicas.iter().map(|replica| format!("{}.{}", field(replica, "id"), replica["attempt"])).collect();
        if is_reached { Ok(ids) } else { Err(format!("{replicas:#?}")) }
    })
}

fn standby_of(cli: &Cli) -> Value {
    cli.rows(&["apps"])[0]["standby"].clone()
}

#[test]
fn a_frozen_replica_saves_memory_and_wakes_without_a_controller() {
    let _swap = SwapFile::add(128);
    let mut cluster = cluster(2);
    cluster.cli.apply(&web(1, "max: 1, standby: 1, standby_mode: frozen, warm_up: {path: /}"), &["--wait"]);
    let replicas = in_standby(&cluster.cli, 1);
    let standby = standby_of(&cluster.cli);
    assert!(standby["saved_bytes"].as_u64() > Some(6 << 20), "{standby}");
    assert!(standby["reserved_bytes"].as_u64() < Some(4 << 20), "{standby}");

    for (wakes, ingress) in (1..).zip(cluster.ingresses.clone()) {
        assert_served(ingress);
        eventually(|| Some(standby_of(&cluster.cli)).filter(|now| now["wakes"] == wakes).ok_or("no wake".to_owned()));
        assert_eq!(in_standby(&cluster.cli, 1), replicas);
    }
    assert!(standby_of(&cluster.cli)["wake_ms"].is_u64());
    assert!(cluster.cli.json(&["explain", "web"]).to_string().contains("1 of 1 in standby (frozen)"));
    let dashboard = field(&cluster.controller.ready, "dashboard");
    let get = |path: &str| http::curl(&[&format!("{}/{path}", dashboard.trim_end_matches('/'))]);
    eventually(|| {
        let metrics = get("metrics");
        let value = |name: &str| {
            let line = metrics.lines().find(|line| line.starts_with(&format!("bellows_app_{name}{{")))?;
            line.rsplit(' ').next()?.parse::<f64>().ok()
        };
        let are_counted = (value("replicas_standby"), value("wakes_total")) == (Some(1.0), Some(2.0));
        let are_measured = ["standby_saved_bytes", "standby_reserved_bytes", "wake_seconds", "start_seconds"];
        (are_counted && are_measured.iter().all(|name| value(name) > Some(0.0))).then_some(()).ok_or(metrics.clone())
    });
    assert!(get("apps").contains("1 in standby"), "{}", get("apps"));

    for agent in &mut cluster.agents {
        agent.kill();
        agent.start_again();
    }
    cluster.until_ready(2);
    assert_eq!(in_standby(&cluster.cli, 1), replicas);
    assert_eq!(cluster.cli.json(&["stats", "web", "--interval", "0s"])["replicas"][0]["frozen"], true);

    cluster.controller.kill();
    cluster.ingresses.iter().for_each(|ingress| assert_served(*ingress));
    cluster.controller.start_again();
    cluster.until_ready(2);
    assert_eq!(in_standby(&cluster.cli, 1), replicas);
    cluster.clean_up();
}

#[test]
fn the_standby_follows_releases_and_the_policy() {
    let cluster = cluster(1);
    let cli = &cluster.cli;
    cli.apply(&web(1, "max: 3, standby: 2"), &["--wait"]);
    let first = in_standby(cli, 2);
    cli.fails(&["freeze", "--force", &field(&cli.replicas("web")[0], "id")], "is in standby");

    cli.apply(&web(2, "max: 3, standby: 2"), &["--wait"]);
    let second = in_standby(cli, 2);
    assert!(first.is_disjoint(&second), "{first:?} {second:?}");
    assert_served(cluster.ingresses[0]);
    let is_woken = |replica: &Value| second.iter().any(|id| id.starts_with(&field(replica, "id")));
    assert!(cli.replicas("web").iter().filter(|replica| replica["ready"] == true).all(is_woken));

    cli.apply(&web(2, "max: 3, standby: 1, standby_mode: frozen"), &["--wait"]);
    in_standby(cli, 1);
    cli.apply(&web(2, "max: 3"), &["--wait"]);
    in_standby(cli, 0);
    cluster.clean_up();
}

#[test]
fn requests_of_both_http_versions_wake_a_replica_across_upgrades() {
    let mut cluster = cluster(1);
    cluster.cli.apply(&web(1, "max: 1, standby: 1, standby_mode: frozen"), &["--wait"]);
    let replicas = in_standby(&cluster.cli, 1);
    let url = format!("http://{}/", cluster.ingresses[0]);
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let next = cluster.state().join(version);
        fs::copy(BELLOWS, &next).expect("copied");
        cluster.agents[0].kill();
        // The ingress keeps this request until an agent wakes the replica.
        std::thread::scope(|scope| {
            let request = scope.spawn(|| http::curl(&[version, "-H", "Host: web.test", &url]));
            cluster.agents[0].start_as(&next);
            assert_eq!(request.join().expect("curl ran"), "busybox serves\n");
        });
        cluster.until_ready(1);
        assert_eq!(in_standby(&cluster.cli, 1), replicas);
    }
    cluster.clean_up();
}

#[test]
fn a_frozen_replica_keeps_its_volume_and_never_serves_an_old_secret() {
    let cluster = cluster(2);
    let cli = &cluster.cli;
    let set_secret = |value| assert!(cli.run_with_input(&["secret", "set", "key", "--binary"], value).status.success());
    let page = || http::curl(&["-H", "Host: web.test", &format!("http://{}/log", cluster.ingresses[0])]);
    set_secret("first");
    let file = "name: web\nimage: busybox\nports: [8080]\nroutes: [{host: web.test}]\nmin_ready: 100ms\nstop_grace: 5s\n\
        volumes: [{name: data, path: /data, size: 16Mi}]\nsecrets: [{name: key, env: KEY}]\n\
        command: [sh, -c, 'trap \"echo stop >> /data/log; exit\" TERM; echo $KEY >> /data/log; httpd -f -p 8080 -h /data & wait']\n\
        policy: {min: 0, max: 1, standby: 1, standby_mode: frozen, idle_grace: 1s, concurrency: {target: 4}}\n";
    let applied = cli.apply(file, &["--wait"]).to_string();
    assert!(applied.contains("a frozen replica writes nothing to its volume"), "{applied}");
    assert_eq!(standby_of(cli)["ready"], 1, "the wait includes the new volume");
    let first = in_standby(cli, 1);

    set_secret("second");
    eventually(|| Some(in_standby(cli, 1)).filter(|now| *now != first).ok_or("not replaced".to_owned()));
    assert_eq!(page(), "first\nstop\nsecond\n");

    in_standby(cli, 1);
    let other = if cli.replicas("web")[0]["node"] == "node-1" { "node-2" } else { "node-1" };
    cli.json(&["volume", "move", "data", other]);
    in_standby(cli, 1);
    assert_eq!(cli.replicas("web")[0]["node"], other);
    assert_eq!(page(), "first\nstop\nsecond\nstop\nsecond\n");
    cluster.clean_up();
}

#[test]
fn exec_and_cp_thaw_a_frozen_replica_while_they_run() {
    let cluster = cluster(1);
    let cli = &cluster.cli;
    let is_frozen = || cli.json(&["stats", "web", "--interval", "0s"])["replicas"][0]["frozen"] == true;
    let until_frozen = |frozen| eventually(|| (is_frozen() == frozen).then_some(()).ok_or(format!("not {frozen}")));
    cli.apply(&web(1, "max: 1, standby: 1, standby_mode: frozen"), &["--wait"]);
    let replicas = in_standby(cli, 1);
    let output = cli.run(&["exec", "web", "--", "sh", "-c", "echo thawed"]);
    assert_eq!(output.stdout, b"thawed\n", "{output:?}");
    until_frozen(true);
    let copy = cluster.state().join("index.html");
    cli.json(&["cp", "web:/www/index.html", copy.to_str().expect("text")]);
    assert_eq!(fs::read_to_string(copy).expect("copied"), "busybox serves\n");
    until_frozen(true);
    assert_eq!(standby_of(cli)["wakes"], 0);

    let command = BackgroundProcess::start(&mut cli.command(&["exec", "web", "--", "sh", "-c", "sleep 600"]));
    until_frozen(false);
    assert_served(cluster.ingresses[0]);
    eventually(|| Some(standby_of(cli)).filter(|now| now["wakes"] == 1).ok_or("no wake".to_owned()));
    assert_eq!(in_standby(cli, 1), replicas);
    assert!(!is_frozen(), "the command still runs");
    drop(command);
    until_frozen(true);
    cluster.clean_up();
}

/// The stop takes longer than the default hold time.
#[test]
fn a_request_waits_for_a_slow_stop_that_frees_the_room_for_its_wake() {
    machine(&["busybox", "curl"]);
    let cluster = ClusterProcesses::with_memory(1, "64Mi");
    let cli = &cluster.cli;
    load_busybox(cli);
    cli.apply(&web(1, "max: 1, standby: 1, standby_mode: frozen"), &["--wait"]);
    let replicas = in_standby(cli, 1);
    let other = "name: other\nimage: busybox\nports: [8080]\nmin_ready: 100ms\nstop_grace: 30s\nresources: {memory: 16Mi}\n\
        command: [sh, -c, 'trap \"sleep 12; exit 7\" TERM; httpd -f -p 8080 -h /www & wait']\n\
        policy: {min: 0, max: 1, standby: 1, standby_mode: frozen, concurrency: {target: 4}}\n";
    cli.apply(other, &["--wait"]);

    let url = format!("http://{}/", cluster.ingresses[0]);
    assert_eq!(http::curl(&["-H", "Host: web.test", &url]), "busybox serves\n");
    assert_eq!(in_standby(cli, 1), replicas);
    let ended = cli.json(&["replicas", "other", "--ended"]).to_string();
    assert!(ended.contains("\"exit_code\":7"), "it had its grace period: {ended}");
    cluster.clean_up();
}

/// The standby replica never finishes its start, so the result does not depend on the machine's swap.
#[test]
fn a_standby_replica_gets_its_stop_signal_when_a_serving_one_fills_the_node() {
    machine(&["busybox"]);
    let cluster = ClusterProcesses::with_memory(1, "512Mi");
    let cli = &cluster.cli;
    load_busybox(cli);
    let grows = "{name: grows, image: busybox, replicas: 1, command: [sleep, '600'], resources: {scratch: 480Mi}}";
    cli.apply(grows, &["--wait"]);
    let web = "name: web\nimage: busybox\nports: [8080]\n\
        command: [sh, -c, 'trap \"exit 7\" TERM; dd if=/dev/zero of=/fill bs=1M count=50; sleep 600 & wait']\n\
        policy: {min: 0, max: 1, standby: 1, concurrency: {target: 4}}\n";
    cli.apply(web, &[]);
    eventually(|| cli.replicas("web").pop().ok_or("no replica".to_owned()));

    let filled = cli.run(&["exec", "grows", "--", "sh", "-c", "dd if=/dev/zero of=/fill bs=1M count=420"]);
    assert!(filled.status.success(), "{filled:?}");
    eventually(|| {
        let ended = cli.json(&["replicas", "web", "--ended"]).to_string();
        (ended.contains("ran short of memory") && ended.contains("\"exit_code\":7")).then_some(()).ok_or(ended)
    });
    assert_eq!(cli.replicas("grows")[0]["attempt"], 1);
    cluster.clean_up();
}
