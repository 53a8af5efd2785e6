//! Apps that work together: calls by name, configuration files, secrets and volumes.

use super::ordinary::image_of;
use super::support::cli::{Cli, field, text};
use super::support::local_cluster::Local;
use super::support::{http, machine};
use super::{app, eventually, load_busybox, sleeper, with_busybox};

const WAIT: &[&str] = &["--wait", "--timeout", "40s"];

/// Runs a script in a ready replica and returns what it printed, errors included.
pub fn shell(cli: &Cli, app: &str, script: &str) -> String {
    let replicas = cli.replicas(app);
    let Some(replica) = replicas.iter().find(|row| row["ready"] == true && row["unknown"] == false) else {
        return format!("{replicas:?}");
    };
    let output = cli.run(&["exec", &field(replica, "id"), "--", "/bin/sh", "-c", script]);
    text(&output.stdout) + &text(&output.stderr)
}

pub fn until_prints(cli: &Cli, app: &str, script: &str, expected: &str) {
    eventually(|| {
        let printed = shell(cli, app, script);
        if printed.contains(expected) { Ok(()) } else { Err(format!("`{script}` printed {printed}")) }
    });
}

pub fn set_secret(cli: &Cli, name: &str, value: &str) {
    let output = cli.run_with_input(&["secret", "set", name, "--binary"], value);
    assert!(output.status.success(), "{}", text(&output.stderr));
}

pub fn server(more: &str) -> String {
    let fields = format!("ports: [8080]\nfiles: [{{path: /site/index.html, content: welcome}}]\n{more}");
    app("api", "[httpd, -f, -p, '8080', -h, /site]", &fields)
}

#[test]
fn apps_call_each_other_by_name_and_other_tenants_need_permission() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    cli.apply(&server(""), WAIT);
    cli.apply(&sleeper("web", 1), WAIT);
    for host in ["api", "api.default.internal"] {
        until_prints(cli, "web", &format!("busybox wget -qO- http://{host}:8080/"), "welcome");
    }
    let call = "busybox wget -qO- http://api.shop.internal:8080/ || echo refused";
    cli.apply(&server(""), &["--wait", "--tenant", "shop"]);
    assert!(shell(cli, "web", call).contains("refused"));
    cli.apply(&server("allow: [default/web]"), &["--wait", "--tenant", "shop"]);
    until_prints(cli, "web", call, "welcome");
    cluster.end();
}

#[test]
fn visitors_and_callers_do_not_look_like_local_clients() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let fields = r##"ports: [80]
routes: [{path: /}]
files: [{path: /site/cgi-bin/peer, mode: '0755', content: "#!/bin/sh\necho; echo -n $REMOTE_ADDR"}]"##;
    cli.apply(&app("api", "[httpd, -f, -p, '0.0.0.0:80', -h, /site]", fields), WAIT);
    cli.apply(&sleeper("web", 1), WAIT);

    until_prints(cli, "web", "busybox wget -qO- http://api/cgi-bin/peer", "169.254.1.2");
    assert_eq!(http::body(([127, 0, 0, 1], 8080).into(), "/cgi-bin/peer"), "169.254.1.2");

    let own = field(&cli.replicas("api")[0], "address");
    assert_eq!(shell(cli, "api", &format!("busybox wget -qO- http://{own}/cgi-bin/peer")), own);
    let interfaces = shell(cli, "api", "busybox ip address");
    assert!(interfaces.contains(&own) && !interfaces.contains("169.254."), "{interfaces}");
    cluster.end();
}

#[test]
fn only_a_caller_of_the_same_tenant_passes_on_protocol_and_host() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let script = r##""#!/bin/sh\necho; echo $HTTP_X_FORWARDED_PROTO $HTTP_X_FORWARDED_HOST $HTTP_FORWARDED""##;
    let fields = format!(
        "ports: [80]\nallow: [default/web]\nfiles: [{{path: /site/cgi-bin/a, mode: '0755', content: {script}}}]"
    );
    for tenant in ["default", "shop"] {
        cli.apply(&app("api", "[httpd, -f, -h, /site]", &fields), &["--wait", "--tenant", tenant]);
    }
    cli.apply(&sleeper("web", 1), WAIT);
    let claims =
        "--header 'X-Forwarded-Proto: https' --header 'X-Forwarded-Host: shop.test' --header 'Forwarded: for=_a.b'";
    let cases = [
        ("api", r#"https shop.test for=_web.default;proto=https;host="shop.test""#),
        ("api.shop.internal", r#"http api.shop.internal for=_web.default;proto=http;host="api.shop.internal""#),
    ];
    for (host, expected) in cases {
        until_prints(cli, "web", &format!("busybox wget -qO- {claims} http://{host}/cgi-bin/a"), expected);
    }
    cluster.end();
}

#[test]
fn secrets_reach_replicas_and_stay_out_of_listings() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let released = sleeper("released", 1) + "secrets: [{name: password, env: PASSWORD}]";
    let refused = cli.run_with_input(&["apply", "-f", "-"], &released);
    assert!(text(&refused.stderr).contains("bellows secret set"), "{refused:?}");
    assert!(!cli.run(&["secret", "set", "large", "--file", "/dev/zero"]).status.success());
    set_secret(cli, "password", "first-value");
    cli.apply(&released, WAIT);
    cli.apply(&(sleeper("live", 1) + "secrets: [{name: password, signal: none}]"), WAIT);
    let read = "busybox cat /run/secrets/password";
    assert_eq!(shell(cli, "live", read), "first-value");
    let replica = field(&cli.replicas("live")[0], "id");
    set_secret(cli, "password", "second-value");
    until_prints(cli, "live", read, "second-value");
    assert_eq!(field(&cli.replicas("live")[0], "id"), replica);
    until_prints(cli, "released", "echo $PASSWORD", "second-value");
    cli.json(&["rollback", "released"]);
    until_prints(cli, "released", "echo $PASSWORD", "first-value");
    for command in ["apps", "events", "explain released", "get released", "history released", "secret ls"] {
        let output = cli.run(&command.split(' ').collect::<Vec<_>>());
        assert!(output.status.success() && !text(&output.stdout).contains("-value"), "{output:?}");
    }
    cluster.end();
}

#[test]
fn a_volume_keeps_its_size_and_its_data_through_restart_move_and_restore() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    let file = |name| sleeper(name, 1).replace("16Mi", "96Mi") + "volumes: [{name: data, path: /data, size: 16Mi}]";
    cli.apply(&file("db"), WAIT);
    assert!(!cli.run_with_input(&["apply", "-f", "-"], &file("other")).status.success());
    assert!(!cli.run(&["volume", "rm", "data"]).status.success());
    let fill = "echo saved >/data/row; busybox dd if=/dev/zero of=/data/big bs=1M count=20; busybox rm /data/big";
    until_prints(cli, "db", fill, "No space left");
    let backup = cluster.state.path().join("backup").display().to_string();
    cli.json(&["volume", "backup", "data", &backup]);
    assert_eq!(shell(cli, "db", "echo changed >/data/row"), "");
    cli.json(&["restart", "db", "--wait"]);
    let node = field(&cli.replicas("db")[0], "node");
    cli.json(&["volume", "move", "data"]);
    until_prints(cli, "db", "busybox cat /data/row", "changed");
    assert_ne!(field(&cli.replicas("db")[0], "node"), node);
    cli.json(&["volume", "restore", "data", &backup]);
    until_prints(cli, "db", "busybox cat /data/row", "saved");
    cluster.end();
}

#[test]
fn a_call_wakes_an_app_and_names_the_caller() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    cli.apply(&server("policy: {min: 0, max: 1, concurrency: {target: 9}}"), &[]);
    let ports = "ports: [{port: 7, protocol: tcp, proxy_protocol: true}]";
    cli.apply(&app("echo", "[busybox, nc, -ll, -p, '7', -e, /bin/busybox, cat]", ports), WAIT);
    cli.apply(&sleeper("web", 1), WAIT);
    until_prints(cli, "web", "echo hello | busybox nc echo 7", "default/webhello");
    eventually(|| cli.replicas("api").first().map_or(Ok(()), |row| Err(row.to_string())));
    assert_eq!(shell(cli, "web", "busybox wget -qO- http://api:8080/"), "welcome");
    cluster.end();
}

#[test]
fn host_folders_need_permission_and_tmpfs_keeps_its_size() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("note"), "from the node").expect("writable");
    let source = folder.path().display().to_string();
    let mounts = format!("host_folders: [{{source: '{source}', path: /host}}]\ntmpfs: [{{path: /cache, size: 2Mi}}]");
    let file = sleeper("web", 1) + &mounts;
    assert!(text(&cli.run_with_input(&["apply", "-f", "-"], &file).stderr).contains("--allow-host-folder"));
    cli.json(&["settings", "add", "--allow-host-folder", &source]);
    cli.apply(&file, WAIT);
    assert_eq!(shell(cli, "web", "busybox cat /host/note"), "from the node");
    assert!(shell(cli, "web", "echo >/host/new").contains("Read-only"));
    until_prints(cli, "web", "busybox dd if=/dev/zero of=/cache/big bs=1M count=3; busybox ls -l /cache", "2097152");
    cluster.end();
}

#[test]
fn a_changed_secret_is_in_place_when_its_signal_arrives() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    set_secret(cli, "key", "first");
    let script = "[sh, -c, 'trap \"cat /run/secrets/key >/seen\" HUP; echo none >/seen; while :; do sleep 1; done']";
    cli.apply(&app("web", script, "secrets: [{name: key, signal: HUP}]"), WAIT);
    until_prints(cli, "web", "cat /seen", "none");
    set_secret(cli, "key", "with\0zero");
    until_prints(cli, "web", "cat /seen", "with\0zero");
    cluster.end();
}

#[test]
fn wrong_mounts_are_refused_and_change_nothing() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    set_secret(cli, "binary", "a\0b");
    let cases = [
        ("secrets: [{name: binary, env: KEY}]", "secrets"),
        ("volumes: [{name: data, path: /data, size: 15Ti}]", "has space for"),
        ("files: [{path: etc/a, content: a}]", "files"),
        ("files: [{path: /etc/../a, content: a}]", "files"),
        ("files: [{path: /proc/a, content: a}]", "files"),
        ("files: [{path: /a, from: /missing}]", "/missing"),
        ("files: [{path: /a, content: a}]\ntmpfs: [{path: /a, size: 1Mi}]", "/a"),
    ];
    for (fields, message) in cases {
        let output = cli.run_with_input(&["apply", "-f", "-"], &(sleeper("web", 1) + fields));
        assert!(!output.status.success() && text(&output.stderr).contains(message), "{fields}: {output:?}");
    }
    assert!(cli.rows(&["apps"]).is_empty() && cli.rows(&["volume", "ls"]).is_empty());
    cluster.end();
}

#[test]
fn egress_opens_only_the_named_addresses_and_ports() {
    machine(&["busybox", "nft"]);
    let cluster = Local::up(&["--agents", "1"]);
    let (cli, host) = (&cluster.cli, field(&cluster.host("m1"), "address"));
    load_busybox(cli);
    let call = format!("busybox timeout 3 busybox wget -qO- http://{host}:7480/health || echo blocked");
    let cases =
        [("open", &*host, 7480, "serving"), ("port", &host, 80, "blocked"), ("range", "192.0.2.1", 7480, "blocked")];
    for (name, to, port, expected) in cases {
        cli.apply(&format!("{}egress: [{{to: {to}/32, ports: [{port}]}}]", sleeper(name, 1)), WAIT);
        let printed = shell(cli, name, &call);
        assert!(printed.contains(expected), "{name}: {printed}");
    }
    // The next agent gives each replica the egress of its app, whatever became of the rules.
    cluster.json("kill", &["n1", "-9", "--what", "agent"]);
    assert!(cluster.exec("n1", &["nft", "flush", "ruleset"]).status.success());
    cluster.json("restart", &["n1"]);
    for (name, _, _, expected) in cases {
        until_prints(cli, name, &call, expected);
    }
    cluster.down();
}

#[test]
fn http2_calls_are_balanced_across_nodes_and_name_the_caller() {
    machine(&["busybox", "nginx", "nghttp"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    let config = "daemon off; master_process off; pid /pid; user root; error_log stderr; events {} \
        http { access_log off; server { listen 80 http2; return 200 '$hostname $http_forwarded\\n'; } }";
    let texts = [
        ("/etc/nginx/nginx.conf", config),
        ("/etc/passwd", "root:x:0:0::/:/bin/sh\n"),
        ("/etc/group", "root:x:0:\n"),
        ("/var/lib/nginx/empty", ""),
    ];
    let programs = ["/usr/sbin/nginx", "/usr/bin/nghttp", "/bin/sh"].map(std::path::Path::new);
    let work = tempfile::tempdir().expect("a temporary folder");
    cli.json(&["image", "load", &image_of(&programs, &texts)(work.path()).to_string_lossy(), "--name", "h2"]);
    cli.apply("{name: api, image: h2, command: [/usr/sbin/nginx], replicas: 2, max_per_node: 1, ports: [{port: 80, protocol: http2}]}", WAIT);
    eventually(|| {
        let printed = shell(cli, "api", "nghttp -m 40 http://api/");
        let answers: Vec<_> = printed.lines().filter(|line| line.contains("for=_api.default")).collect();
        let is_shared = answers.len() == 40 && answers.iter().any(|answer| *answer != answers[0]);
        if is_shared { Ok(()) } else { Err(printed) }
    });
    cluster.end();
}
