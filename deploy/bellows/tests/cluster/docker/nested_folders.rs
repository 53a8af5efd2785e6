//! Services whose mounted folders lie within each other.

use crate::builds::BuildProject;
use crate::support::cli::text;
use crate::support::machine;
use crate::together::shell;

/// Each service is its name and its mounts.
fn write_services(project: &BuildProject, services: &[(&str, &str)]) {
    let service = |(name, mounts): &(&str, &str)| {
        format!("{name}: {{image: busybox, init: true, command: sleep 999, volumes: [{mounts}]}}")
    };
    let services = services.iter().map(service).collect::<Vec<_>>().join(", ");
    let volumes =
        ["app", "app-media", "app-out"].map(|key| format!("dir-{key}: {{x-bellows: {{size: 16Mi}}}}")).join(", ");
    project.write("compose.yaml", &format!("{{name: shop, services: {{{services}}}, volumes: {{{volumes}}}}}"));
}

/// Applies the project, and runs the commands that its refusals show. Returns those.
fn apply_as_advised(project: &BuildProject) -> Vec<String> {
    let mut commands = Vec::new();
    loop {
        let output = project.command("apply -f . --prune --wait").output().expect("it was built");
        if output.status.success() {
            return commands;
        }
        let message = text(&output.stderr);
        let command = message.split('`').find_map(|part| part.strip_prefix("bellows volume ")).expect(&message);
        assert!(!commands.contains(&command.to_owned()), "{message}");
        project.must(&format!("volume {command}"));
        commands.push(command.to_owned());
    }
}

#[test]
fn each_service_sees_what_the_others_write_into_its_folder() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let run = |service: &str, script: &str| shell(&project.cluster.dev.cli, &format!("shop-{service}"), script);
    project.write("app/media/logo", "");
    let readers = [("proxy", "./app/media:/srv:ro"), ("backup", "./app:/all:ro")];
    write_services(&project, &[[("web", "./app:/app"), ("worker", "./app/out:/out")], readers].concat());
    project.must("apply -f . --wait");
    assert_eq!(run("web", "echo >/app/media/upload") + &run("worker", "echo >/out/report"), "");

    project.write("app/media/banner", "");
    project.must("apply -f . --wait");
    assert_eq!(run("proxy", "cd /srv; echo *"), "banner logo upload\n");
    assert_eq!(run("web", "cd /app; echo out/report*"), "out/report\n");
    assert_eq!(run("backup", "cd /all; echo */[ur]*"), "media/upload out/report\n");
    project.cluster.end();
}

#[test]
fn a_later_mount_of_a_subfolder_hides_no_file_also_after_a_rollback() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let run = |service: &str, script: &str| shell(&project.cluster.dev.cli, &format!("shop-{service}"), script);
    project.write("app/media/logo", "");
    write_services(&project, &[("web", "./app:/app")]);
    project.must("apply -f . --wait");
    assert_eq!(run("web", "echo >/app/media/early"), "");

    // A project that lacks the first service gives the subfolder a volume without its files.
    let (web, worker) = (("web", "./app:/app"), ("worker", "./app/media:/in"));
    write_services(&project, &[worker]);
    project.must("apply -f . --wait");
    assert_eq!(run("worker", "echo >/in/other"), "");

    write_services(&project, &[web, worker]);
    project.write("app/code", "");
    assert_eq!(apply_as_advised(&project)[0], "fill shop--dir-app-media shop-web:/app/media shop-worker:/in --replace");
    assert_eq!(run("web", "cd /app/media; echo >late; echo *"), "early late logo other\n");
    project.must("rollback shop-web --to 1 --wait");
    assert_eq!(run("web", "cd /app; echo * media/*e"), "media media/late\n");
    project.cluster.end();
}

#[test]
fn another_name_or_path_in_the_same_step_hides_no_file_of_a_subfolder() {
    machine(&["busybox", "mkfs.ext4"]);
    let project = BuildProject::new();
    let run = |service: &str, script: &str| shell(&project.cluster.dev.cli, &format!("shop-{service}"), script);
    let proxy = ("proxy", "./app/media:/srv:ro");
    project.write("app/media/logo", "");
    write_services(&project, &[("web", "./app:/app")]);
    project.must("apply -f . --wait");
    assert_eq!(run("web", "echo >/app/media/first"), "");

    write_services(&project, &[("site", "./app:/code"), proxy]);
    assert_eq!(apply_as_advised(&project).len(), 1);
    assert_eq!(run("proxy", "cd /srv; echo *"), "first logo\n");
    write_services(&project, &[("shop", "./app:/www")]);
    let refusal = text(&project.command("apply -f . --prune").output().expect("it was built").stderr);
    assert!(refusal.contains("add a mount of that folder at /www/media"), "{refusal}");

    // The subfolder's volume is left behind as advised, and is outdated when it gets a mount again.
    for mounts in ["./app:/code, ./app/media:/code/media:ro", "./app:/code"] {
        write_services(&project, &[("site", mounts)]);
        project.must("apply -f . --prune --wait");
    }
    assert_eq!(run("site", "echo >/code/media/second"), "");
    write_services(&project, &[("site", "./app:/code"), proxy]);
    assert_eq!(apply_as_advised(&project), ["fill shop--dir-app-media shop-site:/code/media --replace"]);
    assert_eq!(run("proxy", "cd /srv; echo *"), "first logo second\n");
    project.cluster.end();
}
