//! The examples of `docs/reference/pools.md`: a pool of test hosts, and the provider for a cloud.

use std::net::Ipv4Addr;
use std::process::Command;

use super::guides::page::block;
use super::signals::until_replicas;
use super::support::cli::text;
use super::support::local_cluster::Local;
use super::support::machine;
use super::*;

const PAGE: &str = include_str!("../../../../docs/reference/pools.md");

#[test]
fn a_pool_adds_real_hosts_through_a_change_of_leader_and_deletes_them() {
    machine(&["busybox", "nft"]);
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(
        &file,
        block(PAGE, "Try a pool on one machine", "yaml").replace("unneeded_after: 1m", "unneeded_after: 2s"),
    )
    .expect("writable");
    let local = Local::up(&[
        "--controllers",
        "3",
        "--agents",
        "1",
        "--cpu",
        "500m",
        "--memory",
        "512Mi",
        "--pools",
        &file.path().to_string_lossy(),
    ]);
    let cli = &local.cli;
    load_busybox(cli);
    let servers = || cli.rows(&["pool", "ls"])[0]["servers"].as_array().expect("a list").clone();
    let web = "name: web\nimage: busybox\ncommand: [httpd, -f, -p, '8080', -h, /www]\nports: [8080]\nresources: {cpu: 250m, memory: 16Mi}\n";
    cli.apply(&format!("{web}replicas: 1\nconstraints: [{{label: kind, in: [burst]}}]"), &["--wait"]);
    cli.apply(&format!("{web}replicas: 6"), &[]);
    let members = cli.rows(&["member", "list"]);
    let leader = members.iter().find(|member| member["role"] == "leader").expect("one leads");
    until_replicas(cli, "web", 6);
    local.json("kill", &[&field(leader, "id"), "-9"]);
    cli.json(&["scale", "web", "1"]);
    eventually(|| {
        servers()
            .iter()
            .all(|server| server["state"] != "active")
            .then_some(())
            .ok_or_else(|| format!("{:?}", servers()))
    });
    eventually(|| servers().is_empty().then_some(()).ok_or_else(|| format!("{:?}", servers())));
    assert_eq!((local.json("status", &[]).as_array().map(Vec::len), cli.rows(&["nodes"]).len()), (Some(4), 1));
    assert_eq!(ready(&cli.replicas("web")), 1);
    local.down();
}

/// The cloud's command is a script that keeps its servers as files.
#[test]
fn the_example_provider_gives_a_server_what_it_needs_to_join() {
    machine(&[]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let script = |name: &str, text: &str| {
        let path = folder.path().join(name);
        fs::write(&path, text)
            .and_then(|()| fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)))
            .expect("writable");
    };
    script("provider", &block(PAGE, "A provider for a cloud", "sh"));
    script(
        "hcloud",
        "#!/bin/sh\ncase $2 in create) cat >server-$4;; delete) rm server-$3;; list) ls | sed -n 's/^server-//p';; esac\n",
    );
    script("curl", "#!/bin/sh\n");
    script("apt-get", "#!/bin/sh\n");
    script("bellows", "#!/bin/sh\necho \"$@\"\n");
    let run = |words: &[&str]| {
        let controllers = format!("{0}:7400 {0}:7401", Ipv4Addr::LOCALHOST);
        let mut command = Command::new("sh");
        command.args(words).current_dir(&folder).env("PATH", format!("{}:/usr/bin:/bin", folder.path().display()));
        command.envs([
            ("BELLOWS_CLUSTER", "c"),
            ("BELLOWS_POOL", "burst"),
            ("BELLOWS_POOL_LABELS", "a=1 b=2"),
            ("BELLOWS_TOKEN", "secret"),
        ]);
        let output = command.env("BELLOWS_POOL_CONTROLLERS", controllers).output().expect("sh is installed");
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout)
    };
    run(&["provider", "create", "burst-1"]);
    assert_eq!(run(&["provider", "list"]), "burst-1\n");
    let install = "install agent --controller 127.0.0.1:7400 --token secret -- --name burst-1 --controller 127.0.0.1:7401 --label a=1 --label b=2\n";
    assert_eq!(run(&["server-burst-1"]), install);
    run(&["provider", "delete", "burst-1"]);
    assert_eq!(run(&["provider", "list"]), "");
}
