//! Projects from app files: names, ports, folders, export and pruning.

use std::fs;
use std::net::{TcpListener, TcpStream};

use super::support::cli::{BELLOWS, field};
use super::support::cluster_processes::{ClusterProcesses, free_port};
use super::support::{http, machine};
use super::together::{server, shell, until_prints};
use super::{app, distinct, eventually, load_busybox, sleeper, with_busybox};

/// Answers with the name of its project, on a port that it does not declare.
fn database(project: &str) -> String {
    let fields = format!(
        "project: {project}\naliases: [my_db]\nall_ports: true\nfiles: [{{path: /site/index.html, content: {project}}}]"
    );
    app(&format!("{project}-db"), "[httpd, -f, -p, '7000', -h, /site]", &fields)
}

#[test]
fn two_projects_have_their_own_names_and_are_pruned_apart() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = &*folder.path().to_string_lossy();
    cli.fails(&["apply", "-f", path, "--prune"], "has no");
    for project in ["blog", "shop"] {
        let client = format!("{project}-client");
        fs::write(folder.path().join("db.yaml"), database(project)).expect("writable");
        fs::write(folder.path().join("client.yml"), sleeper(&client, 2) + "project: " + project).expect("writable");
        cli.json(&["apply", "-f", path, "--prune", "--wait"]);
        assert_eq!(shell(cli, &client, "busybox wget -qO- my_db:7000"), project);
    }
    assert_eq!(shell(cli, "shop-client", "busybox wget -qO- blog-db:7000 2>/dev/null || echo refused"), "refused\n");

    let exported: Vec<String> = cli.rows(&["get", "--all"]).iter().map(|app| field(app, "file")).collect();
    let again = cli.apply(&exported.join("---\n"), &[]);
    assert_eq!(again.as_array().map(|apps| apps.iter().filter(|app| app["changed"] == false).count()), Some(4));

    fs::remove_file(folder.path().join("db.yaml")).expect("it exists");
    assert_eq!(cli.rows(&["diff", "-f", path, "--prune"])[1]["app"], "shop-db");
    assert_eq!(cli.rows(&["apply", "-f", path, "--prune", "--wait"])[1]["removed"], true);
    assert_eq!(Vec::from_iter(distinct(&cli.rows(&["apps"]), "app")), ["blog-client", "blog-db", "shop-client"]);
    cluster.end();
}

#[test]
fn apps_names_the_remedy_for_wrong_ports_and_a_full_layer() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let _other_program = TcpListener::bind("127.0.0.1:9000").expect("the test has its own network");
    cli.apply(&server("routes: [{listen: 9000}]"), &["--wait"]);
    let cases = [
        ("true", "free that port"),
        (r"printf '*1\r\n$4\r\nPING\r\n' | busybox nc -w 5 api 8080", "protocol: tcp"),
        ("echo | busybox nc -w 5 api 7000", "add it to `ports`"),
        ("dd if=/dev/zero of=/upload bs=64k", "scratch_on"),
    ];
    for (script, remedy) in cases {
        shell(cli, "api", script);
        for command in [&["apps"][..], &["explain", "api"]] {
            eventually(|| {
                let shown = cli.json(command).to_string();
                if shown.contains(remedy) { Ok(()) } else { Err(shown) }
            });
        }
    }
    cluster.end();
}

#[test]
fn a_layer_on_disk_takes_more_than_the_memory_limit() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    cluster.dev.cli.apply(&server("").replace("scratch: 1Mi", "scratch_on: disk, cpu_limit: 1"), &["--wait"]);
    until_prints(
        &cluster.dev.cli,
        "api",
        "dd if=/dev/zero of=/upload bs=64k count=1280 2>/dev/null && echo written",
        "written\n",
    );
    cluster.end();
}

#[test]
fn a_loopback_route_listens_on_no_other_address() {
    machine(&["busybox"]);
    let cluster = ClusterProcesses::start_changed(BELLOWS.as_ref(), 1, |arguments| {
        arguments.iter_mut().filter(|word| *word == "127.0.0.1").for_each(|ingress| *ingress = "0.0.0.0".into());
    });
    load_busybox(&cluster.cli);
    let port = free_port();
    let public = ([127, 0, 0, 2], port).into();
    for (loopback, address) in [(false, public), (true, ([127, 0, 0, 1], port).into()), (false, public)] {
        cluster.cli.apply(&server(&format!("routes: [{{listen: {port}, loopback: {loopback}}}]")), &["--wait"]);
        eventually(|| match (http::get(address, "/"), TcpStream::connect_timeout(&public, super::TIMEOUT).is_err()) {
            (Ok(page), is_closed) if page.ends_with("welcome") && is_closed == loopback => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    cluster.cli.json(&["rm", "api", "--wait"]);
    cluster.end();
}

#[test]
fn a_service_reaches_itself_by_name_gets_its_stop_signal_and_keeps_its_volume() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let folder = tempfile::tempdir().expect("a temporary folder");
    let compose = "name: shop\nservices:\n  db:\n    image: busybox\n    container_name: my_db\n    volumes: ['./files:/files']\n    \
        command: sh -c 'trap \"echo quit >/files/signal; exit\" USR1; httpd -f -h /www & wait'\n    \
        stop_signal: SIGUSR1\n    healthcheck: {test: 'busybox wget -qO- my_db'}";
    fs::write(folder.path().join("compose.yaml"), compose).expect("writable");
    let apply = ["apply", "-f", &folder.path().to_string_lossy(), "--wait", "--timeout", "1m"];
    cli.json(&apply);
    let run = cli.run(&["run", "shop-db", "--", "sh", "-c", "busybox wget -qO- db my_db"]);
    assert_eq!(run.stdout, b"busybox serves\n".repeat(2), "{run:?}");
    cli.json(&["restart", "shop-db", "--wait"]);
    assert_eq!(shell(cli, "shop-db", "cat /files/signal"), "quit\n");

    fs::create_dir_all(folder.path().join("files/new")).expect("writable");
    fs::write(folder.path().join("compose.yaml"), compose.replace(":/files'", ":/files:ro'")).expect("writable");
    cli.fails(&apply, "would become a read-only copy");
    fs::write(folder.path().join("compose.yaml"), compose).expect("writable");
    cli.json(&apply);
    assert_eq!(shell(cli, "shop-db", "ls /files"), "new\nsignal\n");
    cluster.end();
}
