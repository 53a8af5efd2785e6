//! Bind mounts of any size, as copies and as volumes that follow their folder.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use super::folder_updates::{clone_again, track};
use crate::builds::BuildProject;
use crate::support::cli::text;
use crate::support::machine;
use crate::together::shell;

#[test]
fn a_mounted_build_context_travels_in_the_image() {
    machine(&["busybox", "buildah", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    project.write("web/Dockerfile", "FROM scratch\nCOPY . /app\nCOPY busybox /bin/sh\nCOPY busybox /bin/\n");
    let service = "{build: web, init: true, command: busybox sleep 999, volumes: [./web:/app]}";
    let volumes = "dir-web: {x-bellows: {size: 32Mi}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {{{volumes}}}}}"));
    project.write("web/.gitignore", "/media\n");
    project.write("web/.dockerignore", "**/.gitignore\n");
    project.write("web/media", "photo-");
    track(&project, "web");
    for (code, expected) in [("one", "photo-one-"), ("two", "photo-two--")] {
        project.write("web/code", code);
        let applied = project.command("apply -f . --build --wait").output().expect("it was built");
        assert!(applied.status.success(), "{applied:?}");
        assert_eq!(shell(cli, "shop-web", "echo -n - >>/app/upload; cd /app; busybox cat media code upload"), expected);
        // The next build is from a checkout.
        if code == "one" {
            fs::remove_file(project.path("web/media")).expect("ours");
            clone_again(&project, "web");
        }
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
    let mounts = "[./themes:/www/themes, ./conf:/conf, ./pages:/cache, ./uploads:/www/uploads, ./out:/out]";
    let service = format!("{{image: localhost/base, init: true, command: busybox sleep 999, volumes: {mounts}}}");
    let volumes = ["dir-themes", "dir-conf", "dir-pages", "dir-uploads", "dir-out", "web--www"]
        .map(|name| format!("{name}: {{x-bellows: {{size: 16Mi}}}}"))
        .join(", ");
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {{{volumes}}}}}"));
    ["themes/a", "conf/a", "pages/sub/a"].iter().for_each(|name| project.write(name, "a"));
    fs::create_dir(project.path("out")).expect("writable");
    for (folder, owner) in [("pages/sub", 82), ("out", 83)] {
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

    // What the service has written stays beside a local file, and with the advice for a local database.
    assert_eq!(shell(cli, "shop-web", "echo -n live >/www/uploads/photo"), "");
    project.write("uploads/local", "local-");
    let set_mode = |mode| fs::set_permissions(project.path("uploads/local"), fs::Permissions::from_mode(mode));
    set_mode(0o600).expect("its owner");
    let refusal = text(&project.command("apply -f .").output().expect("it was built").stderr);
    assert!(refusal.contains("only root can read ./uploads/local"), "{refusal}");
    set_mode(0o640).expect("its owner");
    project.must("apply -f . --wait");
    project.write("uploads/dump.rdb", "");
    let refusal = text(&project.command("apply -f .").output().expect("it was built").stderr);
    assert!(refusal.contains("mount a named volume dir-uploads"), "{refusal}");
    let file = fs::read_to_string(project.path("compose.yaml")).expect("readable");
    project.write("compose.yaml", &file.replace("./uploads", "dir-uploads"));
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "busybox cat /www/uploads/*"), "local-live");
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

#[test]
fn no_change_of_the_mounts_hides_what_a_service_has_written() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let write_file = |keys: &str| {
        let service = format!("{{image: busybox, init: true, command: sleep 999, {keys}}}");
        let volumes = "{dir-app: {x-bellows: {size: 16Mi}}, dir-app-sub: {x-bellows: {size: 16Mi}}}";
        project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    };
    let refusal = |keys: &str| {
        write_file(keys);
        let output = project.command("apply -f .").output().expect("it was built");
        assert!(!output.status.success(), "{keys}: {output:?}");
        text(&output.stderr)
    };
    let [whole, split] = ["volumes: [./app:/app]", "volumes: [./app:/app, ./app/sub:/app/sub]"];
    project.write("app/sub/source", "source-");
    write_file(whole);
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "echo -n upload >/app/sub/upload"), "");

    assert!(refusal(&format!("{whole}, scale: 2")).contains("Keep one replica"));
    let advice = refusal(split);
    let fill = advice.split('`').find_map(|part| part.strip_prefix("bellows ")).expect("it names a command");
    project.must(fill);
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "busybox cat /app/sub/*"), "source-upload");
    assert!(refusal(whole).contains("add a mount of that folder"));

    // One of two volumes is restored only while the service is stopped.
    let restore =
        ["volume", "restore", "shop--dir-app", &project.path("app.zst").display().to_string()].map(str::to_owned);
    project.must("volume backup shop--dir-app app.zst");
    cli.fails(&restore.each_ref().map(String::as_str), "`bellows project stop shop`");
    for step in ["project stop shop", "volume restore shop--dir-app app.zst", "project start shop"] {
        project.must(step);
    }
    cli.fails(&["orphan", "adopt", "replaced/default/shop--dir-app"], "`bellows project stop shop`");

    // A folder that has lost its last file is still a source.
    write_file(split);
    fs::remove_file(project.path("app/sub/source")).expect("ours");
    project.must("apply -f . --wait --on-conflict replace");
    assert_eq!(shell(cli, "shop-web", "busybox cat /app/sub/*"), "upload");
    project.cluster.end();
}

#[test]
fn the_advised_command_merges_what_two_services_have_written_to_their_build_context() {
    machine(&["busybox", "buildah", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    project.write("web/Dockerfile", "FROM scratch\nCOPY . /app\nCOPY busybox /bin/sh\nCOPY busybox /bin/\n");
    let write_file = |mode: &str| {
        let service = format!("{{build: web, init: true, command: busybox sleep 999, volumes: ['./web:/app:{mode}']}}");
        let (services, volumes) = (format!("web: {service}, worker: {service}"), "dir-web: {x-bellows: {size: 32Mi}}");
        project.write("compose.yaml", &format!("{{name: shop, services: {{{services}}}, volumes: {{{volumes}}}}}"));
    };
    // Version 0.4 has translated both modes in this way.
    write_file("ro");
    project.write("web/code", "one-");
    project.must("apply -f . --wait");
    assert_eq!(
        shell(cli, "shop-web", "cd /app; echo -n upload- >upload; echo -n old >log; busybox touch -d 2020-01-01 log"),
        ""
    );
    assert_eq!(shell(cli, "shop-worker", "cd /app; echo -n report- >report; echo -n new- >log"), "");

    write_file("rw");
    let advice = text(&project.command("apply -f .").output().expect("it was built").stderr);
    project.must(advice.split('`').find_map(|part| part.strip_prefix("bellows ")).expect("it names a command"));
    // The volume cannot tell the old code from a service's file. The revision that returns writes into it all the same.
    project.write("web/code", "two-");
    let applied = project.command("apply -f . --build --wait").output().expect("it was built");
    assert!(text(&applied.stderr).contains("--on-conflict keep"), "{applied:?}");
    crate::together::until_prints(cli, "shop-web", "echo -n late- >/app/late; echo done", "done");
    project.must("apply -f . --wait --on-conflict keep");
    for app in ["shop-web", "shop-worker"] {
        let script = "cd /app; busybox cat code late upload report log .log.replaced-*";
        assert_eq!(shell(cli, app, script), "two-late-upload-report-new-old");
    }
    cli.fails(&["volume", "fill", "other", "shop-web:/app/log"], "is no folder");
    project.cluster.end();
}

#[test]
fn a_mounted_build_context_takes_over_what_the_service_has_written_there() {
    machine(&["busybox", "buildah", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    project.write("web/Dockerfile", "FROM scratch\nCOPY . /app\nCOPY busybox /bin/sh\nCOPY busybox /bin/\n");
    project.write("web/settings", "source-");
    let write_file = |names: &[&str], mode: &str| {
        let service = format!("{{build: web, init: true, command: busybox sleep 999, volumes: ['./web:/app:{mode}']}}");
        let services = names.iter().map(|name| format!("{name}: {service}")).collect::<Vec<_>>().join(", ");
        let volumes = "dir-web: {x-bellows: {size: 32Mi}}";
        project.write("compose.yaml", &format!("{{name: shop, services: {{{services}}}, volumes: {{{volumes}}}}}"));
    };
    // Version 0.4 has translated both modes in this way.
    write_file(&["web"], "ro");
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "echo -n own- >/app/settings; echo -n upload >/app/upload"), "");

    write_file(&["web", "worker"], "rw");
    // A new image changes only the files in which it differs from the replica's.
    project.write("web/Dockerfile", "FROM scratch\nCOPY . /app\nCOPY busybox /bin/sh\nCOPY busybox /bin/\n# two\n");
    project.must("apply -f . --build --wait");
    let script = "cd /app; busybox cat settings upload; busybox tail -n 1 Dockerfile";
    for app in ["shop-web", "shop-worker"] {
        assert_eq!(shell(cli, app, script), "own-upload# two\n");
    }

    assert!(cli.run(&["run", "shop-web", "--", "sh", "-c", ": >/app/task"]).status.success());

    let file = fs::read_to_string(project.path("compose.yaml")).expect("readable");
    project.write("compose.yaml", &file.replace("init:", "x-bellows: {priority: 0}, init:"));
    let refusal = text(&project.command("apply -f .").output().expect("it was built").stderr);
    assert!(refusal.contains("like_docker: {}"), "{refusal}");
    project.write("compose.yaml", &file);

    // The revision from before the volume brings its own code back.
    project.write("web/code", "bad");
    project.must("apply -f . --build --wait");
    project.must("rollback shop-web --to 1 --wait");
    assert_eq!(shell(cli, "shop-web", "cd /app; echo *"), "Dockerfile busybox settings task upload\n");
    project.cluster.end();
}

#[test]
fn a_new_named_volume_takes_over_what_the_service_has_written_there() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    for (mounts, expected) in [("[]", "-"), ("['db:/db']", "--")] {
        let service = format!("{{image: busybox, init: true, command: sleep 999, volumes: {mounts}}}");
        let volumes = "{db: {x-bellows: {size: 64Mi}}}";
        project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
        project.must("apply -f . --wait");
        assert_eq!(
            shell(cli, "shop-web", "busybox mkdir -p /db; echo -n - >>/db/rows; busybox cat /db/rows"),
            expected
        );
    }
    project.cluster.end();
}
