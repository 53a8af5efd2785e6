//! Full disks: the error names the path and the remedy, acknowledged changes are kept, and work continues when there is space.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bellows_testkit::{isolation, needs};
use serde_json::Value;

use crate::executable::{Outcome, command, outcome};
use crate::image_support::{Compression, Layer, TestImage};
use crate::servers::{self, Disk, ServerProcess, TIMEOUT, check, controller};

const MIB: u64 = 1 << 20;

/// Returns random bytes, which do not compress.
fn noise(seed: u64) -> impl Iterator<Item = u8> {
    let mut draw = seed;
    std::iter::repeat_with(move || {
        draw = draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (draw >> 56) as u8
    })
}

/// Creates an image of 2 MiB.
fn image(folder: &Path) -> PathBuf {
    let content: Vec<u8> = noise(1).take(2 * MIB as usize).collect();
    let layout = folder.join("layout");
    let layers = [Layer::default().file("app", &content).finish()];
    TestImage::new(&layers, Compression::Gzip).write_layout(&layout, "1").expect("a temporary folder");
    layout
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").file_name());
    entries.map(|name| name.to_string_lossy().into_owned()).collect()
}

fn load(controller: &ServerProcess, layout: &Path, temporary: &Path) -> Outcome {
    let mut load = controller.command(&["image", "load", layout.to_str().expect("UTF-8"), "--name", "web"]);
    load.env("TMPDIR", temporary);
    outcome(load)
}

#[test]
fn while_an_image_is_loaded() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let layout = image(home.path());
    let client_disk = Disk::mount(home.path().join("ours"), 8 * MIB);
    let controller_disk = Disk::mount(home.path().join("theirs"), 8 * MIB);
    let store = controller_disk.0.join("store");
    let more = ["--store", store.to_str().expect("UTF-8")];
    let controller = controller(&home.path().join("state"), &more).expect("it starts");
    let images = || controller.run(&["image", "ls", "-o", "json"]).json();

    let full = client_disk.fill(MIB);
    let rejected = load(&controller, &layout, &client_disk.0);
    check(&rejected, 1, &["was not loaded", "No space left on device", "the disk is full", "hint: set $TMPDIR"]);
    assert_eq!(names(&client_disk.0).len(), 1, "nothing is left behind");
    full.remove();

    let full = controller_disk.fill(MIB);
    let rejected = load(&controller, &layout, &client_disk.0);
    check(
        &rejected,
        1,
        &[store.to_str().expect("UTF-8"), "No space left on device", "free space on the controller's disk"],
    );
    assert_eq!(images().as_array().map(Vec::len), Some(0), "no incomplete image");
    assert_eq!(names(&store.join("tmp")), [""; 0], "its space is free again");
    assert_eq!(names(&client_disk.0), [""; 0], "nothing is left behind");
    full.remove();

    let loaded = load(&controller, &layout, &client_disk.0);
    assert_eq!(loaded.code, 0, "it works with free space: {loaded:?}");
    assert_eq!(images().as_array().map(Vec::len), Some(1));
    controller.stop();
}

/// Returns an app file of 200 KiB.
fn large(number: u64) -> String {
    let letters: String = noise(number).take(200 << 10).map(|byte| char::from(b'0' + byte % 64)).collect();
    let (one, other) = letters.split_at(100 << 10);
    let quoted = |text: &str| text.replace('\'', "x");
    format!("name: web\nimage: web\nenv: {{A: '{}', B: '{}'}}\n", quoted(one), quoted(other))
}

fn generation(controller: &ServerProcess) -> u64 {
    let apps = controller.run(&["apps", "-o", "json"]).json();
    apps[0]["generation"].as_u64().unwrap_or_else(|| panic!("no generation in {apps}"))
}

#[test]
fn while_the_log_is_written() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let disk = Disk::mount(home.path().join("disk"), 64 * MIB);
    let (state, layout) = (disk.0.join("state"), image(home.path()));
    let store = home.path().join("store");
    let more = ["--store", store.to_str().expect("UTF-8")];
    let first = controller(&state, &more).expect("it starts");
    assert_eq!(load(&first, &layout, home.path()).code, 0);
    let file = home.path().join("app.yaml");
    let apply = |number| {
        fs::write(&file, large(number)).expect("a temporary file");
        first.run(&["apply", "-f", file.to_str().expect("UTF-8"), "-o", "json"])
    };
    let generation_of = |done: &Outcome| done.json()[0]["generation"].as_u64().unwrap_or_else(|| panic!("{done:?}"));
    let mut acknowledged = generation_of(&apply(0));
    let full = disk.fill(MIB);
    let rejected = (1..300).find_map(|number| {
        let done = apply(number);
        match done.code {
            0 => acknowledged = generation_of(&done),
            _ => return Some(done),
        }
        None
    });
    let rejected = rejected.expect("a disk has an end");
    assert!([1, 3].contains(&rejected.code), "not acknowledged: {rejected:?}");
    let ended = first.wait();
    let path = state.join("raft");
    check(&ended, 1, &[path.to_str().expect("UTF-8"), "free space", "nothing acknowledged is lost"]);

    let rest = disk.fill(0);
    let again = match controller(&state, &more) {
        Ok(up) => panic!("it still works a full disk: {}", up.ready),
        Err(again) => again,
    };
    check(&again, 1, &[state.to_str().expect("UTF-8"), "free space"]);
    full.remove();
    rest.remove();
    let recovered = controller(&state, &more).expect("it works with free space");
    let found = generation(&recovered);
    assert!((acknowledged..=acknowledged + 1).contains(&found), "{acknowledged} were acknowledged, {found} are there");
    let done = recovered.run(&["scale", "web", "7", "-o", "json"]);
    assert_eq!((done.code, done.json()["generation"].as_u64()), (0, Some(found + 1)));
    recovered.stop();
}

/// Creates an image with busybox.
fn busybox(folder: &Path) -> PathBuf {
    let program = fs::read(needs::static_busybox()).expect("a program");
    let layer = Layer::default().folder("bin", 0o755);
    let mut layer = layer.raw(b"bin/busybox", b'0', 0o755, b"", program.len() as u64, &program);
    layer = layer.symlink("bin/sleep", "busybox");
    let layout = folder.join("layout");
    TestImage::new(&[layer.finish()], Compression::Gzip).write_layout(&layout, "1").expect("a temporary folder");
    layout
}

fn agent(controller: &ServerProcess, state: &Path, store: &Path) -> Command {
    let mut agent = command(Path::new("/nonexistent"), &["agent", "-o", "json", "--name", "bad-disk", "--state"]);
    agent.arg(state).arg("--store").arg(store);
    agent.args(["--controller", controller.field("controller").trim_start_matches("https://")]);
    agent.args(["--token", &controller.field("token"), "--subnet", "10.194.0.0/24", "--uid-base", "1610612736"]);
    agent.args(["--cpu", "2", "--memory", "1Gi"]).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    agent
}

/// Repeats a command until `wanted` returns a value.
fn until<T>(what: &str, controller: &ServerProcess, words: &[&str], wanted: impl Fn(&Value) -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        let answer = controller.run(&[words, &["-o", "json"]].concat());
        assert_eq!(answer.code, 0, "{what}: {answer:?}");
        if let Some(found) = wanted(&answer.json()) {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "{what}: {answer:?}");
        std::thread::park_timeout(Duration::from_millis(100));
    }
}

/// Returns the reason of a replica that could not start.
fn failed_start(controller: &ServerProcess) -> String {
    until("an order that ended with its reason", controller, &["replicas", "web", "--ended"], |replicas| {
        let ended = replicas.as_array()?.iter().find(|replica| !replica["ended"].is_null())?;
        Some(ended.to_string())
    })
}

fn check_reason(reason: &str, folder: &Path, remedy: &str) {
    let folder = folder.to_str().expect("a temporary path is UTF-8");
    assert!([folder, remedy, "No space left on device"].iter().all(|text| reason.contains(text)), "{reason}");
}

#[test]
fn while_a_replica_starts() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let layout = busybox(home.path());
    let disk = Disk::mount(home.path().join("disk"), 16 * MIB);
    let images = Disk::mount(home.path().join("images"), 16 * MIB);
    let controller = controller(&home.path().join("controller"), &[]).expect("it starts");
    assert_eq!(load(&controller, &layout, home.path()).code, 0);
    let (state, store) = (disk.0.join("agent"), images.0.join("store"));
    let agent = servers::start(agent(&controller, &state, &store)).expect("it joins");
    let file = home.path().join("app.yaml");
    let yaml =
        "name: web\nimage: web\ncommand: [/bin/sleep, '10000']\nresources: {cpu: 20m, memory: 16Mi}\nstop_grace: 0s\n";
    fs::write(&file, yaml).expect("a temporary file");

    let full = images.fill(0);
    let applied = controller.run(&["apply", "-f", file.to_str().expect("UTF-8")]);
    assert_eq!(applied.code, 0, "apply does not check the disk: {applied:?}");
    check_reason(&failed_start(&controller), &store, "remove images");
    assert_eq!(names(&store.join("tmp")), [""; 0], "no incomplete file");
    full.remove();
    let waited = controller.run(&["scale", "web", "1", "--wait", "--timeout", "300s"]);
    assert_eq!(waited.code, 0, "it works with free space: {waited:?} {}", agent.stderr());

    let full = disk.fill(0);
    until("the node reports it", &controller, &["nodes"], |nodes| {
        (nodes[0]["limited_by"] == "disk space").then_some(())
    });
    assert_eq!(controller.run(&["scale", "web", "2"]).code, 0, "apply does not check the disk");
    until("the app names the cause", &controller, &["explain", "web"], |answers| {
        answers.to_string().contains("(bad-disk) with a full disk: free space").then_some(())
    });
    until("the old copy runs on", &controller, &["replicas", "web"], |replicas| {
        replicas.as_array()?.iter().any(|replica| replica["ready"] == true).then_some(())
    });
    until("the agent lives", &controller, &["nodes"], |nodes| (nodes[0]["liveness"] == "up").then_some(()));
    full.remove();
    let waited = controller.run(&["scale", "web", "3", "--wait", "--timeout", "300s"]);
    assert_eq!(waited.code, 0, "it works with free space: {waited:?} {}", agent.stderr());
    assert_eq!(controller.run(&["rm", "web", "--wait", "--timeout", "60s"]).code, 0);
    assert_eq!(agent.stop().code, 0);
    controller.stop();
}
