//! Brings data into volumes, and keeps a project's data through stops, rollouts and its removal.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixListener;
use std::process::Command;

use crate::builds::BuildProject;
use crate::support::cli::{field, text};
use crate::support::cluster_processes::{ClusterProcess, ClusterProcesses};
use crate::support::replica_processes::kill_process;
use crate::support::{images, machine};
use crate::together::{shell, until_prints};
use crate::{eventually, with_busybox};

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

    // An app that is called as the project gets this name for its `VOLUME`.
    cli.json(&["volume", "fill", "shop--var-data", &format!("{source}/sub"), "--size", "16Mi"]);
    let removed = cli.json(&["project", "rm", "shop", "--volumes"]);
    assert_eq!(removed["volumes"], serde_json::json!(["shop-data"]));
    assert_eq!(removed["kept_volumes"], serde_json::json!(["shop--var-data", "shop-old"]));
    assert_eq!(cli.rows(&["volume", "ls"]).len(), 2);
    cli.fails(&["project", "stop", "shop"], "has no project");
    cli.apply(&crate::sleeper("last", 1), &["--wait"]);
    cluster.end();
}

#[test]
fn a_service_keeps_its_files_until_its_container_would_be_created_again() {
    machine(&["busybox", "mkfs.ext4"]);
    let mut cluster = ClusterProcesses::start(2);
    let cli = cluster.cli.clone();
    cli.json(&["image", "load", &images::busybox(cluster.state()).to_string_lossy(), "--name", "busybox"]);
    let compose = |seconds: u32, text: &str| {
        let service = format!("image: busybox, init: true, restart: always, command: sleep {seconds}, configs: [conf]");
        format!("{{name: shop, services: {{web: {{{service}}}}}, configs: {{conf: {{content: {text}}}}}}}")
    };
    cli.apply(&compose(999, "one"), &["--wait"]);
    let change =
        "echo set >/settings; busybox chown 7:8 /settings; busybox rm /www/index.html /etc/hosts; mkdir /etc/hosts";
    assert_eq!(shell(&cli, "shop-web", change), "");
    let check =
        "cat /settings; busybox stat -c %u:%g /settings; busybox ls /www; busybox grep -c $(hostname) /etc/hosts";
    let is_kept = || until_prints(&cli, "shop-web", check, "set\n7:8\n1\n");

    cli.json(&["project", "stop", "shop"]);
    cli.json(&["wait", "shop-web"]);
    cli.json(&["project", "start", "shop"]);
    is_kept();
    cli.json(&["restart", "shop-web", "--wait"]);
    is_kept();
    cli.json(&["restart", &field(&cli.replicas("shop-web")[0], "id"), "--wait"]);
    is_kept();

    cli.apply(&compose(999, "two"), &["--wait"]);
    until_prints(&cli, "shop-web", "cat /conf", "two");
    is_kept();

    // The process and its agent are down at the same time. No stand-in may start if the other agent is back first.
    let home = field(&cli.replicas("shop-web")[0], "node");
    let other = &cli.rows(&["nodes"]).iter().map(|row| field(row, "node")).find(|node| *node != home).expect("two run");
    cli.json(&["cordon", other]);
    let programs = cluster.replica_processes().programs;
    cluster.agents.iter_mut().for_each(ClusterProcess::kill);
    programs.iter().for_each(|program| kill_process(program.process));
    cluster.agents.iter_mut().for_each(ClusterProcess::start_again);
    is_kept();

    // The servers boot again, so the next replica is a new one.
    let boot = cluster.state().join("boot_id");
    fs::write(&boot, "00000000-0000-4000-8000-000000000002\n").expect("writable");
    let script = format!("mount --bind {} /proc/sys/kernel/random/boot_id && exec \"$0\" \"$@\"", boot.display());
    let programs = cluster.replica_processes().programs;
    cluster.agents.iter_mut().for_each(ClusterProcess::kill);
    programs.iter().for_each(|program| kill_process(program.process));
    cluster.agents.iter_mut().for_each(|agent| agent.restart_through(&["unshare", "--mount", "sh", "-c", &script]));
    is_kept();

    let layers = || Command::new("find").arg(cluster.state()).args(["-path", "*/layers/*.*-*"]).output();
    let until_layers = |count: usize| {
        eventually(|| {
            let found = text(&layers().expect("find runs").stdout);
            (found.lines().count() == count).then_some(()).ok_or(found)
        });
    };
    until_layers(1);
    cli.json(&["uncordon", other]);

    // The files follow the service to the other node, and back.
    for _ in 0..2 {
        let node = field(&cli.replicas("shop-web")[0], "node");
        cli.json(&["drain", &node, "--wait"]);
        is_kept();
        until_layers(1);
        cli.json(&["uncordon", &node]);
    }

    // So do those of a stopped service.
    let node = field(&cli.replicas("shop-web")[0], "node");
    cli.json(&["project", "stop", "shop"]);
    assert_eq!(cli.json(&["node", "rm", &node, "--dry-run"])["stranded_services"][0], "default/shop-web");
    cli.json(&["drain", &node, "--wait"]);
    assert_eq!(cli.json(&["node", "rm", &node, "--dry-run"])["stranded_services"], serde_json::json!([]));
    cli.json(&["project", "start", "shop"]);
    is_kept();
    cli.json(&["uncordon", &node]);

    // Further replicas have files of their own, which are kept as orphans.
    cli.json(&["scale", "shop-web", "2", "--wait"]);
    cli.json(&["restart", "shop-web", "--wait"]);
    cli.json(&["scale", "shop-web", "1", "--wait"]);
    is_kept();
    let orphan =
        || eventually(|| cli.rows(&["orphan", "ls"]).first().map(|row| field(row, "orphan")).ok_or("none".to_owned()));
    cli.json(&["orphan", "adopt", &orphan()]);
    until_prints(&cli, "shop-web", "busybox test -e /settings || echo other", "other");
    cli.json(&["orphan", "rm", &orphan()]);
    assert_eq!(shell(&cli, "shop-web", "echo set >/settings"), "");

    cli.apply(&compose(998, "two"), &["--wait"]);
    until_prints(&cli, "shop-web", "cat /www/index.html; busybox test -e /settings || echo new", "busybox serves\nnew");
    until_layers(1);
    cli.json(&["project", "rm", "shop"]);
    until_layers(0);
    cluster.end();
}

#[test]
fn a_writable_folder_gets_only_the_changes_of_its_source() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "image: busybox, init: true, command: sleep 999, user: '7'";
    let services =
        format!("web: {{{service}, volumes: [./conf:/conf]}}, reader: {{{service}, volumes: ['./conf:/conf:ro']}}");
    let volumes = "dir-conf: {x-bellows: {size: 16Mi}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{{services}}}, volumes: {{{volumes}}}}}"));
    for name in ["same", "edited", "deleted", "both", "dropped", "dropped-edited", "sub/changed", "link/file"] {
        project.write(&format!("conf/{name}"), "source\n");
    }
    let apply = || {
        let applied = project.command("apply -f . --wait").output().expect("it was built");
        assert!(applied.status.success(), "{applied:?}");
    };
    apply();
    let outside = project.path("outside");
    fs::create_dir(&outside).expect("writable");
    let script = format!(
        "cd /conf; for name in created sub/created edited both dropped-edited; do echo service >$name; done; \
         busybox rm -r deleted link; busybox ln -s {} link",
        outside.display()
    );
    assert_eq!(shell(cli, "shop-web", &script), "");

    for name in ["both", "sub/changed", "added", "link/file"] {
        project.write(&format!("conf/{name}"), "new\n");
    }
    fs::set_permissions(project.path("conf/edited"), fs::Permissions::from_mode(0o755)).expect("ours");
    ["dropped", "dropped-edited"]
        .iter()
        .for_each(|name| fs::remove_file(project.path("conf").join(name)).expect("ours"));
    apply();
    let expected = ".both.replaced-RANDOM:service added:new both:new created:service dropped-edited:service edited:service \
        link/file:new same:source sub/changed:new sub/created:service";
    let list =
        "cd /conf; echo $(busybox grep -r . .both* * | busybox sed -E 's/-[0-9a-f]{16}:/-RANDOM:/' | busybox sort)";
    assert_eq!([shell(cli, "shop-web", list).trim(), shell(cli, "shop-reader", list).trim()], [expected; 2]);
    assert_eq!(outside.read_dir().expect("readable").count(), 0, "the service's link was followed");

    // A renamed folder is refused until its volume has the service's files.
    fs::rename(project.path("conf"), project.path("etc")).expect("ours");
    let file = fs::read_to_string(project.path("compose.yaml")).expect("readable");
    project.write("compose.yaml", &file.replace("./conf", "./etc").replace("dir-conf", "dir-etc"));
    let refusal = text(&project.command("apply -f .").output().expect("it was built").stderr);
    let steps: Vec<_> = refusal.split('`').filter_map(|part| part.strip_prefix("bellows ")).take(2).collect();
    assert_eq!(steps.len(), 2, "{refusal}");
    for step in steps {
        let output = project.command(step).output().expect("it was built");
        assert!(output.status.success(), "{step}: {output:?}");
    }
    apply();
    assert_eq!(shell(cli, "shop-web", list).trim(), expected);
    project.cluster.end();
}

#[test]
fn a_mounted_build_context_travels_in_the_image() {
    machine(&["busybox", "buildah", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    project.write("web/Dockerfile", "FROM scratch\nCOPY . /app\nCOPY busybox /bin/sh\nCOPY busybox /bin/\n");
    let service = "{build: web, init: true, command: busybox sleep 999, volumes: [./web:/app]}";
    let volumes = "dir-web: {x-bellows: {size: 32Mi}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {{{volumes}}}}}"));
    for (code, expected) in [("one", "one-"), ("two", "two--")] {
        project.write("web/code", code);
        let applied = project.command("apply -f . --build --wait").output().expect("it was built");
        assert!(applied.status.success(), "{applied:?}");
        assert_eq!(shell(cli, "shop-web", "echo -n - >>/app/upload; busybox cat /app/code /app/upload"), expected);
    }
    project.cluster.end();
}

#[test]
fn writable_folders_belong_to_the_user_that_the_service_becomes_and_a_large_one_changes_no_other_file() {
    machine(&["busybox", "buildah", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    project.write(
        "web/Dockerfile",
        "FROM scratch\nCOPY busybox /bin/sh\nCOPY busybox /bin/\nCOPY --chown=33:33 busybox /www/\nVOLUME /www\n",
    );
    project.must("image build -t localhost/base web");
    let mounts = "[./themes:/www/themes, ./conf:/conf, ./cache:/cache, ./uploads:/www/uploads, ./out:/out]";
    let service = format!("{{image: localhost/base, init: true, command: busybox sleep 999, volumes: {mounts}}}");
    let volumes = ["dir-themes", "dir-conf", "dir-cache", "dir-uploads", "dir-out", "web--www"]
        .map(|name| format!("{name}: {{x-bellows: {{size: 16Mi}}}}"))
        .join(", ");
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {{{volumes}}}}}"));
    ["themes/a", "conf/a", "cache/sub/a"].iter().for_each(|name| project.write(name, "a"));
    fs::create_dir(project.path("out")).expect("writable");
    for (folder, owner) in [("cache/sub", 82), ("out", 83)] {
        lchown(project.path(folder), Some(owner), Some(owner)).expect("the test runs as root");
    }

    // The folder is small at first, and then is packed.
    for (size, expected) in [(1, "-"), (300 << 10, "--"), (301 << 10, "---")] {
        project.write("themes/a", &"a".repeat(size));
        project.must("apply -f . --wait");
        let script = "echo -n - >>/notes; busybox stat -c %u /www/themes /conf /cache /www/uploads /out; \
                      busybox stat -c %s /www/themes/a; busybox cat /notes";
        assert_eq!(shell(cli, "shop-web", script), format!("33\n0\n82\n33\n83\n{size}\n{expected}"));
    }

    // The advice for a data folder that has got a local file keeps what the service has written there.
    assert_eq!(shell(cli, "shop-web", "echo -n live >/www/uploads/photo"), "");
    project.write("uploads/local", "local");
    let refusal = text(&project.command("apply -f .").output().expect("it was built").stderr);
    assert!(refusal.contains("mount a named volume dir-uploads"), "{refusal}");
    let file = fs::read_to_string(project.path("compose.yaml")).expect("readable");
    project.write("compose.yaml", &file.replace("./uploads", "dir-uploads"));
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "busybox cat /www/uploads/*"), "live");
    project.cluster.end();
}

#[test]
fn a_folder_that_crosses_the_size_of_a_copy_changes_only_its_own_files() {
    machine(&["busybox", "buildah", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let build_base = |version: &str| {
        project.write("web/version", version);
        project.write("web/Dockerfile", "FROM scratch\nCOPY busybox /bin/sh\nCOPY busybox /bin/\nCOPY version /\n");
        project.must("image build -t localhost/base web");
    };
    let service = "{image: localhost/base, init: true, command: busybox sleep 999, volumes: [./site:/site]}";
    let volumes = "dir-site: {x-bellows: {size: 16Mi}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {{{volumes}}}}}"));
    let apply = |bytes: usize| {
        project.write("site/page", &"x".repeat(bytes));
        project.must("apply -f . --wait");
        shell(cli, "shop-web", "busybox cat /version /own; busybox wc -c </site/page; echo -n own- >/own")
    };
    build_base("one-");
    apply(400_000);
    assert_eq!([apply(5), apply(400_000)], ["one-own-5\n", "one-own-400000\n"]);

    build_base("two-");
    assert!(apply(400_000).starts_with("two-400000"));
    project.must("rollback shop-web --wait");
    assert!(apply(400_000).starts_with("one-"));
    assert_eq!(apply(400_001), "one-own-400001\n");
    project.cluster.end();
}

#[test]
fn a_read_only_mount_is_the_same_whatever_its_size() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let mounts = "['./my dump.sql:/seed/all.sql:ro', './site:/www:ro', 'cache:/www/sub/cache']";
    let service = format!("{{image: busybox, init: true, command: sleep 999, user: '7:8', volumes: {mounts}}}");
    let volumes = "cache: {x-bellows: {size: 16Mi}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {{{volumes}}}}}"));
    project.write("site/start.sh", "\u{feff}#!/bin/sh\r\n");
    fs::set_permissions(project.path("site/start.sh"), fs::Permissions::from_mode(0o700)).expect("ours");
    symlink("/etc/hostname", project.path("site/link")).expect("writable");
    let changes = |line| {
        let output = project.command(line).output().expect("it was built");
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<serde_json::Value>(&output.stdout).expect("it is JSON")[0]["changed"] == true
    };

    let script = "cd /www; busybox stat -c '%n %u:%g %a %s' start.sh link app.js /seed/all.sql; echo *; \
        busybox find app.js -mmin -60; busybox touch new 2>&1; busybox touch sub/cache/new";
    for size in [9, 300_000, 400_000, 9] {
        ["my dump.sql", "site/app.js"].iter().for_each(|name| project.write(name, &"-".repeat(size)));
        assert!(changes("diff -f .") && changes("apply -f . --dry-run") && changes("apply -f . --wait"));
        let expected = format!(
            "start.sh 7:8 700 10\nlink 7:8 777 13\napp.js 7:8 644 {size}\n/seed/all.sql 7:8 444 {size}\n\
             app.js link start.sh sub\napp.js\ntouch: new: Read-only file system\n"
        );
        assert_eq!(shell(cli, "shop-web", script), expected);

        // A new checkout has other times.
        project.write("site/app.js", &"-".repeat(size));
        assert!(!changes("diff -f .") && !changes("apply -f ."));
    }

    // The previous revision keeps its files, and those of the one before are deleted.
    cli.json(&["image", "prune"]);
    assert_eq!(cli.rows(&["image", "ls"]).len(), 3);
    project.must("rollback shop-web --wait");
    assert_eq!(shell(cli, "shop-web", "busybox wc -c </www/app.js"), "400000\n");
    project.cluster.end();
}

#[test]
fn a_shared_folder_belongs_to_its_writer_whichever_service_starts_first() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let service = |more: &str| format!("{{image: busybox, init: true, command: sleep 999, {more}}}");
    let reader = service("user: '101', volumes: ['./app:/app:ro']");
    let root = service("volumes: ['./app:/app'], depends_on: [reader]");
    let writer = service("user: '33:33', volumes: ['./app:/app'], depends_on: [root]");
    let services = format!("{{reader: {reader}, root: {root}, writer: {writer}}}");
    let volumes = "{dir-app: {x-bellows: {size: 16Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {services}, volumes: {volumes}}}"));
    project.write("app/cache/old", "");
    project.must("apply -f . --wait");

    let cli = &project.cluster.dev.cli;
    assert_eq!(shell(cli, "shop-writer", "for name in new cache/new cache/old; do echo -n x >/app/$name; done"), "");
    assert_eq!(shell(cli, "shop-reader", "busybox cat /app/new /app/cache/*"), "xxx");
    project.cluster.end();
}
