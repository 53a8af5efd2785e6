//! Pulls from real registries into a cluster whose nodes have separate image stores.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;

use super::names::{LOCAL_NAME, use_name_servers};
use super::support::cli::{Cli, text};
use super::support::cluster_processes::{ClusterProcesses, free_port};
use super::support::machine;
use super::support::registry::{PASSWORD, TOOLS, TestRegistry, USER};
use super::*;

const WAIT: [&str; 3] = ["--wait", "--timeout", "60s"];

fn web(image: &str, scale: &str) -> String {
    format!(
        "name: web\nimage: {image}\ncommand: [httpd, -f, -p, '80', -h, /]\nports: [80]\nroutes: [{{path: /}}]\nmin_ready: 100ms\n{scale}\n"
    )
}

fn versions(cli: &Cli) -> Vec<String> {
    cli.replicas("web").iter().map(|row| support::http::body(address(row, 80), "/version")).collect()
}

fn start(registry: &TestRegistry, nodes: u8, more: &[&str]) -> ClusterProcesses {
    let cluster = ClusterProcesses::with_own_stores(nodes, more);
    cluster.cli.json(&["registry", "set", &registry.host, "--plain-http"]);
    cluster
}

fn end(cluster: ClusterProcesses) {
    cluster.cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}

fn inspect_until(cli: &Cli, image: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(|| match cli.json(&["image", "inspect", image]) {
        details if holds(&details) => Ok(details),
        details => Err(details.to_string()),
    })
}

#[track_caller]
fn assert_fails(output: Output, message: &str) {
    assert!(!output.status.success() && text(&output.stderr).contains(message), "{message}: {output:?}");
}

#[test]
fn a_revision_keeps_its_image_when_the_tag_moves_and_the_registry_fails() {
    machine(&TOOLS);
    let registry = TestRegistry::plain();
    let image = registry.push("team/web:1.4", "one", &["--format=v2s2"]);
    let cluster = start(&registry, 2, &[]);
    let cli = &cluster.cli;
    assert_fails(
        cli.run_with_input(&["apply", "-f", "-"], &web(&format!("{image}1"), "")),
        &format!("did you mean \\\"{image}"),
    );
    cli.apply(&web(&image, ""), &["--dry-run"]);
    assert_eq!(cli.json(&["image", "ls"]), json!([]));
    cli.json(&["cordon", "node-2"]);
    cli.apply(&web(&image, "replicas: 5"), &WAIT);
    let first = inspect_until(cli, &image, |details| details["stored"] == true);
    assert_eq!(first["source"], format!("{}/team/web", registry.host));
    assert_eq!(registry.downloads(&field(&first["manifest"]["layers"][0], "digest")), 2, "one node and the controller");

    registry.push("team/web:1.4", "two", &["--dest-compress-format=zstd"]);
    cli.json(&["image", "pull", &image]);
    let applied = cli.apply(&web(&image, "replicas: 6"), &WAIT);
    assert!(field(&applied[0], "notice").contains("apply --pull"), "{applied}");
    assert_eq!(versions(cli), ["one"; 6]);
    cli.apply(&web(&image, "replicas: 2"), &[&WAIT[..], &["--pull"]].concat());
    assert_eq!(versions(cli), ["two"; 2]);
    let by_digest = format!("{}/team/web@{}", registry.host, field(&first, "digest"));
    assert_eq!(cli.json(&["image", "pull", &by_digest])["digest"], first["digest"]);

    drop(registry);
    assert_fails(cli.run_with_input(&["apply", "-f", "-", "--pull"], &web(&image, "")), "cannot reach registry");
    let unknown = cli.run(&["image", "pull", &format!("{image}1")]);
    assert_eq!(unknown.status.code(), Some(1), "a registry that is down says nothing about the image: {unknown:?}");
    cli.json(&["uncordon", "node-2"]);
    cli.json(&["image", "prune"]);
    cli.apply(&web(&image, "replicas: 2"), &WAIT);
    cli.json(&["drain", "node-1", "--wait"]);
    assert_eq!(versions(cli), ["two"; 2]);
    end(cluster);
}

#[test]
fn a_private_registry_needs_its_authority_and_a_password_that_stays_secret() {
    machine(&TOOLS);
    let registry = TestRegistry::private();
    let (host, image) = (&*registry.host, registry.push("web:1", "one", &[]));
    let mut cluster = ClusterProcesses::with_own_stores(1, &[]);
    let cli = cluster.cli.clone();
    assert_fails(cli.run(&["image", "pull", &image]), "--ca FILE");
    cli.json(&["registry", "set", host, "--ca", &registry.authority().to_string_lossy()]);
    assert_fails(cli.run(&["image", "pull", &image]), &format!("bellows registry login {host}"));
    let login = |password| {
        cli.run_with_input(&["registry", "login", host, "-u", USER, "--password-stdin"], &format!("{password}\r\n"))
    };
    assert_fails(login("wrong"), "denies access");
    assert!(login(PASSWORD).status.success());
    cli.json(&["registry", "logout", host]);
    assert_fails(cli.run(&["image", "pull", &image]), "without a password");

    let (docker, encoded) =
        (tempfile::tempdir().expect("a temporary folder"), BASE64_STANDARD.encode(format!("{USER}:{PASSWORD}")));
    fs::write(docker.path().join("config.json"), json!({"auths": {host: {"auth": encoded}}}).to_string())
        .expect("writable");
    assert!(
        cli.command(&["registry", "login", host])
            .env("DOCKER_CONFIG", docker.path())
            .output()
            .expect("built")
            .status
            .success()
    );
    for process in cluster.all() {
        process.kill();
        process.restart_through(&["env", "BELLOWS_LOG=debug"]);
        process.wait_until_ready();
    }
    cli.apply(&web(&image, ""), &WAIT);
    let layer =
        field(&inspect_until(&cli, &image, |details| details["stored"] == true)["manifest"]["layers"][0], "digest");
    assert_eq!(registry.downloads(&layer), 2, "the node has used the password too");
    for command in [&["registry", "ls"][..], &["events"], &["explain", "web"], &["apps"]] {
        assert!(!text(&cli.run(command).stdout).contains(PASSWORD), "{command:?}");
    }
    let files = Command::new("grep").args(["-rlF", "-e", PASSWORD, "-e", &encoded]).arg(cluster.state()).output();
    assert_eq!(text(&files.expect("grep is installed").stdout), "", "state and logs");
    end(cluster);
}

#[test]
fn short_names_use_mirrors_and_loaded_images_win() {
    machine(&TOOLS);
    let origin = TestRegistry::plain();
    let image = origin.push("library/web:latest", "one", &[]);
    let mirror = TestRegistry::mirror_of(&origin);
    let cluster = start(&mirror, 1, &[]);
    let (cli, dead) = (&cluster.cli, format!("127.0.0.1:{}", free_port()));
    assert_fails(cli.run(&["image", "pull", &image]), "--plain-http");
    cli.json(&["registry", "set", &origin.host, "--plain-http", "--mirror", &dead]);
    cli.json(&["registry", "set", "docker.io", "--blocked", "--mirror", &dead, "--mirror", &mirror.host]);
    cli.apply(&web("web", ""), &WAIT);
    assert_eq!(versions(cli), ["one"]);
    assert_eq!(cli.json(&["image", "inspect", "web:latest"])["source"], "docker.io/library/web");
    cli.json(&["image", "pull", &image]);

    let work = tempfile::tempdir().expect("a temporary folder");
    cli.json(&["image", "load", &images::busybox(work.path()).to_string_lossy(), "--name", "web:latest"]);
    let loaded = cli.json(&["image", "inspect", "web"]);
    assert_eq!(loaded["source"], Value::Null);
    assert_eq!(cli.apply(&web("web", ""), &["--pull", "--wait"])[0]["image_digest"], loaded["digest"]);
    assert_fails(cli.run(&["image", "pull", "web"]), "was loaded from a file");
    end(cluster);
}

#[test]
fn pulls_use_the_proxy_of_the_environment() {
    machine(&TOOLS);
    let (registry, direct) = (TestRegistry::private(), TestRegistry::private());
    registry.push("web:1", "one", &[]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    use_name_servers(folder.path(), 0);
    // Only the proxy leads to the first registry. It would lead a request for the second to a wrong certificate.
    let hidden = format!("hidden.test:{}", free_port());
    let excepted = direct.host.replace("127.0.0.1", LOCAL_NAME);
    let proxy = format!("HTTPS_PROXY=http://{}", tunnel_to(registry.host.parse().expect("an address")));
    let mut cluster = ClusterProcesses::with_own_stores(1, &[]);
    for process in cluster.all() {
        process.kill();
        process.restart_through(&["env", &proxy, "NO_PROXY=other.test, *.corp.test"]);
        process.wait_until_ready();
    }
    for (host, registry) in [(&hidden, &registry), (&excepted, &direct)] {
        cluster.cli.json(&["registry", "set", host, "--ca", &registry.authority().to_string_lossy()]);
        let login = cluster.cli.run_with_input(&["registry", "login", host, "-u", USER, "--password-stdin"], PASSWORD);
        assert!(login.status.success(), "{login:?}");
    }
    cluster.cli.apply(&web(&format!("{hidden}/web:1"), ""), &WAIT);
    assert_eq!(versions(&cluster.cli), ["one"]);
    end(cluster);
}

/// Starts a proxy that connects every CONNECT request to one address.
fn tunnel_to(target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound");
    let tunnel = move |mut client: TcpStream| {
        BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
        let mut server = TcpStream::connect_timeout(&target, TIMEOUT)?;
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        std::io::copy(&mut server, &mut client)
    };
    std::thread::spawn(move || {
        listener.incoming().flatten().take(100).for_each(|client| drop(std::thread::spawn(move || tunnel(client))))
    });
    address
}

#[test]
fn a_sleeping_app_keeps_its_image_on_two_nodes() {
    machine(&TOOLS);
    let registry = TestRegistry::plain();
    let (image, cluster) = (registry.push("web:1", "one", &[]), start(&registry, 3, &[]));
    cluster.cli.apply(&web(&image, "policy: {min: 0, max: 2, concurrency: {target: 5}}"), &WAIT);
    let details = inspect_until(&cluster.cli, &image, |details| {
        details["nodes"].as_array().is_some_and(|nodes| nodes.len() == 2)
    });
    assert!(cluster.cli.rows(&["image", "prune"]).iter().all(|store| store["images"] == 0));
    let [first, second] = [0, 1].map(|at| details["nodes"][at].as_str().expect("a name"));
    let explained = cluster.cli.json(&["explain", "web"]).to_string();
    assert!(explained.contains(&format!("kept on {first} and {second}")), "{explained}");
    drop(registry);
    assert_eq!(support::http::body(cluster.ingresses[0], "/version"), "one");
    end(cluster);
}

#[test]
fn unused_images_go_and_damage_is_found() {
    machine(&TOOLS);
    let registry = TestRegistry::plain();
    let (image, mut cluster) = (registry.push("web:1", "one", &[]), start(&registry, 1, &["--image-max-age", "1s"]));
    let (cli, state) = (cluster.cli.clone(), cluster.state().to_owned());
    let entries = |folder: &str| {
        fs::read_dir(state.join(folder)).expect("a folder").flatten().map(|entry| entry.path()).collect::<Vec<_>>()
    };
    let until_empty =
        |folder| eventually(|| entries(folder).first().map_or(Ok(()), |left| Err(format!("{left:?} is left"))));
    cli.json(&["image", "pull", &image]);
    cli.apply(&web(&image, ""), &WAIT);
    cluster.agents[0].kill();
    cluster.agents[0].restart();
    cluster.agents[0].wait_until_ready();
    until_empty("node-1/images/downloads");
    eventually(|| {
        cli.run(&["image", "prune"]).status.success().then_some(()).ok_or("the node is not connected".to_owned())
    });
    cli.json(&["image", "verify"]);
    assert_eq!(versions(&cli), ["one"]);

    fs::write(entries("node-1/images/trees")[0].join("rootfs/version"), "ond").expect("writable");
    assert_fails(cli.run(&["image", "verify"]), "/version has changed");
    cli.json(&["scale", "web", "0", "--wait"]);
    until_empty("node-1/images/trees");
    cli.json(&["scale", "web", "1", "--wait"]);
    assert_eq!(versions(&cli), ["one"]);

    let blobs = entries("images/blobs/sha256");
    blobs.iter().for_each(|blob| fs::write(blob, "damaged").expect("writable"));
    assert_fails(cli.run(&["image", "verify"]), "was damaged");
    eventually(|| blobs.iter().all(|blob| blob.exists()).then_some(()).ok_or("blobs are missing".to_owned()));
    cli.json(&["image", "verify"]);
    cli.json(&["rm", "web", "--wait"]);
    cli.json(&["image", "prune"]);
    assert_eq!(
        (cli.json(&["image", "ls"]), entries("images/blobs/sha256"), entries("node-1/images/trees")),
        (json!([]), vec![], vec![])
    );
    cluster.end();
}

#[test]
fn a_dry_run_counts_a_pull_towards_the_disk_quota() {
    machine(&TOOLS);
    let registry = TestRegistry::plain();
    let image = registry.push("team/web:1", "one", &[]);
    let cluster = start(&registry, 1, &[]);
    let [ann, _] = super::api::two_teams(&cluster);
    cluster.cli.json(&["quota", "set", "shop", "--disk=64Ki"]);
    let file = format!("{{name: web, image: '{image}'}}");
    for command in [&["apply", "-f", "-", "--dry-run"][..], &["apply", "-f", "-"]] {
        assert_fails(ann.run_with_input(command, &file), "with this image, tenant shop would have");
    }
    cluster.end();
}
