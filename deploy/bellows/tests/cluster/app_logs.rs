//! An app's log outlives its replicas, is merged across nodes, and can be collected.

use std::io::{BufRead, BufReader, Lines};
use std::process::{ChildStdout, Command};

use super::support::cli::{BELLOWS, BackgroundProcess, Cli, text};
use super::support::cluster_processes::ClusterProcesses;
use super::support::small_disk::SmallDisk;
use super::support::{http, machine};
use super::*;

const MANUAL: &str = include_str!("../../../../docs/reference/logs.md");

/// Its replicas greet, and then write what [`say`] gives them.
pub fn talker(name: &str, more: &str) -> String {
    let command = "[sh, -c, 'echo hello $BELLOWS_REPLICA; busybox mkfifo /in; exec cat 0<>/in']";
    app(
        name,
        command,
        &format!("min_ready: 100ms\nhealth: {{readiness: {{exec: [busybox, test, -p, /in], period: 100ms}}}}\n{more}"),
    )
}

pub fn say(cli: &Cli, replica: &str, words: &str) {
    let output = cli.exec(replica, &["sh", "-c", &format!("printf '{words}\\n' >/in")]);
    assert!(output.status.success(), "{output:?}");
}

pub fn ids(cli: &Cli, app: &str) -> Vec<String> {
    cli.replicas(app).iter().map(|row| field(row, "id")).collect()
}

#[track_caller]
fn logs(cli: &Cli, arguments: &[&str]) -> Vec<String> {
    let output = cli.run(&[&["logs"], arguments].concat());
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout).lines().map(str::to_owned).collect()
}

/// Waits until the app's newest line ends with these words.
fn until_logged(cli: &Cli, app: &str, words: &str) {
    eventually(|| {
        let last = logs(cli, &[app, "--all", "--tail", "1"]);
        last.iter().any(|line| line.ends_with(words)).then_some(()).ok_or(format!("{last:?}"))
    });
}

fn cluster(nodes: u8) -> ClusterProcesses {
    machine(&["busybox", "curl"]);
    let cluster = ClusterProcesses::start(nodes);
    load_busybox(&cluster.cli);
    cluster
}

/// A running `bellows logs APP -f`.
pub struct AppFollower {
    _process: BackgroundProcess,
    lines: Lines<BufReader<ChildStdout>>,
}

impl AppFollower {
    pub fn start(cli: &Cli, arguments: &[&str]) -> Self {
        let mut process = BackgroundProcess::start(&mut cli.command(&[&["logs", "-f"], arguments].concat()));
        Self { lines: BufReader::new(process.0.stdout.take().expect("stdout is piped")).lines(), _process: process }
    }

    pub fn next(&mut self) -> String {
        self.lines.next().expect("it goes on").expect("readable")
    }
}

#[test]
fn ended_replicas_are_merged_by_time_after_many_others_have_ended() {
    let mut cluster = cluster(2);
    let cli = &cluster.cli.clone();
    cli.apply(&talker("web", "replicas: 2\nmax_per_node: 1"), &["--wait"]);
    let [a, b] = ids(cli, "web").try_into().expect("two replicas");
    let said = [(&a, "one"), (&b, "two error"), (&a, "three Error"), (&b, "four")];
    for (replica, words) in said {
        say(cli, replica, words);
        until_logged(cli, "web", words);
    }
    let expected = said.map(|(replica, words)| format!("{replica} | {words}"));
    cli.apply(&app("once", "[echo, done]", "kind: job"), &["--wait"]);
    cli.json(&["scale", "web", "0", "--wait"]);
    // Each agent keeps the own files of 64 ended attempts.
    for _ in 0..4 {
        cli.apply(&sleeper("other", 40), &["--wait"]);
        cli.json(&["scale", "other", "0", "--wait"]);
    }
    assert_eq!(logs(cli, &["web", "--since", "2h"])[2..], expected);
    assert_eq!(logs(cli, &["web", "--since", "2h", "--tail", "3"]), expected[1..]);
    assert_eq!(logs(cli, &["web", "--grep", "(?i)error$"]), expected[1..3]);
    assert_eq!(logs(cli, &["web", "--replica", &a, "--no-prefix"]), [&format!("hello {a}"), "one", "three Error"]);
    assert_eq!(logs(cli, &[&b, "--tail", "2"]), ["two error", "four"]);
    assert_eq!(text(&cli.run(&["job", "logs", &field(&cli.rows(&["job", "ls"])[0], "run")]).stdout), "done\n");
    let timed = logs(cli, &["web", "once", "--all", "--timestamps"]);
    assert!(
        timed.len() == 7 && timed.is_sorted_by_key(|line| line.split(' ').next()) && timed[6].ends_with("| done"),
        "{timed:?}"
    );
    cli.fails(&["logs", "web", "--grep", "("], "unclosed group");
    cli.fails(&["logs", "wep", "--all"], "web");

    cli.json(&["rm", "web", "--wait"]);
    cluster.all().for_each(|process| process.kill());
    cluster.all().for_each(|process| process.start_again());
    cluster.until_ready(2);
    assert_eq!(logs(cli, &["web", "--all", "--tail", "4"]), expected);
    cluster.agents[0].kill();
    let partial = cli.run(&["logs", "web", "--all"]);
    assert_eq!((partial.status.code(), text(&partial.stdout).lines().count()), (Some(3), 3), "{partial:?}");
    assert!(text(&partial.stderr).contains("the lines on node node-1 are missing"), "{partial:?}");
    cluster.agents[0].start_again();
    cluster.end();
}

#[test]
fn a_follower_waits_at_zero_and_has_each_line_once_across_restarts() {
    let mut cluster = cluster(2);
    let cli = &cluster.cli.clone();
    cli.apply(&talker("web", "replicas: 0\nmax_per_node: 1"), &["--wait"]);
    let mut follower = AppFollower::start(cli, &["web", "--all"]);
    cli.json(&["scale", "web", "1", "--wait"]);
    let first = ids(cli, "web").remove(0);
    assert_eq!(follower.next(), format!("{first} | hello {first}"));
    // It prints the only replica without a prefix, and leaves out the ended one later.
    let mut current = AppFollower::start(cli, &["web"]);
    assert_eq!(current.next(), format!("hello {first}"));
    cli.json(&["scale", "web", "2", "--wait"]);
    let second = ids(cli, "web").into_iter().find(|id| *id != first).expect("a second replica");
    assert_eq!([follower.next(), current.next()], [(); 2].map(|()| format!("{second} | hello {second}")));
    for round in 0..3 {
        let process = cluster.all().nth(round).expect("three processes");
        process.kill();
        process.start_again();
        cluster.until_ready(2);
        for replica in [&first, &second] {
            eventually(|| cli.exec(replica, &["true"]).status.success().then_some(()).ok_or("no exec".to_owned()));
            say(cli, replica, &format!("round {round}"));
            assert_eq!(follower.next(), format!("{replica} | round {round}"));
        }
    }
    cli.json(&["restart", "web", "--wait"]);
    let mut later = AppFollower::start(cli, &["web", "--no-prefix"]);
    assert_eq!(
        BTreeSet::from([later.next(), later.next()]),
        ids(cli, "web").iter().map(|id| format!("hello {id}")).collect()
    );
    drop((follower, current, later));
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}

#[test]
fn the_access_log_has_the_held_time_and_rsyslog_collects_both_logs() {
    machine(&["rsyslogd"]);
    let cluster = cluster(1);
    let cli = &cluster.cli;
    let slow = "[sh, -c, 'echo \"it says \\\"hi\\\"\"; sleep 1; exec httpd -f -p 8080 -h /www']";
    let web = app(
        "web",
        slow,
        "ports: [8080]\nroutes: [{host: web.test}]\npolicy: {min: 0, max: 1, concurrency: {target: 4}}",
    );
    let get = |path: &str| http::curl(&["-H", "Host: web.test", &format!("http://{}{path}", cluster.ingresses[0])]);
    cli.apply(&(web + "logs: {access: true}\n"), &["--wait"]);
    eventually(|| Some(get("/?token=secret")).filter(|body| body == "busybox serves\n").ok_or("no route".to_owned()));
    get("/missing");
    let requests = eventually(|| {
        Some(logs(cli, &["web", "--access"])).filter(|lines| lines.len() == 2).ok_or("too few".to_owned())
    });
    let replica = &ids(cli, "web")[0];
    assert!(requests[0].starts_with(&format!("{replica} | 127.0.0.1 GET web.test/ 200 took=")), "{requests:?}");
    assert!(requests[1].contains(" GET web.test/missing 404 "), "{requests:?}");
    let held_ms =
        requests[0].rsplit_once("held=").and_then(|(_, held)| held.trim_end_matches("ms").parse::<f64>().ok());
    assert!(held_ms >= Some(1_000.0), "it waited for the replica's start: {requests:?}");
    assert_eq!(logs(cli, &["web", "--all", "--no-prefix"]), ["it says \"hi\""]);
    let api = format!(
        "{}/api/v1/tenants/default/apps/web/logs?access=true&grep=404",
        field(&cluster.controller.ready, "dashboard").trim_end_matches('/')
    );
    let token = field(&cli.json(&["api-token", "create", "reader", "--role=deployer"]), "token");
    assert_eq!(http::curl(&["-H", &format!("Authorization: Bearer {token}"), &api]), format!("{}\n", requests[1]));

    let work = tempfile::tempdir().expect("a temporary folder");
    let rsyslog = start_rsyslog(&cluster.state().join("node-1"), work.path());
    let collected = eventually(|| {
        let collected = fs::read_to_string(work.path().join("default.web.log")).unwrap_or_default();
        if collected.lines().count() == 3 { Ok(collected) } else { Err(collected) }
    });
    assert!(collected.contains(&format!("Z node-1 {replica} stdout it says \"hi\"\n")), "{collected}");
    assert!(
        collected.contains(&format!("Z node-1 {replica} access 127.0.0.1 GET web.test/missing 404")),
        "{collected}"
    );
    drop(rsyslog);
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}

/// Uses the configuration from the manual.
fn start_rsyslog(state: &std::path::Path, work: &std::path::Path) -> BackgroundProcess {
    let config =
        MANUAL.split("```rsyslog\n").nth(1).and_then(|rest| rest.split("```").next()).expect("the manual has one");
    let work_text = work.to_string_lossy();
    let config =
        config.replace("/var/lib/bellows/agent", &state.to_string_lossy()).replace("/var/log/apps", &work_text);
    fs::write(work.join("rsyslog.conf"), format!("global(workDirectory=\"{work_text}\")\n{config}")).expect("writable");
    BackgroundProcess::start(Command::new("rsyslogd").args(["-n", "-iNONE", "-f"]).arg(work.join("rsyslog.conf")))
}

#[test]
fn a_terminal_gets_control_characters_as_text_and_a_pipe_gets_the_bytes() {
    machine(&["script"]);
    let cluster = cluster(1);
    let cli = &cluster.cli;
    cli.apply(&talker("web", ""), &["--wait"]);
    say(cli, "web", "\\033[2J\\377 end");
    until_logged(cli, "web", " end");
    for flags in ["--tail 1", "--tail 1 --all --no-prefix"] {
        let piped = cli.command(&["logs", "web"]).args(flags.split(' ')).output().expect("it was built");
        assert_eq!(piped.stdout, b"\x1b[2J\xff end\n");
        let mut terminal = Command::new("script");
        terminal
            .args(["-qec", &format!("{BELLOWS} logs web {flags}"), "/dev/null"])
            .envs(cli.command(&[]).get_envs().filter_map(|(name, value)| Some((name, value?))));
        assert_eq!(text(&terminal.output().expect("it is installed").stdout), "\\u001b[2J\u{fffd} end\r\n");
    }
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}

#[test]
fn output_that_a_full_disk_has_lost_is_reported() {
    machine(&["busybox"]);
    let disk = SmallDisk::mount(64);
    let cluster = ClusterProcesses::start_changed(BELLOWS.as_ref(), 1, |arguments| {
        bellows_local::loopback::set_flag(arguments, "--state", disk.path());
    });
    let cli = &cluster.cli;
    load_busybox(cli);
    cli.apply(&talker("web", ""), &["--wait"]);
    until_logged(cli, "web", &ids(cli, "web")[0]);
    disk.fill();
    // It ends when the init has taken all but what two pipes hold.
    assert!(cli.exec("web", &["sh", "-c", "dd if=/dev/zero bs=4k count=100 >/in"]).status.success());
    disk.free();
    for flags in [&[][..], &["--grep", "nothing matches"]] {
        eventually(|| {
            let warnings = text(&cli.run(&[&["logs", "web"], flags].concat()).stderr);
            warnings.contains("output is missing, because the node's disk was full").then_some(()).ok_or(warnings)
        });
    }
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}

#[test]
fn an_unfinished_line_of_one_followed_app_is_ended_before_a_line_of_another() {
    let cluster = cluster(1);
    let cli = &cluster.cli.clone();
    cli.apply(&app("slow", "[sh, -c, 'printf waiting; exec sleep 1000']", ""), &["--wait"]);
    cli.apply(&talker("web", ""), &["--wait"]);
    until_logged(cli, "slow", "waiting");
    let mut follower = AppFollower::start(cli, &["slow", "web", "--no-prefix"]);
    let web = ids(cli, "web").remove(0);
    let mut lines = (0..100).map(|_| {
        say(cli, &web, "next");
        follower.next()
    });
    assert_eq!(lines.find(|line| line.contains("waiting")).as_deref(), Some("waiting"));
    for name in ["slow", "web"] {
        cli.json(&["rm", name, "--wait"]);
    }
    cluster.end();
}
