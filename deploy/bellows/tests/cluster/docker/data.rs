//! Brings data into volumes, and keeps a project's data through stops, rollouts and its removal.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixListener;
use std::process::Command;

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

    for flags in [&["--dry-run"][..], &[]] {
        let refused = cli.run_with_input(&[&["apply", "-f", "-", "-p", "shop"], flags].concat(), COMPOSE);
        assert!(text(&refused.stderr).contains("create it with `bellows volume fill shop-old FOLDER`"), "{refused:?}");
    }
    fs::create_dir(work.path().join("empty")).expect("writable");
    cli.json(&["volume", "fill", "shop-old", &work.path().join("empty").to_string_lossy(), "--size", "16Mi"]);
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
    assert_eq!(cli.json(&["project", "start", "shop"])["apps"][0], "shop-web");
    is_kept();
    cli.json(&["scale", "shop-web", "0", "--wait"]);
    assert_ne!(cli.json(&["project", "start", "shop"])["apps"][0], "shop-web");
    cli.json(&["scale", "shop-web", "1"]);
    is_kept();
    cli.json(&["restart", "shop-web", "--wait"]);
    is_kept();
    cli.json(&["restart", &field(&cli.replicas("shop-web")[0], "id"), "--wait"]);
    is_kept();

    cli.apply(&compose(999, "two"), &["--wait"]);
    until_prints(&cli, "shop-web", "cat /conf", "two");
    is_kept();

    // The process and its agent are down at the same time.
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
    cluster.end_with_held_files();
}

#[test]
fn only_a_service_with_files_waits_for_its_lost_node() {
    machine(&["busybox", "mkfs.ext4"]);
    let mut cluster = ClusterProcesses::start(2);
    let cli = cluster.cli.clone();
    cli.json(&["image", "load", &images::busybox(cluster.state()).to_string_lossy(), "--name", "busybox"]);
    let [first, second] = [1, 2].map(bellows_local::loopback::node_name);
    cli.json(&["cordon", &second]);
    let service = "{image: busybox, init: true, command: sleep 999, configs: [conf]}";
    let services = format!("{{proxy: {service}, wiki: {service}}}");
    cli.apply(&format!("{{name: shop, services: {services}, configs: {{conf: {{content: x}}}}}}"), &["--wait"]);
    cli.json(&["uncordon", &second]);
    let litter = "mkdir -p /tmp /var/log /a/b/__pycache__; echo x | busybox tee /tmp/x /var/log/x /a/b/__pycache__/x";
    for app in ["shop-proxy", "shop-wiki"] {
        assert_eq!(shell(&cli, app, litter), "x\n");
    }
    assert_eq!(shell(&cli, "shop-wiki", "mkdir /a/b/c; echo text >/a/b/c/page"), "");
    let wiki = field(&cli.replicas("shop-wiki")[0], "id");

    // Only `explain` shows when the leader has learnt of these files.
    for (app, fact) in [("shop-proxy", "no files outside volumes"), ("shop-wiki", "/a/b/c/page")] {
        eventually(|| {
            Some(text(&cli.run(&["explain", app]).stdout)).filter(|all| !all.contains(fact)).map_or(Ok(()), Err)
        });
    }
    cluster.agents[0].kill();
    eventually(|| {
        let apps = text(&cli.run(&["apps"]).stdout);
        let has_moved = cli.replicas("shop-proxy").iter().any(|one| field(one, "node") == second);
        (has_moved && apps.contains(&format!("it waits for {first}"))).then_some(()).ok_or(apps)
    });

    cluster.agents[0].start_again();
    until_prints(&cli, "shop-wiki", "cat /a/b/c/page", "text\n");
    assert_eq!(cli.replicas("shop-wiki").iter().map(|one| field(one, "id")).collect::<Vec<_>>(), [wiki]);
    cli.json(&["project", "rm", "shop"]);
    cluster.end();
}

#[test]
fn a_larger_scratch_gives_the_files_of_a_service_more_space() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = crate::builds::BuildProject::new();
    for (scratch, script, expected) in [
        (
            "64Mi",
            "echo kept >/file; busybox dd if=/dev/zero of=/large bs=1M count=100 2>/dev/null || echo full; busybox rm /large",
            "full\n",
        ),
        ("1Gi", "busybox dd if=/dev/zero of=/large bs=1M count=100 2>/dev/null && busybox cat /file", "kept\n"),
    ] {
        let extension = format!("{{like_docker: {{}}, resources: {{scratch: {scratch}}}}}");
        let service = format!("{{image: busybox, init: true, command: sleep 999, x-bellows: {extension}}}");
        project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}}}"));
        project.must("apply -f . --wait");
        assert_eq!(shell(&project.cluster.dev.cli, "shop-web", script), expected);
    }
    project.cluster.end();
}

#[test]
fn an_earlier_mount_leaves_nothing_in_the_files_of_a_service() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = crate::builds::BuildProject::new();
    project.write("file", "text\n");
    project.write("folder/inner", "inner\n");
    for (mounts, script, expected) in [
        ("['./file:/conf:ro']", "busybox touch /own; busybox cat /conf", "text\n"),
        ("['./folder:/conf:ro', './file:/own:ro']", "busybox cat /conf/inner", "inner\n"),
        ("['data:/conf']", "echo /conf/*", "/conf/*\n"),
        ("['./file:/conf:ro']", "busybox cat /conf", "text\n"),
        ("[]", "echo /con[f] /ow[n]", "/con[f] /own\n"),
    ] {
        let service = format!("{{image: busybox, init: true, command: sleep 999, volumes: {mounts}}}");
        let volumes = "{data: {x-bellows: {size: 16Mi}}}";
        project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
        project.must("apply -f . --wait --timeout 60s");
        assert_eq!(shell(&project.cluster.dev.cli, "shop-web", script), expected, "{mounts}");
    }
    project.cluster.end();
}

#[test]
fn a_new_volume_gets_the_files_of_the_new_image_unless_the_replica_has_changed_that_folder() {
    machine(&["busybox", "mkfs.ext4", "umoci"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let work = tempfile::tempdir().expect("a temporary folder");
    for name in ["one", "two"] {
        let archive = images::busybox_with_volume(&work.path().join(name), name);
        cli.json(&["image", "load", &archive.to_string_lossy(), "--name", name]);
    }
    for (name, write, expected) in [("code", ":", "two"), ("wiki", "echo -n -mine >/www/page", "one-mine")] {
        let app = format!("name: {name}, command: [sleep, '999'], stop_grace: 0s");
        cli.apply(&format!("{{{app}, image: one, disposable: [/www]}}"), &["--wait"]);
        assert_eq!(shell(cli, name, write), "");
        cli.apply(&format!("{{{app}, image: two, volumes: [{{name: {name}, path: /www, size: 16Mi}}]}}"), &["--wait"]);
        assert_eq!(shell(cli, name, "cat /www/*"), expected);
    }
    cluster.end();
}
