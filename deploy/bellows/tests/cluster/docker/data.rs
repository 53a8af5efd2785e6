//! Brings data into volumes, and keeps it when a project is removed.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixListener;

use crate::builds::BuildProject;
use crate::support::cli::text;
use crate::support::machine;
use crate::with_busybox;

const COMPOSE: &str = "
services:
  db: {image: busybox, entrypoint: sleep 1000, init: true, user: '70', volumes: ['data:/data', 'old:/old']}
volumes:
  data: {x-bellows: {size: 32Mi}}
  old: {external: true, name: shop_old, x-bellows: {size: 16Mi}}
";

#[test]
fn a_volume_is_filled_before_the_first_start_and_outlasts_its_project() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let work = tempfile::tempdir().expect("a temporary folder");
    let store = work.path().join("store");
    fs::create_dir_all(store.join("sub")).expect("writable");
    fs::write(store.join("sub/.wh.file"), "rows").expect("writable");
    symlink("/etc", store.join("link")).expect("writable");
    let _socket = UnixListener::bind(store.join("socket")).expect("writable");
    for (name, owner, mode) in [("", 70, 0o700), ("sub", 70, 0o2750), ("sub/.wh.file", 71, 0o4644)] {
        lchown(store.join(name), Some(owner), Some(50)).expect("the test runs as root");
        fs::set_permissions(store.join(name), fs::Permissions::from_mode(mode)).expect("writable");
    }
    let source = store.to_string_lossy();
    cli.json(&["volume", "fill", "shop-data", &source, "--size", "16Mi"]);
    cli.fails(&["volume", "fill", "shop-data", &source], "--replace");
    fs::write(store.join("large"), vec![1; 20 << 20]).expect("writable");
    cli.fails(&["volume", "fill", "shop-data", &source, "--replace", "--size", "16Mi"], "do not fit into 16");

    cli.apply(COMPOSE, &["-p", "shop", "--wait"]);
    let script = "cd /data; busybox stat -c '%n %u:%g %a' . * sub/.wh.file; busybox cat sub/.wh.file";
    let listing = ". 70:50 700\nlink 0:0 777\nsub 70:50 2750\nsub/.wh.file 71:50 4644\nrows";
    assert_eq!(text(&cli.exec("shop-db", &["sh", "-c", script]).stdout), listing);
    cli.json(&["volume", "fill", "shop-old", "shop-db:/data", "--replace"]);
    cli.json(&["project", "rm", "shop"]);
    cli.apply(COMPOSE, &["-p", "shop", "--wait"]);
    for script in [script, &script.replace("/data", "/old")] {
        assert_eq!(text(&cli.exec("shop-db", &["sh", "-c", script]).stdout), listing);
    }

    cli.json(&["cp", &format!("{source}/sub/."), "shop-db:/data"]);
    assert_eq!(text(&cli.exec("shop-db", &["busybox", "cat", "/data/.wh.file"]).stdout), "rows");

    let removed = cli.json(&["project", "rm", "shop", "--volumes"]);
    assert_eq!([&removed["volumes"][0], &removed["kept_volumes"][0]], ["shop-data", "shop-old"]);
    assert_eq!(cli.rows(&["volume", "ls"]).len(), 1);
    cli.fails(&["project", "stop", "shop"], "has no project");
    cli.apply(&crate::sleeper("last", 1), &["--wait"]);
    cluster.end();
}

#[test]
fn files_in_a_folder_without_a_volume_are_saved_before_anything_replaces_the_replica() {
    machine(&["busybox", "buildah", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    project.write("web/Dockerfile", "FROM scratch\nCOPY busybox /bin/\nVOLUME /data /empty\n");
    let run = |line: &str| project.command(line).output().expect("it was built");
    assert!(run("image build -t store web").status.success());
    let compose = |level: &str| {
        let service = format!(
            "{{image: store, command: busybox sleep 999, init: true, secrets: [key], environment: {{A: {level}}}}}"
        );
        let size = "{x-bellows: {size: 16Mi}}";
        let rest = format!("secrets: {{key: {{file: key}}}}, volumes: {{db--data: {size}, db--empty: {size}}}");
        project.write("compose.yaml", &format!("{{name: shop, services: {{db: {service}}}, {rest}}}"));
    };
    compose("a");
    project.write("key", "one");
    assert!(run("secret set shop-key --file key").status.success());
    // The service runs without a volume for its `VOLUME`.
    let imported: serde_json::Value = serde_json::from_slice(&run("import").stdout).expect("JSON");
    let lines = imported["app_file"].as_str().expect("text").lines();
    let old: Vec<_> =
        lines.filter(|line| !line.starts_with("like_docker") && !line.starts_with("image_volumes")).collect();
    cli.apply(&old.join("\n"), &["--wait"]);
    cli.exec("shop-db", &["busybox", "sh", "-c", "busybox mkdir -p /data; echo rows >/data/file"]);

    assert!(text(&run("apply -f .").stderr).contains("volume fill shop--db--data shop-db:/data"));
    let is_refused = |line| assert!(text(&run(line).stderr).contains("would delete"), "{line}");
    is_refused("project stop");
    project.write("key", "two");
    is_refused("apply -f .");
    compose("b");
    is_refused("apply -f .");

    cli.json(&["volume", "fill", "shop--db--data", "shop-db:/data", "--size", "16Mi"]);
    let applied = run("apply -f . --wait");
    assert!(applied.status.success(), "{applied:?}");
    assert_eq!(text(&cli.exec("shop-db", &["busybox", "cat", "/data/file", "/run/secrets/key"]).stdout), "rows\ntwo");
    project.cluster.end();
}
