//! Certificates of routes: by ACME from a local authority, and from secrets.

mod pebble;

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pebble::Pebble;

use crate::support::cli::{Cli, text};
use crate::support::cluster_processes::{ClusterProcesses, free_port};
use crate::support::http::curl;
use crate::support::machine;
use crate::{TIMEOUT, app, eventually, field, load_busybox};

const PAGE: &str = "busybox serves\n";
const TLS_PORT: u16 = 8443;
const DAY: u64 = 86_400;

fn path(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

fn site(name: &str, routes: &str) -> String {
    let rest = format!("policy: {{min: 0, max: 1, concurrency: {{target: 2}}}}\nports: [8080]\nroutes: [{routes}]");
    app(name, "[/bin/httpd, -f, -p, \"8080\", -h, /www]", &rest)
}

fn start(agents: u8) -> ClusterProcesses {
    machine(&["busybox", "curl", "pebble", "pebble-challtestsrv"]);
    let cluster = ClusterProcesses::start(agents);
    load_busybox(&cluster.cli);
    cluster
}

fn request(scheme: &str, host: &str, node: SocketAddr, path: &str, more: &[&str]) -> String {
    let (resolve, url) =
        (format!("{host}:{}:{}", node.port(), node.ip()), format!("{scheme}://{host}:{}{path}", node.port()));
    curl(&[&["--resolve", &resolve, &url], more].concat())
}

fn tls_address(node: SocketAddr) -> SocketAddr {
    SocketAddr::new(node.ip(), TLS_PORT)
}

/// Waits until a client that trusts only `root` gets the app's page.
fn expect_page(host: &str, address: SocketAddr, root: &Path) {
    eventually(|| match request("https", host, address, "/", &["--cacert", path(root)]) {
        page if page == PAGE => Ok(()),
        other => Err(format!("{host} at {address}: {other}")),
    });
}

fn expect_explanation(cli: &Cli, app: &str, expected: &str) {
    eventually(|| {
        Some(cli.json(&["explain", app]).to_string()).filter(|all| !all.contains(expected)).map_or(Ok(()), Err)
    });
}

/// Returns the file of a self-signed certificate, and the value for its secret.
fn own_certificate(folder: &Path, file: &str, names: &[&str]) -> (PathBuf, String) {
    let made = rcgen::generate_simple_self_signed(names.iter().map(ToString::to_string).collect::<Vec<_>>());
    let made = made.expect("valid names");
    std::fs::write(folder.join(file), made.cert.pem()).expect("writable");
    (folder.join(file), made.cert.pem() + &made.signing_key.serialize_pem())
}

/// Returns the error message, which is empty after a success.
fn run_with(cli: &Cli, arguments: &[&str], input: &str) -> String {
    let output = cli.run_with_input(arguments, input);
    if output.status.success() { String::new() } else { text(&output.stderr) }
}

#[test]
fn one_order_gives_every_node_the_certificate_without_waking_the_app() {
    let mut cluster = start(2);
    let (cli, nodes) = (cluster.cli.clone(), cluster.ingresses.clone());
    let pebble = Pebble::start(cluster.state(), nodes[1], 90 * DAY);
    pebble.choose(&cli);
    cli.apply(&site("web", "{host: shop.test, tls: auto}"), &[]);
    cli.apply(&site("api", "{host: shop.test, path: /api, tls: auto}"), &[]);
    expect_explanation(&cli, "web", "the last certificate request failed: the request to the authority failed");
    assert_eq!(cli.rows(&["apps"])[0]["reason"]["code"], "certificate_failed");

    pebble.trust(&cli);
    expect_explanation(&cli, "api", "shop.test has a certificate from https://127.0.0.1");
    let unknown = request("http", "shop.test", nodes[0], "/.well-known/acme-challenge/abc", &["-i"]);
    assert!(unknown.starts_with("HTTP/1.1 404"), "{unknown}");
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let redirect =
            request("http", "shop.test", nodes[0], "/a?b=c", &[version, "-w", "%{http_code} %{redirect_url}"]);
        assert!(redirect.ends_with("308 https://shop.test:8443/a?b=c"), "{redirect}");
    }
    assert_eq!((cli.replicas("web").len(), cli.replicas("api").len(), pebble.orders()), (0, 0, 1));
    nodes.iter().for_each(|node| expect_page("shop.test", tls_address(*node), &pebble.root));
    let metrics = curl(&[&format!("{}/metrics", field(&cluster.controller.ready, "dashboard"))]);
    assert!(metrics.contains(r#"expiry_timestamp_seconds{certificate="acme",host="shop.test"}"#), "{metrics}");

    // A new leader opens the resealed account and certificate, and orders only what is missing.
    cli.json(&["member", "rotate-key"]);
    cluster.controller.kill();
    cluster.controller.restart();
    cluster.controller.wait_until_ready();
    let own_port = SocketAddr::new(nodes[0].ip(), free_port());
    cli.apply(&site("blog", &format!("{{host: blog.test, listen: {}, tls: auto}}", own_port.port())), &[]);
    expect_page("blog.test", own_port, &pebble.root);
    expect_page("shop.test", tls_address(nodes[1]), &pebble.root);
    assert_eq!(pebble.orders(), 2);
    drop(pebble);
    cluster.clean_up();
}

#[test]
fn a_busy_authority_is_asked_again_and_its_certificate_is_kept() {
    bellows_testkit::needs::programs(&["python3"]);
    let cluster = start(1);
    let (cli, node) = (&cluster.cli, cluster.ingresses[0]);
    let mut pebble = Pebble::start(cluster.state(), node, 90 * DAY);
    let proxy = pebble.make_busy();
    pebble.choose(cli);
    pebble.trust(cli);
    cli.apply(&site("web", "{host: shop.test, tls: auto}"), &[]);
    expect_page("shop.test", tls_address(node), &pebble.root);
    let events = format!("{:?}", cli.json_lines(&["events", "--kind", "certificate"]));
    assert!(pebble.orders() == 1 && !events.contains("failed"), "{events}");
    drop((proxy, pebble));
    cluster.clean_up();
}

#[test]
fn a_failed_validation_is_explained_and_a_short_certificate_is_renewed() {
    let cluster = start(1);
    let (cli, node) = (&cluster.cli, cluster.ingresses[0]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let astray = Pebble::start(folder.path(), SocketAddr::new(node.ip(), free_port()), DAY);
    astray.choose(cli);
    astray.trust(cli);
    cli.apply(&site("web", "{host: shop.test, tls: auto}"), &[]);
    expect_explanation(cli, "web", r#"the last certificate request failed: the authority reports \"connection\""#);
    assert!(text(&cli.run(&["doctor"]).stdout).contains("port 80 of the host name"));

    let pebble = Pebble::start(cluster.state(), node, 18);
    pebble.choose(cli);
    pebble.trust(cli);
    eventually(|| {
        let events = cli.json_lines(&["events", "--kind", "certificate"]);
        let issued = events.iter().filter(|event| event.to_string().contains("was issued")).count();
        if issued >= 3 { Ok(()) } else { Err(format!("{events:?}")) }
    });
    // The first one has expired by now.
    expect_page("shop.test", tls_address(node), &pebble.root);
    assert_eq!(astray.orders(), 1);
    drop(pebble);
    cluster.clean_up();
}

#[test]
fn a_secret_is_served_replaced_and_kept_without_a_controller() {
    let mut cluster = start(2);
    let (cli, nodes, port) = (cluster.cli.clone(), cluster.ingresses.clone(), free_port());
    let (first, first_secret) = own_certificate(cluster.state(), "first", &["shop.test", "other.test"]);
    let (second, second_secret) = own_certificate(cluster.state(), "second", &["shop.test", "other.test"]);
    let web =
        site("web", &format!("{{host: shop.test, tls: {{secret: own}}}}, {{listen: {port}, tls: {{secret: own}}}}"));
    let (apply, set) = (["apply", "-f", "-"], ["secret", "set", "own"]);
    assert!(run_with(&cli, &apply, &web).contains("there is no secret default/own"));
    assert_eq!(run_with(&cli, &set, "hunter2"), "");
    assert!(run_with(&cli, &apply, &web).contains("has no certificate in PEM"));
    assert_eq!(run_with(&cli, &set, &first_secret), "");
    assert!(TcpStream::connect_timeout(&tls_address(nodes[0]), TIMEOUT).is_err(), "no route needs the port yet");
    let squatter = TcpListener::bind(tls_address(nodes[1])).expect("it is free");
    cli.apply(&web, &[]);
    cli.apply(&site("other", "{host: other.test}"), &["--tenant", "other"]);
    expect_page("shop.test", tls_address(nodes[0]), &first);
    expect_page("other.test", SocketAddr::new(nodes[1].ip(), port), &first);
    drop(squatter);
    expect_page("shop.test", tls_address(nodes[1]), &first);
    let foreign = request("https", "other.test", tls_address(nodes[0]), "/", &["--insecure"]);
    assert!(foreign.starts_with("curl: (35)"), "the certificate serves only its route: {foreign}");
    let foreign_port = SocketAddr::new(nodes[0].ip(), free_port());
    let routes = format!("{{host: other.test}}, {{path: /}}, {{listen: {}, tls: true}}", foreign_port.port());
    cli.apply(&site("other", &routes), &["--tenant", "other"]);
    eventually(|| TcpStream::connect_timeout(&foreign_port, TIMEOUT).map(drop).map_err(|error| error.to_string()));
    let foreign = request("https", "shop.test", foreign_port, "/", &["--insecure"]);
    assert!(foreign.starts_with("curl: (35)"), "the certificate serves only the ports of its routes: {foreign}");
    cli.apply(&site("other", "{host: other.test}"), &["--tenant", "other"]);
    let on_tls_port = site("other", &format!("{{listen: {TLS_PORT}, tls: true}}"));
    assert!(run_with(&cli, &apply, &on_tls_port).contains("app web of tenant default needs it"));
    let intruder = site("intruder", "{host: other.test, path: /x, tls: {secret: own}}");
    assert!(run_with(&cli, &apply, &intruder).contains("app other of tenant other also has a route"));

    assert!(run_with(&cli, &set, "hunter2").contains("app web serves secret own"));
    assert_eq!(run_with(&cli, &set, &second_secret), "");
    nodes.iter().for_each(|node| expect_page("shop.test", tls_address(*node), &second));

    let stored = cluster.state().join("node-1/certificates");
    let has_key = || text(&std::fs::read(&stored).unwrap_or_default()).contains(&second_secret);
    eventually(|| has_key().then_some(()).ok_or("it is not stored".to_owned()));
    assert_eq!(std::fs::metadata(&stored).expect("it exists").mode() & 0o777, 0o600);
    cluster.controller.kill();
    assert!(cluster.agents[0].end().success());
    let expect_certificate = || {
        eventually(|| {
            let options = ["--cacert", path(&second), "-H", "Host: none.test"];
            let answer = request("https", "shop.test", tls_address(nodes[0]), "/", &options);
            if answer.contains("no app has a route") { Ok(()) } else { Err(answer) }
        });
    };
    // A new ingress has what was stored.
    cli.json(&["agent", "--stop-ingress", "--state", path(&cluster.state().join("node-1"))]);
    cluster.agents[0].start_again();
    expect_certificate();
    // Other settings make the agent start another one, which has what its predecessor had.
    assert!(cluster.agents[0].end().success());
    std::fs::remove_file(&stored).expect("it exists");
    let moved = SocketAddr::new(nodes[0].ip(), free_port());
    let (log, port_flag) = (cluster.state().join("log-moved"), moved.port().to_string());
    cluster.agents[0] = cluster.agents[0].like("node-1", &log, &[("--ingress-port", &port_flag)]);
    eventually(|| {
        Some(curl(&[&format!("http://{moved}/")])).filter(|text| !text.contains("no app has")).map_or(Ok(()), Err)
    });
    expect_certificate();

    cluster.controller.restart();
    cluster.controller.wait_until_ready();
    eventually(|| has_key().then_some(()).ok_or("it is not stored again".to_owned()));
    cli.json(&["rm", "web"]);
    eventually(|| (!has_key()).then_some(()).ok_or("the key is still stored".to_owned()));
    cluster.clean_up();
}

#[test]
fn acme_settings_are_checked_listed_and_reset() {
    machine(&[]);
    let cluster = ClusterProcesses::start(0);
    let cli = &cluster.cli;
    cli.fails(&["settings", "add", "--acme-directory", "http://127.0.0.1/dir"], "is no HTTPS URL");
    cli.fails(&["settings", "add", "--acme-email", "ops"], "is no e-mail address");
    let (root, with_key) = own_certificate(cluster.state(), "root", &["ca.test"]);
    let bad = cluster.state().join("bad");
    for content in ["text", &with_key] {
        std::fs::write(&bad, content).expect("writable");
        cli.fails(&["settings", "add", "--acme-ca", path(&bad)], "must hold certificates in PEM");
    }
    cli.json(&["settings", "add", "--acme-directory", "https://127.0.0.1/dir", "--acme-ca", path(&root)]);
    cli.json(&["settings", "add", "--acme-email", "ops@example.org"]);
    let names: Vec<_> =
        cli.rows(&["settings", "rm", "--acme-directory"]).iter().map(|row| field(row, "name")).collect();
    assert_eq!(names, ["1 certificate", "ops@example.org"]);
    cluster.end();
}
