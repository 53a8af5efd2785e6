//! A Compose project on a real cluster.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use super::support::cli::text;
use super::support::{http, images, machine};
use super::with_busybox;

/// The web server listens late, and only the configuration of nginx names its port.
const COMPOSE: &str = r#"
services:
  proxy:
    image: nginx
    entrypoint: [/usr/sbin/nginx]
    ports: ["127.0.0.1:18080:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [web]
  web:
    image: busybox
    entrypoint: sh -c 'sleep 1; exec httpd -f -p 8000 -h /site'
    init: true
    environment: [RELEASE]
    volumes: ["site:/site:ro"]
    depends_on: {fill: {condition: service_completed_successfully}}
    x-bellows: {policy: {max: 3}, min_ready: 1s}
  fill:
    image: busybox
    entrypoint: sh -c 'echo $COMPOSE_PROJECT_NAME > /site/index.html'
    volumes: ["site:/site"]
  db:
    image: busybox
    entrypoint: httpd -f -p 5432 -u 70:70 -h /run/secrets
    secrets: [password]
    healthcheck: {test: "busybox wget -qO- http://db:5432/password"}
    stop_grace_period: 0s
  debug: {image: busybox, entrypoint: sleep 1000, init: true, profiles: [debug]}
volumes:
  site: {x-bellows: {size: 16Mi}}
secrets:
  password: {environment: PASSWORD}
"#;
const NGINX: &str = "daemon off; pid /tmp/pid; error_log stderr; user root; events {}
    http { access_log off; client_body_temp_path /tmp/b; proxy_temp_path /tmp/p; fastcgi_temp_path /tmp/f;
    uwsgi_temp_path /tmp/u; scgi_temp_path /tmp/s; server { listen 80; location / { proxy_pass http://web:8000; } } }";

fn write(folder: &Path, name: &str, content: &str) {
    fs::write(folder.join(name), content).expect("a writable folder");
}

#[test]
fn a_project_runs_and_is_released_under_load() {
    machine(&["busybox", "nginx", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let work = tempfile::tempdir().expect("a temporary folder");
    let folder = work.path();
    cli.json(&["image", "load", &images::nginx(folder).to_string_lossy(), "--name", "nginx"]);
    write(folder, "compose.yaml", COMPOSE);
    write(folder, "nginx.conf", NGINX);
    write(folder, ".env", "RELEASE=1\nPASSWORD=hunter1");
    let apply =
        |flags: &[&str]| cli.rows(&[&["apply", "-p", "shop", "-f", &*folder.to_string_lossy()], flags].concat());
    let password = || text(&cli.exec("shop-debug", &["busybox", "wget", "-qO-", "http://db:5432/password"]).stdout);

    let planned = format!("{:?}", apply(&["--dry-run"]));
    assert!(planned.contains("shop-password") && !planned.contains("hunter1"), "{planned}");
    assert!(cli.rows(&["secret", "ls"]).is_empty());

    apply(&["--wait", "--profile", "debug"]);
    assert_eq!(password(), "hunter1");
    let secrets = cli.rows(&["secret", "ls"]);
    let again = apply(&["--prune"]);
    assert!(again.iter().all(|app| app["changed"] == false), "{again:?}");
    write(folder, ".env", "RELEASE=2\nPASSWORD=hunter2");
    write(folder, "refused.yaml", "services: {db: {x-bellows: {secrets: [absent]}}}");
    let files = [folder, &folder.join("refused.yaml")].map(|path| path.display().to_string());
    cli.fails(&["apply", "-p", "shop", "-f", &files[0], "-f", &files[1]], "absent");
    assert_eq!(cli.rows(&["secret", "ls"]), secrets);

    std::thread::scope(|scope| {
        let release = scope.spawn(|| apply(&["--wait"]));
        while !release.is_finished() {
            assert_eq!(http::body(SocketAddr::from(([127, 0, 0, 1], 18080)), "/"), "shop\n");
        }
    });
    assert_eq!(password(), "hunter2");
    cluster.end();
}
