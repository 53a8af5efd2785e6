//! Apps scale on real Redis and Prometheus servers, on JSON over HTTP, on pushed values and by overrides. Monitors do not wake them.

use std::net::{Ipv4Addr, TcpListener};

use bellows_image::build::{Content, FileSpec, executable_with_libraries};
use bellows_testkit::needs;

use super::support::cli::Cli;
use super::support::{http, machine};
use super::*;

/// Loads an image `name` with these programs of the machine in `/bin`, and these files.
fn load_programs(cli: &Cli, name: &str, programs: &[&str], texts: &[(&str, &str)]) {
    let mut files = std::collections::BTreeMap::new();
    for program in programs {
        let mut needed = executable_with_libraries(&needs::program(program)).expect("it is an executable");
        needed[0].path = format!("/bin/{program}").into();
        files.extend(needed.into_iter().map(|file| (file.path.clone(), file)));
    }
    let texts = texts.iter().map(|(path, text)| FileSpec {
        path: path.into(),
        mode: 0o644,
        content: Content::Bytes(text.as_bytes().into()),
    });
    let folder = tempfile::tempdir().expect("a temporary folder");
    let layout = images::layout(folder.path(), &files.into_values().chain(texts).collect::<Vec<_>>());
    cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", name]);
}

pub fn worker(name: &str, source: &str) -> String {
    app(
        name,
        "[sleep, \"100000\"]",
        &format!("policy: {{min: 0, max: 9, idle_grace: 1s, metrics: [{{name: jobs, target: 2, {source}}}]}}"),
    )
}

fn set_secret(cli: &Cli, name: &str, value: &str) {
    let output = cli.run_with_input(&["secret", "set", name], value);
    assert!(output.status.success(), "{output:?}");
}

pub fn until_replicas(cli: &Cli, app: &str, count: usize) {
    eventually(|| {
        let replicas = cli.replicas(app);
        (replicas.len() == count && ready(&replicas) == count)
            .then_some(())
            .ok_or_else(|| cli.json(&["explain", app]).to_string())
    });
}

pub fn until_explained(cli: &Cli, app: &str, text: &str) {
    eventually(|| {
        let explanation = cli.json(&["explain", app]).to_string();
        explanation.contains(text).then_some(()).ok_or_else(|| format!("no \"{text}\" in {explanation}"))
    });
}

#[test]
fn workers_follow_redis_lists_and_streams_over_tls() {
    machine(&["busybox", "redis-server", "redis-cli"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    let tls = rcgen::generate_simple_self_signed(["queue".to_owned()]).expect("a certificate");
    let (certificate, key) = (tls.cert.pem(), tls.signing_key.serialize_pem());
    load_programs(cli, "redis", &["redis-server", "redis-cli"], &[("/tls.crt", &certificate), ("/tls.key", &key)]);
    let options = "--requirepass, open, --tls-port, '6380', --tls-cert-file, /tls.crt, --tls-key-file, /tls.key, --tls-auth-clients, 'no'";
    let ports = "[{port: 6379, protocol: tcp}, {port: 6380, protocol: tcp}]";
    cli.apply(
        &format!("{{name: queue, image: redis, command: [/bin/redis-server, {options}], ports: {ports}}}"),
        &["--wait"],
    );
    let redis = |command: &str| {
        let mut arguments = vec!["/bin/redis-cli", "--no-auth-warning", "-e", "-a", "open"];
        arguments.extend(command.split(' '));
        let output = cli.exec("queue", &arguments);
        assert!(output.status.success(), "{command}: {output:?}");
    };
    set_secret(cli, "password", "wrong");
    set_secret(cli, "authority", &certificate);
    cli.apply(&worker("rq", "redis: {address: queue, list: 'rq:queue:mail', password: {secret: password}}"), &[]);
    let secured = "address: 'queue:6380', tls: true, ca: {secret: authority}, password: {secret: password}";
    cli.apply(&worker("events", &format!("redis: {{{secured}, stream: events, group: workers}}")), &[]);
    until_explained(cli, "rq", "invalid username-password pair");
    set_secret(cli, "password", "open\n");

    redis("RPUSH rq:queue:mail a b c d e");
    until_replicas(cli, "rq", 3);
    redis("ZADD rq:wip:mail 1 a");
    redis("DEL rq:queue:mail");
    until_replicas(cli, "rq", 1);
    redis("DEL rq:wip:mail");
    until_replicas(cli, "rq", 0);

    (1..=4).for_each(|id| redis(&format!("XADD events {id}-0 job {id}")));
    until_replicas(cli, "events", 2);
    redis("XGROUP CREATE events workers 0");
    redis("XREADGROUP GROUP workers one COUNT 2 STREAMS events >");
    redis("XACK events workers 1-0");
    until_explained(cli, "events", "jobs: 3 / 2");
    // After this, Redis no longer knows the group's lag.
    redis("XDEL events 3-0");
    until_explained(cli, "events", "jobs: 2 / 2");
    redis("XREADGROUP GROUP workers one STREAMS events >");
    // Redis 7.0 now reports the deleted entry as a lag of 1.
    redis("XACK events workers 2-0 4-0");
    until_replicas(cli, "events", 0);

    // The lag also includes entries that were trimmed before the group read them.
    redis("-r 30 XADD events MAXLEN 10 * job many");
    redis("XREADGROUP GROUP workers one NOACK STREAMS events >");
    redis("-r 3 XADD events MAXLEN 10 * job few");
    until_explained(cli, "events", "jobs: 3 / 2");
    redis("XREADGROUP GROUP workers one COUNT 1 STREAMS events >");
    redis("XTRIM events MAXLEN 0");
    until_explained(cli, "events", "jobs: 1 / 2");

    // A group that begins at the end has no lag either. The entries are larger than an answer may be.
    let fill = |count: u32| redis(&format!("-r {count} XADD large * job {}", "x".repeat(10_000)));
    fill(300);
    redis("XGROUP CREATE large workers $");
    fill(160);
    cli.apply(&worker("events", &format!("redis: {{{secured}, stream: large, group: workers}}")), &[]);
    until_explained(cli, "events", "jobs: 160 / 2");

    redis("RPUSH mail\x06\x163 urgent");
    redis("SADD _kombu.binding.mail mail");
    redis("HSET unacked tag job");
    cli.apply(&worker("rq", "redis: {address: queue, list: mail, password: {secret: password}}"), &[]);
    until_explained(cli, "rq", "jobs: 2 / 2");
    cluster.end();
}

#[test]
fn apps_follow_a_prometheus_query() {
    machine(&["busybox", "prometheus"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    load_programs(cli, "prometheus", &["prometheus"], &[("/empty.yml", "{}")]);
    let command = "[/bin/prometheus, --config.file=/empty.yml, --storage.tsdb.path=/data]";
    cli.apply(&format!("{{name: prometheus, image: prometheus, command: {command}, ports: [9090]}}"), &["--wait"]);
    let cases = [
        ("vector(2 + 3)", "jobs: 5 / 2 = 3"),
        ("sum(absent_series)", "the query has no result"),
        ("vector(0) / 0", "the value is NaN"),
        ("sum(", "Prometheus has rejected the query"),
        ("0.25", "jobs: 0.25 / 2 = 1"),
    ];
    for (query, expected) in cases {
        cli.apply(
            &worker("lag", &format!("prometheus: {{url: 'http://prometheus:9090', query: '{query}', period: 200ms}}")),
            &[],
        );
        until_explained(cli, "lag", expected);
        until_replicas(cli, "lag", if query == "0.25" { 1 } else { 3 });
    }
    cluster.end();
}

#[test]
fn a_source_is_read_with_the_rights_of_the_app_and_within_limits() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let script = r#"[sh, -c, "echo '{\"queue\": {\"messages\": 3}}' > /www/stats; dd if=/dev/zero of=/www/large bs=1k count=1100; cp /www/stats /www/private; echo /private:user:word > /www/httpd.conf; exec httpd -f -p 8080 -h /www -c /www/httpd.conf"]"#;
    let server = format!(
        "name: stats\ntenant: shop\nimage: busybox\ncommand: {script}\nports: [8080]\nallow: [default/allowed]\n"
    );
    cli.apply(&server, &["--wait"]);
    let on_node = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    on_node.set_nonblocking(true).expect("it is a socket");
    let port = on_node.local_addr().expect("it is bound").port();
    let replica = address(&cli.rows(&["replicas", "stats", "--tenant", "shop"])[0], 8080);
    let cases = [
        ("allowed", "http://stats.shop.internal:8080/stats".to_owned(), "", "jobs: 3 / 2 = 2"),
        ("allowed", "http://stats.shop.internal:8080/large".to_owned(), "", "at most 1 MiB"),
        ("allowed", "http://stats.shop.internal:8080/none".to_owned(), "", "status 404"),
        ("allowed", "http://stats.shop.internal:81/".to_owned(), "", "does not have this port"),
        ("stranger", "http://stats.shop.internal:8080/stats".to_owned(), "", "no such app that this one may call"),
        ("stranger", format!("http://{replica}/stats"), "", "`egress` does not allow it"),
        ("stranger", format!("http://{replica}/stats"), "egress: true", "only by name"),
        ("stranger", format!("http://127.0.0.1:{port}/"), "egress: true", "no app may reach loopback"),
        ("by-name", format!("http://localhost:{port}/"), "egress: true", "no app may reach loopback"),
    ];
    for (name, url, more, expected) in cases {
        cli.apply(&(worker(name, &format!("http: {{url: '{url}', field: queue.messages}}")) + more), &[]);
        until_explained(cli, name, expected);
    }
    assert!(on_node.accept().is_err(), "a port of the node was reached");

    set_secret(cli, "login", "Basic d3Jvbmc=");
    let private = "url: 'http://stats.shop.internal:8080/private', field: queue.messages";
    cli.apply(&worker("allowed", &format!("http: {{{private}, headers: {{Authorization: {{secret: login}}}}}}")), &[]);
    until_explained(cli, "allowed", "status 401");
    set_secret(cli, "login", "Basic dXNlcjp3b3Jk\n");
    until_explained(cli, "allowed", "jobs: 3 / 2 = 2");
    cluster.end();
}

#[test]
fn pushed_values_and_overrides_set_the_count() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    cli.apply(&worker("orders", "pushed: {max_age: 10m}"), &[]);
    cli.fails(&["metric", "set", "orders", "other", "1"], "has no pushed metric");
    cli.fails(&["metric", "set", "orders", "jobs", "NaN"], "is not a number");
    cli.json(&["metric", "set", "orders", "jobs", "3.5"]);
    until_replicas(cli, "orders", 2);
    cli.fails(&["scale", "orders", "5"], "--for 1h");
    cli.json(&["scale", "orders", "12", "--for", "1h", "--wait"]);
    assert_eq!(ready(&cli.replicas("orders")), 12);
    cli.json(&["scale", "orders", "--resume"]);
    until_replicas(cli, "orders", 2);
    cli.json(&["scale", "orders", "0", "--for", "2s"]);
    until_explained(cli, "orders", "-> 2");
    until_replicas(cli, "orders", 2);
    cluster.end();
}

#[test]
fn a_monitor_neither_wakes_an_app_nor_keeps_it_awake() {
    machine(&["busybox", "curl"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    let port =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr()).expect("a free port").port();
    let rules = format!(
        "ports: [8080]\npolicy: {{min: 0, max: 2, idle_grace: 3s, concurrency: {{target: 5}}}}\nroutes: [{{listen: {port}, no_wake: [{{user_agent: uptime}}]}}]"
    );
    cli.apply(&app("web", "[httpd, -f, -p, \"8080\", -h, /www]", &rules), &[]);
    let nodes = [1, 2].map(|node| SocketAddr::from((Ipv4Addr::new(127, 0, 0, node), port)));
    eventually(|| {
        nodes
            .iter()
            .try_for_each(|node| {
                std::net::TcpStream::connect_timeout(node, std::time::Duration::from_secs(1)).map(drop)
            })
            .map_err(|error| error.to_string())
    });
    let monitor = |node: SocketAddr| http::curl(&["--fail", "-A", "UptimeRobot/2.0", &format!("http://{node}/")]);
    assert!(nodes.iter().all(|node| monitor(*node).contains("scaled to zero")));
    assert_eq!(cli.rows(&["replicas", "web", "--ended"]), Vec::<Value>::new());
    assert_eq!(http::body(nodes[0], "/"), "busybox serves\n");
    assert_eq!(monitor(nodes[0]), "busybox serves\n");
    eventually(|| {
        let answers = nodes.map(monitor);
        (answers.iter().all(|answer| answer.contains("scaled to zero")) && cli.replicas("web").is_empty())
            .then_some(())
            .ok_or(answers.join(""))
    });
    cluster.end();
}
