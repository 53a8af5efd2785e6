//! What an `apply` or a rollback writes into a volume that follows a folder, and what stops it.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::builds::BuildProject;
use crate::support::cli::text;
use crate::support::machine;
use crate::together::shell;

/// Applies a change whose rollout stops, and waits until the app runs again. Returns the message.
pub(super) fn stopped_rollout(project: &BuildProject, app: &str) -> String {
    let output = project.command("apply -f . --wait").output().expect("it was built");
    assert!(!output.status.success(), "{output:?}");
    crate::eventually(|| {
        let probe = project.cluster.dev.cli.run(&["exec", app, "--", "busybox", "true"]);
        probe.status.success().then_some(()).ok_or_else(|| text(&probe.stderr))
    });
    text(&output.stderr).replace("\\\"", "\"")
}

/// Makes the project a repository that has the folder's files.
pub(super) fn track(project: &BuildProject, folder: &str) {
    for arguments in [["init", "-q"], ["add", folder]] {
        let status = std::process::Command::new("git").args(arguments).current_dir(project.path(".")).status();
        assert!(status.expect("git is installed").success());
    }
}

/// Makes the project another checkout, as far as `apply` can tell.
pub(super) fn clone_again(project: &BuildProject, folder: &str) {
    fs::rename(project.path(".git"), project.path("tmp/earlier.git")).expect("it is a repository");
    track(project, folder);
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
    track(&project, "conf");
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
    project.must("rollback shop-web --to 1 --wait");
    assert_eq!(shell(cli, "shop-web", "busybox cat /conf/late"), "late");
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
    track(&project, "site");
    project.must("apply -f . --wait");

    // This is a checkout, which lacks what git ignores.
    fs::remove_file(project.path("site/deleted"))
        .and_then(|()| fs::remove_dir_all(project.path("site/images")))
        .expect("ours");
    clone_again(&project, "site");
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
fn the_files_of_a_local_run_overwrite_none_of_the_service() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "{image: busybox, init: true, command: sleep 999, volumes: [./state:/state, ./plugins:/plugins]}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}}}"));
    project.write(".gitignore", "*.cache\n");
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "echo -n live- >/state/rows; echo -n live >/plugins/a.cache"), "");

    for (content, option) in [("first-", " --on-conflict keep"), ("local-", "")] {
        ["plugins/a", "plugins/a.cache", "plugins/a.cache-wal"].iter().for_each(|name| project.write(name, content));
        project.must(&format!("apply -f . --wait{option}"));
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
    track(&project, "site");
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
    clone_again(&project, "site");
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
    let cli = &project.cluster.dev.cli;
    assert_eq!(shell(cli, "shop-web", "busybox cat /app/code"), "good");

    // After a migration that has worked, its old code does not run again.
    project.write("app/code", "good too");
    project.must("apply -f . --wait");
    let generation = || cli.json(&["get", "shop-migrate"])["generation"].clone();
    let before = generation();
    project.must("rollback shop-web --wait");
    assert_eq!((shell(cli, "shop-web", "busybox cat /app/code"), generation()), ("good".to_owned(), before));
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
fn a_conflict_ends_the_wait_for_a_service_that_was_stopped() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "{image: busybox, init: true, command: sleep 999, volumes: ['./site:/site']}";
    let volumes = "{dir-site: {x-bellows: {size: 64Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    project.write("site/page", "first");
    project.must("apply -f . --wait");
    shell(cli, "shop-web", "echo -n own >/site/page");
    project.must("project stop");

    project.write("site/page", "second");
    let output = project.command("apply -f . --wait --timeout 60s").output().expect("it was built");
    assert!(text(&output.stderr).contains("cannot settle: it cannot start: the source of /site"), "{output:?}");
    project.must("apply -f . --wait --on-conflict keep");
    assert_eq!(shell(cli, "shop-web", "busybox cat /site/page"), "own");
    project.cluster.end();
}

#[test]
fn a_data_folder_takes_seed_files_from_git_and_a_link_replaces_no_folder_with_uploads() {
    machine(&["busybox", "mkfs.ext4", "git"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "{image: busybox, init: true, command: sleep 999, volumes: ['./data:/db']}";
    let volumes = "{dir-data: {x-bellows: {size: 16Mi}}}";
    project.write("compose.yaml", &format!("{{name: shop, services: {{web: {service}}}, volumes: {volumes}}}"));
    project.write("data/media/seed.csv", "a,b");
    let untracked = project.command("apply -f . --wait").output().expect("it was built");
    assert!(text(&untracked.stderr).contains("data has data"), "{untracked:?}");
    track(&project, "data");
    project.must("apply -f . --wait");
    assert_eq!(shell(cli, "shop-web", "echo own >/db/media/photo; busybox cat /db/media/seed.csv"), "a,b");

    fs::remove_dir_all(project.path("data/media")).expect("ours");
    project.write("data/store/seed.csv", "a,b");
    std::os::unix::fs::symlink("store", project.path("data/media")).expect("ours");
    track(&project, "data");
    assert!(stopped_rollout(&project, "shop-web").contains(r#"The files: "media""#));
    assert_eq!(shell(cli, "shop-web", "busybox cat /db/media/photo"), "own\n");
    project.cluster.end();
}

#[test]
fn the_project_folder_and_one_with_uploads_are_writable_and_no_viewer_sees_the_variables() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let cli = &project.cluster.dev.cli;
    let service = "{image: busybox, init: true, command: sleep 999, volumes: ['.:/app', './uploads:/uploads']}";
    let volumes = "{dir: {x-bellows: {size: 16Mi}}, dir-uploads: {x-bellows: {size: 16Mi}}}";
    project.write("shop/compose.yaml", &format!("{{services: {{web: {service}}}, volumes: {volumes}}}"));
    project.write("shop/.env", "TOKEN=hunter2\n");
    project.write("shop/uploads/old", "old-");
    let diff = project.command("diff -f shop").output().expect("it was built");
    assert!(diff.status.success() && !format!("{diff:?}").contains("hunter2"), "{diff:?}");
    project.must("apply -f shop --wait");
    assert_eq!(shell(cli, "shop-web", "echo -n own- >/uploads/own; echo -n cache- >/app/cache"), "");

    project.write("shop/uploads/new", "new-");
    project.must("apply -f shop --wait");
    assert_eq!(
        shell(cli, "shop-web", "busybox cat /uploads/* /app/cache /app/.env"),
        "new-old-own-cache-TOKEN=hunter2\n"
    );
    let stored = cli.run(&["get", "shop-web"]);
    assert!(stored.status.success() && !text(&stored.stdout).contains("hunter2"), "{stored:?}");
    project.cluster.end();
}
