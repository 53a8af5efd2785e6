//! Runs the collector's rounds by hand, on files that are written as a container's init writes them.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use bellows_agent_core::Fence;
use bellows_proto::ingress::AccessRecord;
use bellows_proto::types::{self, LogLine};
use serde_json::{Value, json};

use super::*;

/// In the past, because after a restart the files have their real times and must not look old.
const NOW: u64 = 1_700_000_000_000;

struct TestNode {
    folder: tempfile::TempDir,
    logs: Arc<AppLogs>,
    collector: Collector,
}

fn attempt(counter: u64) -> AttemptKey {
    (ReplicaId { fence: Fence { incarnation: 1, term: 1 }, counter }, 1)
}

impl TestNode {
    fn new() -> Self {
        Self::on(tempfile::tempdir().expect("a directory"))
    }

    fn on(folder: tempfile::TempDir) -> Self {
        let logs = Arc::new(AppLogs::new().expect("a descriptor"));
        Self { collector: Collector::new(logs.clone(), folder.path().join("logs"), "n1".to_owned()), folder, logs }
    }

    /// Starts a new collector without a last round, as after a crash.
    fn restart(self, replicas: &[u64]) -> Self {
        let mut node = Self::on(self.folder);
        let adopted = replicas.iter().map(|replica| LoggedAttempt {
            attempt: attempt(*replica),
            files: node.files(*replica),
            spec: None,
        });
        node.collector.resume(adopted.collect());
        node
    }

    fn files(&self, replica: u64) -> LogPaths {
        let path = |name| self.folder.path().join(format!("{replica}.{name}"));
        LogPaths { files: ["0", "1"].map(path), record: path("record") }
    }

    fn start(&self, app: &str, replica: u64, logs: types::LogOptions) {
        self.begin_file(replica, 0, 0);
        let spec = AppSpec { tenant: "shop".to_owned(), name: app.to_owned(), logs: Some(logs), ..AppSpec::default() };
        self.logs.add_attempt(LoggedAttempt {
            attempt: attempt(replica),
            files: self.files(replica),
            spec: Some(Arc::new(spec)),
        });
    }

    fn begin_file(&self, replica: u64, number: u64, start: u64) {
        fs::write(&self.files(replica).files[0], format!("#{number:020} {start:020}\n")).expect("writable");
    }

    /// Takes the time after [`NOW`], and the rest of the line.
    fn write(&self, replica: u64, at: u64, rest: impl AsRef<[u8]>) {
        let mut file = OpenOptions::new().append(true).open(&self.files(replica).files[0]).expect("it was started");
        file.write_all(&[format!("{} ", NOW + at).as_bytes(), rest.as_ref(), b"\n"].concat()).expect("writable");
    }

    fn round(&mut self, at: u64) {
        self.collector.round(|| Timestamp(NOW + at));
    }

    fn search(&self, app: &str) -> Option<LogSearch> {
        let series = self.logs.index().borrow().get(&AppKey::new("shop", app)?)?.output.clone();
        Some(LogSearch { series, selection: LineSelection::default() })
    }

    /// Also checks that reading backwards finds the same lines.
    fn lines(&self, app: &str) -> Vec<LogLine> {
        let Some(search) = self.search(app) else { return Vec::new() };
        let (mut forwards, mut backwards, mut position) = (Vec::new(), Vec::new(), 0);
        while let Some(block) = search.after(position).expect("readable") {
            position = block.position;
            forwards.extend(block.lines);
        }
        while let Some(block) = search.before(position).expect("readable") {
            position = block.position;
            backwards.extend(block.lines.into_iter().map(|(_, line)| line));
        }
        assert!(forwards.iter().eq(backwards.iter().rev()), "{} and {} lines", forwards.len(), backwards.len());
        forwards
    }

    fn texts(&self, app: &str) -> Vec<String> {
        self.lines(app).iter().map(|line| String::from_utf8_lossy(&line.text).into_owned()).collect()
    }

    fn stored(&self, app: &str, kind: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.folder.path().join("logs/shop").join(app)).expect("it has a log");
        let mut paths: Vec<_> = entries.map(|entry| entry.expect("readable").path()).collect();
        paths.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(kind)));
        paths.sort();
        paths
    }
}

#[test]
fn replicas_are_merged_by_time_and_a_later_line_waits_for_its_round() {
    let mut node = TestNode::new();
    (1..=2).for_each(|replica| node.start("web", replica, Default::default()));
    [(1, 1), (1, 4), (1, 11), (2, 2), (2, 3)]
        .into_iter()
        .for_each(|(replica, at)| node.write(replica, at, format!("stdout F {at}")));
    node.round(10);
    assert_eq!(node.texts("web"), ["1", "2", "3", "4"]);
    node.write(2, 10, "stdout F 10");
    node.round(20);
    assert_eq!(node.texts("web")[4..], ["10", "11"]);
}

#[test]
fn a_line_has_the_documented_fields_and_keeps_its_bytes() {
    let mut node = TestNode::new();
    node.start("web", 7, Default::default());
    node.write(7, 5, b"stderr F \"a\x1b\xff");
    let request = AccessRecord {
        at_unix_ms: NOW,
        client: "10.0.0.1".to_owned(),
        method: "GET".to_owned(),
        host: "shop.test".to_owned(),
        path: "/cart".to_owned(),
        status: 503,
        duration_us: 1_500,
        held_us: 1_300,
        replica: None,
    };
    let app = AppKey::new("shop", "web").map(|app| app.to_wire());
    node.logs.add_requests(AccessRecords { app, records: vec![request], dropped: 0 });
    node.round(10);
    let stored = |kind| {
        serde_json::from_slice::<Value>(&fs::read(&node.stored("web", kind)[0]).expect("readable")).expect("JSON")
    };
    let output = json!({
        "time": "2023-11-14T22:13:20.005Z", "tenant": "shop", "app": "web", "node": "n1", "replica": "1-1-7", "attempt": 1,
        "stream": "stderr", "message": "\"a\u{1b}\u{fffd}", "message_base64": "ImEb/w==", "offset": 28,
    });
    let access = json!({
        "time": "2023-11-14T22:13:20.000Z", "tenant": "shop", "app": "web", "node": "n1", "stream": "access",
        "message": "10.0.0.1 GET shop.test/cart 503 took=1.5ms held=1.3ms",
        "request": {
            "client": "10.0.0.1", "method": "GET", "host": "shop.test", "path": "/cart", "status": 503, "duration_ms": 1.5, "held_ms": 1.3,
        },
    });
    assert_eq!([stored("output"), stored("access")], [output, access]);
    assert_eq!(node.lines("web")[0].text, b"\"a\x1b\xff");
}

#[test]
fn parts_are_joined_up_to_a_limit_and_an_unfinished_line_comes_after_a_second() {
    let mut node = TestNode::new();
    node.start("web", 1, Default::default());
    // The bytes that take the most room in JSON.
    let part = [&b"stdout P "[..], &[1; 4_095], b"\xff"].concat();
    (0..10).for_each(|_| node.write(1, 1, &part));
    ["stdout F end", "stdout P a", "stderr F b", "stdout P wait"].into_iter().for_each(|rest| node.write(1, 2, rest));
    let shapes = |node: &TestNode| Vec::from_iter(node.lines("web").iter().map(|line| (line.text.len(), line.partial)));
    node.round(900);
    assert_eq!(shapes(&node), [(32 << 10, true), (8_195, false), (1, true), (1, false)]);
    node.round(1_100);
    assert_eq!(shapes(&node)[4..], [(4, true)]);
}

#[test]
fn a_restart_repeats_no_line_and_loses_none() {
    let mut node = TestNode::new();
    node.start("web", 1, Default::default());
    for (at, has_checkpoint) in [(1, false), (2, true), (3, false)] {
        node.write(1, at, format!("stdout F {at}"));
        node.round(at);
        if has_checkpoint {
            node.collector.maintain(Timestamp(NOW + at));
        }
        node.write(1, at, format!("stdout F {at} while the agent is down"));
        let last = node.stored("web", "output").pop().expect("a file");
        OpenOptions::new().append(true).open(last).and_then(|mut file| file.write_all(b"{\"time")).expect("writable");
        node = node.restart(&[1]);
    }
    node.round(4);
    let expected = (1..=3).flat_map(|at| [at.to_string(), format!("{at} while the agent is down")]);
    assert_eq!(node.texts("web"), Vec::from_iter(expected));
}

#[test]
fn an_app_pushes_out_only_its_own_lines_and_they_do_not_return_after_a_restart() {
    let mut node = TestNode::new();
    let small = types::LogOptions { max_bytes: Some(1 << 20), ..Default::default() };
    [("calm", 1), ("loud", 2), ("loud", 3)].into_iter().for_each(|(app, replica)| node.start(app, replica, small));
    node.write(1, 0, "stdout F kept");
    node.write(2, 0, "stdout F pushed out");
    (0..3_000).for_each(|number| node.write(3, 1, format!("stdout F {number:01000}")));
    node.round(1);
    assert_eq!(node.texts("calm"), ["kept"]);
    assert_ne!(node.texts("loud").last(), Some(&format!("{:01000}", 2_999)), "one round copies only a share");
    let mut node = node.restart(&[1, 2, 3]);
    (2..5).for_each(|at| node.round(at));
    let numbers: Vec<u64> = node.texts("loud").iter().map(|text| text.parse().expect("a number")).collect();
    assert!(numbers.iter().copied().eq(numbers[0]..3_000) && (700..900).contains(&numbers.len()), "{}", numbers.len());
    assert_eq!(node.texts("calm"), ["kept"]);
}

#[test]
fn a_container_is_forgotten_after_its_last_line_and_its_app_after_the_age_limit() {
    let mut node = TestNode::new();
    node.start("web", 1, types::LogOptions { max_age_ms: Some(60_000), ..Default::default() });
    node.write(1, 5, "stdout F last words");
    let is_forgotten = Arc::new(AtomicBool::new(false));
    let flag = is_forgotten.clone();
    node.logs.release(attempt(1), move || flag.store(true, Ordering::Relaxed));
    let states = [4, 5].map(|at| {
        node.round(at);
        (is_forgotten.load(Ordering::Relaxed), node.texts("web").len())
    });
    assert_eq!(states, [(false, 0), (true, 1)]);
    node.collector.maintain(Timestamp(NOW + 60_000));
    assert_eq!(node.texts("web"), ["last words"]);
    node.collector.maintain(Timestamp(NOW + 60_010));
    assert!(node.search("web").is_none() && !node.folder.path().join("logs/shop").exists());
}

#[test]
fn the_leaders_options_replace_those_of_a_running_replica() {
    let mut node = TestNode::new();
    let logs = Some(types::LogOptions { max_age_ms: Some(60_000), ..Default::default() });
    node.logs.set_options(
        true,
        &[Entrance { app: 1, tenant: "shop".to_owned(), name: "web".to_owned(), logs, ..Entrance::default() }],
        &[],
    );
    node.start("web", 1, Default::default());
    node.write(1, 0, "stdout F old");
    node.round(0);
    node.collector.maintain(Timestamp(NOW + 61_000));
    node.write(1, 62_000, "stdout F new");
    node.round(62_000);
    assert_eq!(node.texts("web"), ["new"]);
}

#[test]
fn overwritten_output_and_a_failed_write_leave_no_silent_gap() {
    let mut node = TestNode::new();
    node.start("web", 1, Default::default());
    node.begin_file(1, 2, 5_000);
    node.write(1, 1, "stdout F later");
    let obstacle = node.folder.path().join("logs");
    fs::write(&obstacle, "").expect("writable");
    let app = AppKey::new("shop", "web").map(|app| app.to_wire());
    let requests = AccessRecords { app, records: vec![AccessRecord::default(); 2], dropped: 3 };
    node.logs.add_requests(requests.clone());
    node.round(1);
    fs::remove_file(obstacle).expect("it is there");
    node.logs.add_requests(AccessRecords { dropped: 0, ..requests });
    node.round(2);
    let access = fs::read_to_string(&node.stored("web", "access")[0]).expect("readable");
    assert!(access.lines().count() == 3 && access.contains("\"5 requests are missing"), "{access}");
    let texts = node.texts("web");
    assert!(
        texts.len() == 2 && texts[0].starts_with("5000 bytes of the replica's own log files") && texts[1] == "later",
        "{texts:?}"
    );
}

#[test]
fn a_file_that_an_operator_has_deleted_is_reported_as_a_gap() {
    let mut node = TestNode::new();
    node.start("web", 1, Default::default());
    node.write(1, 1, "stdout F deleted");
    node.round(1);
    fs::remove_dir_all(node.folder.path().join("logs")).expect("it is there");
    node.write(1, 2, "stdout F next");
    node.round(2);
    assert_eq!(node.texts("web"), ["next"]);
    assert!(
        node.search("web").and_then(|search| search.after(0).expect("readable")).is_some_and(|block| block.has_gap)
    );
}

#[test]
fn output_that_is_deleted_while_the_disk_fails_leaves_a_note() {
    let mut node = TestNode::new();
    node.start("web", 1, Default::default());
    node.write(1, 1, "stdout F last words");
    let obstacle = node.folder.path().join("logs");
    fs::write(&obstacle, "").expect("writable");
    node.logs.release(attempt(1), || ());
    node.round(1);
    node.collector.finish_releases(std::time::Instant::now() + std::time::Duration::from_secs(60));
    node.round(2);
    node.collector.maintain(Timestamp(NOW + 2));
    fs::remove_file(obstacle).expect("it is there");
    (3..5).for_each(|at| node.round(at));
    let texts = node.texts("web");
    assert!(texts.len() == 1 && texts[0].starts_with("the last output of 1 former replica is missing"), "{texts:?}");
}

#[tokio::test]
async fn a_reader_learns_that_the_copy_is_behind() {
    let mut node = TestNode::new();
    node.start("web", 1, Default::default());
    (0..2_000).for_each(|number| node.write(1, 1, format!("stdout F {number:01000}")));
    let logs = node.logs.clone();
    let app = AppKey::new("shop", "web").expect("valid names");
    for expected in [Some(Timestamp(NOW + 1)), None] {
        assert_eq!(tokio::join!(biased; logs.flush(&app), async { node.round(2) }).0, expected);
    }
}

#[test]
fn a_pattern_ignores_line_ends_and_joins_no_parts() {
    let mut node = TestNode::new();
    node.start("web", 1, Default::default());
    ["stdout F a\r", "stdout P b", "stderr F \r"].into_iter().for_each(|rest| node.write(1, 1, rest));
    node.round(1);
    for (pattern, text) in [("a$", "a\r"), ("^$", "\r"), ("b", "b")] {
        let mut search = node.search("web").expect("it has a log");
        search.selection.pattern = bellows_types::log_pattern::compile(pattern).expect("it is valid");
        let lines = search.after(0).expect("readable").expect("a block").lines;
        assert_eq!(Vec::from_iter(lines.iter().map(|line| (&*line.text, line.partial))), [(text.as_bytes(), false)]);
    }
}
