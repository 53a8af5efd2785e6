//! Following a log loses and repeats no line across rotations, attempts and restarts, and reports what a slow reader missed.
//!
//! The app writes numbered lines on request, so that the test decides how far it is ahead of the reader.

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::support::cli::{Cli, text};
use super::support::cluster_processes::ClusterProcesses;
use super::support::machine;
use super::support::{events::Events, http};
use super::*;

/// Writes the lines `from` to `from + count - 1`. `die` makes the server crash.
const SERVER: &str = r#"
mkdir -p /w/cgi-bin
cat > /w/cgi-bin/write <<'END'
#!/bin/sh
i=${QUERY_STRING%-*}; end=$((i + ${QUERY_STRING#*-}))
while [ $i -lt $end ]; do printf 'line %0WIDTHd\n' $i >&2; i=$((i + 1)); done
printf 'Content-Type: text/plain\r\n\r\nwritten\n'
END
cat > /w/cgi-bin/die <<'END'
#!/bin/sh
kill -9 2
END
busybox chmod 755 /w/cgi-bin/write /w/cgi-bin/die
exec httpd -f -p 8080 -h /w
"#;

/// Digits of the line number.
const WIDTH: usize = 80;

/// Bytes of each line in the log: time (13 digits until the year 2286), stream, tag, text, end.
const RAW_BYTES: u64 = 13 + " stderr F line ".len() as u64 + WIDTH as u64 + 1;

/// Size of each log: two files of half of it.
const LOG_BYTES: u64 = 64 << 10;

/// Two bursts fit into one file. Besides the current file, one complete file is always kept.
const BURST: u64 = LOG_BYTES / 2 / RAW_BYTES / 2;

fn server() -> String {
    let script = SERVER.replace("WIDTH", &WIDTH.to_string()).replace('\n', "\n    ");
    format!(
        "name: web\nimage: busybox\nreplicas: 1\nports: [8080]\n\
         resources: {{cpu: 500m, memory: 32Mi, processes: 16, scratch: 1Mi, log: {LOG_BYTES}}}\n\
         command:\n  - sh\n  - -c\n  - |{script}\n"
    )
}

/// A running `bellows logs -f`.
struct Follower {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStdout>>,
    next: u64,
}

impl Follower {
    fn of(cli: &Cli, replica: &str) -> Self {
        let mut child = cli.command(&["logs", replica, "-f"]).spawn().expect("the executable was built");
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        Self { child, lines, next: 0 }
    }

    /// Returns the number of the next line.
    fn number(&mut self) -> u64 {
        let line = self.lines.next().unwrap_or_else(|| panic!("the log ended: {}", log_tail(&mut self.child)));
        let line = line.expect("readable");
        line.strip_prefix("line ")
            .and_then(|number| number.parse().ok())
            .unwrap_or_else(|| panic!("not a line: {line}"))
    }

    /// Reads up to this line and checks that each occurs exactly once.
    fn read_to(&mut self, end: u64) {
        while self.next < end {
            let number = self.number();
            assert_eq!(number, self.next, "after {} lines", self.next);
            self.next += 1;
        }
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().try_into().expect("process ids are small")), signal).expect("it runs");
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        // Also kills a stopped process.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn log_tail(child: &mut Child) -> String {
    let mut output = Vec::new();
    let _ = child.kill();
    let _ = child.stderr.take().map(|mut stderr| stderr.read_to_end(&mut output));
    text(&output)
}

/// Returns the id and address of the ready replica of this attempt.
fn ready_copy(cli: &Cli, attempt: u64) -> (String, SocketAddr) {
    let mut events = Events::follow(cli);
    events.until(&format!("attempt {attempt} is ready"), TIMEOUT, |_| {
        let rows = cli.replicas("web");
        let row = rows.iter().find(|row| row["ready"] == Value::Bool(true) && row["attempt"] == attempt)?;
        Some((field(row, "id"), address(row, 8080)))
    })
}

fn write(at: SocketAddr, from: u64, count: u64) {
    assert_eq!(http::body(at, &format!("/cgi-bin/write?{from}-{count}")), "written\n");
}

#[test]
fn a_follower_has_every_line_once_across_rotations_and_a_crash() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    cli.apply(&server(), &["--wait"]);
    let (id, at) = ready_copy(cli, 1);
    let mut follower = Follower::of(cli, &id);
    // Causes about ten rotations.
    for _ in 0..40 {
        write(at, follower.next, BURST);
        follower.read_to(follower.next + BURST);
    }
    // The server exits before it responds.
    let _ = http::get(at, "/cgi-bin/die");
    let (same, at) = ready_copy(cli, 2);
    assert_eq!(same, id, "restarted in place");
    for _ in 0..4 {
        write(at, follower.next, BURST);
        follower.read_to(follower.next + BURST);
    }
    let last = |arguments: &[&str]| text(&cli.run(&[&["logs", &id], arguments].concat()).stdout);
    let line = |number: u64| format!("line {number:0WIDTH$}\n");
    assert_eq!(last(&["--tail", "2"]), [line(follower.next - 2), line(follower.next - 1)].concat());
    assert_eq!(last(&["--previous", "--tail", "1"]), line(40 * BURST - 1));
    assert_eq!(last(&["--since", "1000d"]).lines().next(), Some(line(40 * BURST).trim_end()), "of the latest attempt");
    drop(follower);
    bench.end();
}

#[test]
fn a_slow_follower_learns_how_much_it_missed() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    cli.apply(&server(), &["--wait"]);
    let (id, at) = ready_copy(cli, 1);
    let mut follower = Follower::of(cli, &id);
    write(at, 0, 1);
    follower.read_to(1);
    follower.signal(Signal::SIGSTOP);
    // More than all buffers between app and reader hold, in requests that end in time.
    const PART: u64 = 4_000;
    let end = 1 + 40 * PART;
    (0..40).for_each(|part| write(at, 1 + part * PART, PART));
    follower.signal(Signal::SIGCONT);
    let mut missing = 0;
    while follower.next < end {
        let number = follower.number();
        assert!(number >= follower.next, "line {number} after line {}", follower.next - 1);
        missing += number - follower.next;
        follower.next = number + 1;
    }
    let output = log_tail(&mut follower.child);
    let notices =
        output.lines().filter_map(|line| line.strip_prefix("warning: ")?.split_once(" bytes of the log of replica "));
    let received: u64 = notices.filter_map(|(bytes, _)| bytes.parse::<u64>().ok()).sum();
    assert!(missing > 0, "nothing was too much for it: {output}");
    assert_eq!(received, missing * RAW_BYTES, "{missing} lines are missing: {output}");
    drop(follower);
    bench.end();
}

#[test]
fn a_follower_goes_on_after_the_controller_and_the_agent_were_killed() {
    machine(&["busybox"]);
    let mut parts = ClusterProcesses::start(1);
    let layout = images::busybox(parts.state());
    parts.cli.json(&["image", "load", layout.to_str().expect("temporary paths are text"), "--name", "busybox"]);
    parts.cli.apply(&server(), &["--wait"]);
    let (id, at) = ready_copy(&parts.cli, 1);
    let mut follower = Follower::of(&parts.cli, &id);
    let mut round = |follower: &mut Follower, kill: &mut dyn FnMut(&mut ClusterProcesses)| {
        write(at, follower.next, BURST);
        follower.read_to(follower.next + BURST / 2);
        kill(&mut parts);
        // Neither process is needed by the app. The kept log is longer than what the reader misses.
        write(at, follower.next + BURST - BURST / 2, BURST / 2);
        parts.all().for_each(|part| {
            if part.restart() {
                part.wait_until_ready();
            }
        });
        follower.read_to(follower.next + BURST - BURST / 2 + BURST / 2);
    };
    round(&mut follower, &mut |parts| parts.controller.kill());
    round(&mut follower, &mut |parts| parts.agents[0].kill());
    round(&mut follower, &mut |parts| parts.all().for_each(super::support::cluster_processes::ClusterProcess::kill));
    drop(follower);
    parts.cli.json(&["rm", "web", "--wait"]);
    parts.end();
}

#[test]
fn the_previous_attempt_of_an_app_is_that_of_its_restarted_replicas() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    cli.apply(&app("web", "[sh, -c, 'echo $BELLOWS_REPLICA; exec sleep 100000']", "replicas: 2"), &["--wait"]);
    cli.fails(&["logs", "web", "--previous"], "bellows logs web --all");

    let crashed = field(&cli.replicas("web")[0], "id");
    // The crash can stop this command too, so its result says nothing.
    cli.exec(&crashed, &["busybox", "killall", "sleep"]);
    let printed = eventually(|| {
        let output = cli.run(&["logs", "web", "--previous"]);
        output.status.success().then(|| text(&output.stdout)).ok_or_else(|| text(&output.stderr))
    });
    assert_eq!(printed, format!("{crashed}\n"));

    // Between two replicas, a crashing app has only stopped ones.
    cli.apply(&app("broken", "[sh, -c, 'echo boom; exit 1']", ""), &[]);
    eventually(|| {
        let log = text(&cli.run(&["logs", "broken", "--all"]).stdout);
        (log.matches("boom").count() >= 2).then_some(()).ok_or(log)
    });
    cli.json(&["scale", "broken", "0", "--wait"]);
    let output = cli.run(&["logs", "broken", "--previous"]);
    assert_eq!(text(&output.stdout), "boom\n", "{output:?}");
    cluster.end();
}
