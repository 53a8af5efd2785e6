//! Bind mounts of any size, as copies and as volumes that follow their folder.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use crate::builds::BuildProject;
use crate::support::cli::text;
use crate::support::machine;
use crate::together::shell;

/// Applies a change whose rollout stops, and waits until the app runs again. Returns the message.
fn stopped_rollout(project: &BuildProject, app: &str) -> String {
    let output = project.command("apply -f . --wait").output().expect("it was built");
    assert!(!output.status.success(), "{output:?}");
    crate::eventually(|| {
        let probe = project.cluster.dev.cli.run(&["exec", app, "--", "busybox", "true"]);
        probe.status.success().then_some(()).ok_or_else(|| text(&probe.stderr))
    });
    text(&output.stderr).replace("\\\"", "\"")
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
    project.must("apply -f . --wait");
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
    let stopped = stopped_rollout(&project, "shop-web");
    assert!(stopped.contains(r#"The files: "both", "dropped-edited", "link/file""#), "{stopped}");
    assert_eq!(shell(cli, "shop-web", "cd /conf; busybox cat both dropped sub/changed"), "service\nsource\nsource\n");

    project.must("apply -f . --wait --on-conflict replace");
    let expected = ".both.replaced-RANDOM:service .dropped-edited.replaced-RANDOM:service added:new both:new \
        created:service edited:service link/file:new same:source sub/changed:new sub/created:service";
    let list = "cd /conf; echo $(busybox grep -r . .both* .dropped* * | busybox sed -E 's/-[0-9a-f]{16}:/-RANDOM:/' | busybox sort)";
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
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", list).trim(), expected);
    assert_eq!(shell(cli, "shop-web", "echo -n late >/conf/late"), "");
    project.must("rollback shop-web --wait");
    assert_eq!(shell(cli, "shop-web", "busybox cat /conf/late"), "late");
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
    project.write("web/.gitignore", "/media\n");
    project.write("web/.dockerignore", "**/.gitignore\n");
    project.write("web/media", "photo-");
    for (code, expected) in [("one", "photo-one-"), ("two", "photo-two--")] {
        project.write("web/code", code);
        let applied = project.command("apply -f . --build --wait").output().expect("it was built");
        assert!(applied.status.success(), "{applied:?}");
        assert_eq!(shell(cli, "shop-web", "echo -n - >>/app/upload; cd /app; busybox cat media code upload"), expected);
        // The next build is from a checkout.
        if code == "one" {
            fs::remove_file(project.path("web/media")).expect("ours");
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
    project.must(&format!("{fill} --size 16Mi"));
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "busybox cat /app/sub/*"), "source-upload");
    assert!(refusal(whole).contains("go on mounting that folder"));

    // One of two volumes is restored only while the service is stopped.
    let restore =
        ["volume", "restore", "shop--dir-app", &project.path("app.zst").display().to_string()].map(str::to_owned);
    project.must("volume backup shop--dir-app app.zst");
    cli.fails(&restore.each_ref().map(String::as_str), "`bellows project stop shop`");
    for step in ["project stop shop", "volume restore shop--dir-app app.zst", "project start shop"] {
        project.must(step);
    }

    // A folder that has lost its last file is still a source.
    write_file(split);
    fs::remove_file(project.path("app/sub/source")).expect("ours");
    project.must("apply -f . --wait --on-conflict replace");
    assert_eq!(shell(cli, "shop-web", "busybox cat /app/sub/*"), "upload");
    project.cluster.end();
}

#[test]
fn a_restart_of_one_service_undoes_no_rollback_of_a_shared_folder() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./app:/app]}";
    let volumes = "{dir-app: {x-bellows: {size: 16Mi}}}";
    project.write(
        "compose.yaml",
        &format!("{{name: shop, services: {{a: {service}, b: {service}}}, volumes: {volumes}}}"),
    );
    for code in ["good", "bad"] {
        project.write("app/code", code);
        project.write(&format!("app/{code}"), "");
        project.must("apply -f . --wait");
    }
    for (rolled_back, other) in [("shop-a", "shop-b"), ("shop-b", "shop-a")] {
        project.must(&format!("rollback {rolled_back} --to 1 --wait"));
        project.must(&format!("restart {other} --wait"));
        assert_eq!(
            shell(&project.cluster.dev.cli, "shop-a", "cd /app; echo * $(busybox cat code)"),
            "code good good\n"
        );
    }
    project.cluster.end();
}

#[test]
fn a_rollback_undoes_a_failed_update_and_a_checkout_deletes_no_ignored_file() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./site:/site]}";
    let volumes = "{dir-site: {x-bellows: {size: 16Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    let files = || {
        shell(&project.cluster.dev.cli, "shop-web", "cd /site; echo $(busybox grep -r . * .*.new 2>&- | busybox sort)")
    };
    project.write(".gitignore", "site/images/\n");
    ["changed", "deleted", "images/photo"].iter().for_each(|name| project.write(&format!("site/{name}"), "old\n"));
    project.must("apply -f . --wait");

    // This is a checkout, which lacks what git ignores.
    fs::remove_file(project.path("site/deleted"))
        .and_then(|()| fs::remove_dir_all(project.path("site/images")))
        .expect("ours");
    ["added", "changed"].iter().for_each(|name| project.write(&format!("site/{name}"), "new\n"));
    project.write("site/large", &"-".repeat(20 << 20));
    project.must("apply -f .");
    crate::eventually(|| {
        let replicas = project.cluster.dev.cli.json(&["replicas", "shop-web", "--ended"]).to_string();
        replicas.contains("it has no space for").then_some(()).ok_or(replicas)
    });
    project.must("rollback shop-web --wait");
    assert_eq!(files(), "changed:old deleted:old images/photo:old\n");

    fs::remove_file(project.path("site/large")).expect("ours");
    project.must("apply -f . --wait");
    assert_eq!(files(), "added:new changed:new images/photo:old\n");

    project.write("site/added", "\u{feff}table\r\n");
    project.must("apply -f . --wait");
    assert_eq!(shell(&project.cluster.dev.cli, "shop-web", "busybox cat /site/added"), "\u{feff}table\r\n");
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
    let refusal = text(&project.command("apply -f .").output().expect("it was built").stderr);
    assert!(refusal.contains("`bellows volume fill shop--dir-web shop-web:/app --node"), "{refusal}");
    // A new image changes only the files in which it differs from the replica's.
    write_file(&["web"], "rw");
    project.write("web/Dockerfile", "FROM scratch\nCOPY . /app\nCOPY busybox /bin/sh\nCOPY busybox /bin/\n# two\n");
    project.must("apply -f . --build --wait");
    let script = "cd /app; busybox cat settings upload; busybox tail -n 1 Dockerfile";
    assert_eq!(shell(cli, "shop-web", script), "own-upload# two\n");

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
fn the_files_of_a_local_run_overwrite_none_of_the_service() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./state:/state, ./plugins:/plugins]}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}}}"));
    project.write(".gitignore", "*.cache\n");
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "echo -n live- >/state/rows; echo -n live >/plugins/a.cache"), "");

    for content in ["first-", "local-"] {
        ["plugins/a", "plugins/a.cache", "plugins/a.cache-wal"].iter().for_each(|name| project.write(name, content));
        project.must("apply -f . --wait");
    }
    project.write("state/rows", "local");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "rows""#));

    // The volumes of folders outlast the project, and its first revision replaces no file either.
    project.must("project rm shop --volumes");
    project.must("apply -f .");
    crate::eventually(|| {
        let replicas = cli.json(&["replicas", "shop-web", "--ended"]).to_string();
        replicas.contains("--on-conflict keep").then_some(()).ok_or(replicas)
    });
    project.must("apply -f . --wait --on-conflict keep");
    assert_eq!(shell(cli, "shop-web", "busybox cat /state/rows /plugins/*"), "live-local-live");

    // A service that deletes the list of written files gets none of them again.
    assert_eq!(shell(cli, "shop-web", "busybox rm /plugins/.bellows-source-* /plugins/a"), "");
    project.must("restart shop-web --wait");
    assert_eq!(shell(cli, "shop-web", "cd /plugins; echo *"), "a.cache\n");
    project.cluster.end();
}

#[test]
fn a_folder_that_git_ignores_as_a_whole_loses_files_only_by_choice() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./dist:/html]}";
    let volumes = "{dir-dist: {x-bellows: {size: 16Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    project.write(".gitignore", "dist\n");
    ["dist/index", "dist/draft"].iter().for_each(|name| project.write(name, "page"));
    project.must("apply -f . --wait");

    fs::remove_file(project.path("dist/draft")).expect("ours");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "draft""#));
    project.must("apply -f . --wait --on-conflict replace");
    assert_eq!(shell(&project.cluster.dev.cli, "shop-web", "cd /html; echo *"), "index\n");
    project.cluster.end();
}

#[test]
fn a_source_destroys_no_file() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./site:/site, db:/db]}";
    let volumes = "{dir-site: {x-bellows: {size: 16Mi}}, db: {x-bellows: {size: 16Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    project.write(".gitignore", "media/\n");
    ["site/index", "site/page", "site/media/old"].iter().for_each(|name| project.write(name, "source\n"));
    project.must("apply -f . --wait");
    assert!(
        cli.run(&["run", "shop-web", "--", "sh", "-c", "echo run >/site/upload; echo run >/db/row"]).status.success()
    );

    // The upload is copied to the project's folder for a while, and another laptop has other ignored files.
    project.write("site/upload", "run\n");
    project.must("apply -f . --wait");
    for name in ["site/upload", "site/page", "site/media/old"] {
        fs::remove_file(project.path(name)).expect("ours");
    }
    project.write("site/media/new", "source\n");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "upload""#));
    project.must("apply -f . --wait --on-conflict keep");
    let list = "cd /site; echo * media/* /db/*; cd .bellows-deleted-*; echo *";
    assert_eq!(shell(cli, "shop-web", list), "index media upload media/new media/old /db/row\npage.deleted\n");
    project.cluster.end();
}

#[test]
fn a_rollback_after_a_failed_migration_restores_the_shared_folder() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let service = |more: &str| format!("{{image: busybox, init: true, volumes: [./app:/app], {more}}}");
    let migrate = service("command: busybox grep good /app/code");
    let web = service("command: sleep 999, depends_on: {migrate: {condition: service_completed_successfully}}");
    let volumes = "{dir-app: {x-bellows: {size: 16Mi}}}";
    project.write(
        "compose.yaml",
        &format!("{{name: shop, services: {{migrate: {migrate}, web: {web}}}, volumes: {volumes}}}"),
    );
    project.write("app/code", "good");
    project.must("apply -f . --wait");
    project.write("app/code", "bad");
    assert!(!project.command("apply -f . --wait").output().expect("it was built").status.success());

    project.must("rollback shop-web --wait");
    project.must("wait shop-migrate");
    project.cluster.dev.cli.fails(&["rollback", "shop-migrate"], "is back at revision 1 already");
    assert_eq!(shell(&project.cluster.dev.cli, "shop-web", "busybox cat /app/code"), "good");
    project.cluster.end();
}

#[test]
fn a_rollback_and_another_checkout_take_no_file_away() {
    machine(&["busybox", "git", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./site:/site]}";
    let volumes = "{dir-site: {x-bellows: {size: 16Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    let git = |arguments: &[&str]| {
        let status = std::process::Command::new("git").args(arguments).current_dir(project.path("")).status();
        assert!(status.expect("git is installed").success());
    };
    project.write("site/index", "one-");
    git(&["init", "-q"]);
    git(&["add", "site"]);
    project.write("site/photos/[1] a", "photo-");
    project.must("apply -f . --wait");

    // The service writes to one file of a new plugin, and then that release is rolled back.
    ["site/index", "site/plugin/code", "site/plugin/orders"].iter().for_each(|name| project.write(name, "two-"));
    git(&["add", "site/index", "site/plugin"]);
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "echo -n own- >/site/plugin/orders"), "");
    project.must("rollback shop-web --wait");
    assert_eq!(shell(cli, "shop-web", "cd /site; busybox cat index photos/* plugin/*"), "one-photo-two-own-");

    ["site/photos", "site/plugin"].iter().for_each(|name| fs::remove_dir_all(project.path(name)).expect("ours"));
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "photos/[1] a""#));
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
