//! `bellows run`, jobs and migrations in real containers.

use std::process::Output;

use super::support::cli::{Cli, field, text};
use super::support::cluster_processes::ClusterProcesses;
use super::support::machine;
use super::together::{server, set_secret, shell};
use super::{app, eventually, load_busybox, sleeper, with_busybox};

fn run_script(cli: &Cli, arguments: &[&str], script: &str) -> Output {
    cli.run(&[&["run"], arguments, &["--", "/bin/sh", "-c", script]].concat())
}

#[test]
fn a_command_has_the_secrets_and_network_of_its_app_and_returns_its_exit_code() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    set_secret(cli, "password", "p@ss/1");
    cli.apply(&server(""), &["--wait"]);
    cli.apply(&(sleeper("tool", 0) + "secrets: [{name: password, env: URL, template: 'db://a:{secret:url}@db'}]"), &[]);

    let output = run_script(cli, &["tool"], "echo $URL; busybox wget -qO- api:8080; exit 7");
    assert_eq!(
        (output.status.code(), &*text(&output.stdout)),
        (Some(7), "db://a:p%40ss%2F1@db\nwelcome\n"),
        "{output:?}"
    );
    let output = cli.run_with_input(&["run", "-i", "tool", "--", "/bin/sh", "-c", "cat; echo error >&2"], "input");
    assert_eq!((output.status.code(), &*text(&output.stdout), &*text(&output.stderr)), (Some(0), "input", "error\n"));
    let output = run_script(cli, &["tool", "--deadline", "1s"], "sleep 1000");
    assert!(output.status.code() == Some(125) && text(&output.stderr).contains("deadline"), "{output:?}");
    cli.fails(&["run", "tool", "--", "/missing"], "/missing");

    let states: Vec<String> = cli.rows(&["job", "ls"]).iter().map(|run| field(run, "state")).collect();
    assert_eq!(states, ["failed", "succeeded", "failed", "failed"]);

    // Nothing is read until the program has written far more than its log keeps.
    let unread = cli
        .command(&["run", "tool", "--", "sh", "-c", "busybox yes $(busybox seq 300) | busybox head -c 40000000"])
        .spawn();
    eventually(|| {
        let runs = cli.rows(&["job", "ls"]);
        if runs.get(4).is_some_and(|run| run["state"] == "succeeded") { Ok(()) } else { Err(format!("{runs:?}")) }
    });
    let output = unread.and_then(|child| child.wait_with_output()).expect("it runs");
    assert_eq!(output.status.code(), Some(125), "{}", text(&output.stderr));
    cluster.end();
}

#[test]
fn a_migration_runs_once_and_its_failure_stops_the_release() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    let release = |script: &str| {
        let volume = "volumes: [{name: data, path: /data, size: 16Mi, shared: true}]";
        server(&format!("replicas: 2\nmin_ready: 100ms\n{volume}\nbefore_release: [sh, -c, '{script}']"))
    };
    cli.apply(&release("echo one >>/data/log"), &["--wait"]);
    let before = super::distinct(&cli.replicas("api"), "id");
    let failed = cli.run_with_input(&["apply", "-f", "-", "--wait"], &release("echo no such table; exit 3"));
    assert!(!failed.status.success() && text(&failed.stderr).contains("`bellows job logs 3`"), "{failed:?}");
    assert_eq!(text(&cli.run(&["job", "logs", "3"]).stdout), "no such table\n");
    assert_eq!(super::distinct(&cli.replicas("api"), "id"), before);
    cli.apply(&release("echo two >>/data/log"), &["--wait"]);
    assert_eq!(shell(cli, "api", "cat /data/log"), "one\ntwo\n");
    cluster.end();
}

#[test]
fn the_only_writer_of_a_volume_returns_only_if_the_failed_migration_never_ran() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let file =
        |more: &str| server(&format!("min_ready: 100ms\nvolumes: [{{name: data, path: /data, size: 16Mi}}]\n{more}"));
    let fail = |command: &str| {
        let failed = cli.run_with_input(&["apply", "-f", "-", "--wait"], &file(&format!("before_release: {command}")));
        assert!(!failed.status.success(), "{failed:?}");
        text(&failed.stderr)
    };
    cli.apply(&file(""), &["--wait"]);

    let said = fail("[no-such-program]");
    assert!(!said.contains("stays stopped"), "{said}");
    eventually(|| if cli.replicas("api").len() == 1 { Ok(()) } else { Err("it has not returned".to_owned()) });

    let said = fail("[sh, -c, 'echo half >/data/log; exit 3']");
    assert!(said.contains("`bellows rollback api --to 1`"), "{said}");
    assert_eq!(cli.replicas("api").len(), 0);
    cli.json(&["rollback", "api", "--to", "1", "--wait"]);
    assert_eq!(shell(cli, "api", "cat /data/log"), "half\n");
    cluster.end();
}

#[test]
fn a_job_and_its_output_outlast_the_controller_and_the_agent() {
    machine(&["busybox"]);
    let mut cluster = ClusterProcesses::start(1);
    load_busybox(&cluster.cli);
    let job = app("import", "[sh, -c, 'busybox mkfifo /go; echo begun; cat /go']", "kind: job");
    cluster.cli.apply(&format!("{job}---\n{}", server("depends_on: [import]")), &[]);
    let running = |cli: &Cli| {
        eventually(|| {
            let run = cli.rows(&["job", "ls"]).pop().unwrap_or_default();
            if run["state"] == "running" { Ok(run) } else { Err(run.to_string()) }
        })
    };
    let restart_all = |cluster: &mut ClusterProcesses| {
        cluster.all().for_each(|process| process.kill());
        cluster.all().for_each(|process| process.start_again());
        cluster.until_ready(1);
    };
    let run = running(&cluster.cli);
    restart_all(&mut cluster);
    assert_eq!(running(&cluster.cli)["replica"], run["replica"]);
    assert!(cluster.cli.replicas("api").is_empty());
    cluster.cli.exec(&field(&run, "replica"), &["/bin/sh", "-c", "echo done >/go"]);
    cluster.cli.json(&["wait", "import", "api", "--timeout", "1m"]);

    restart_all(&mut cluster);
    assert_eq!(text(&cluster.cli.run(&["job", "logs", &field(&run, "run")]).stdout), "begun\ndone\n");
    let by_name = cluster.cli.run(&["logs", "import"]);
    assert!(text(&by_name.stdout).contains("done"), "{by_name:?}");
    assert_eq!(cluster.cli.rows(&["job", "ls"]).len(), 1);
    cluster.cli.json(&["rm", "api", "--wait"]);
    cluster.end();
}

#[test]
fn a_program_starts_as_any_user_without_the_capabilities_for_that() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let all = "chown, dac_override, fowner, fsetid, kill, setgid, setuid, setpcap, net_bind_service, net_raw, sys_chroot, mknod, audit_write, setfcap";
    for (user, init) in [(0, true), (0, false), (1000, true), (1000, false)] {
        cluster.dev.cli.apply(
            &format!("{}user: '{user}'\ninit: {init}\nsecurity: {{drop_capabilities: [{all}]}}", sleeper("tool", 0)),
            &[],
        );
        for arguments in [&["tool"][..], &["-i", "tool"]] {
            let output = run_script(
                &cluster.dev.cli,
                arguments,
                "busybox id -u; busybox grep -c '^Cap.*0000000000000000' /proc/self/status",
            );
            assert_eq!(text(&output.stdout), format!("{user}\n5\n"), "{output:?}");
        }
    }
    cluster.end();
}
