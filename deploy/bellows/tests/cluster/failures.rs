//! Apps that run out of memory or crash, and drained nodes.

use super::support::events::Events;
use super::support::{http, machine};
use super::together::{shell, until_prints};
use super::*;

/// Returns the reasons of these events of an app.
fn reasons<'e>(events: &'e [Value], app: &'e str, kind: &'e str) -> impl Iterator<Item = &'e str> {
    let wanted = events.iter().filter(move |event| event["app"] == app && event["kind"] == kind);
    wanted.filter_map(|event| event["reason"]["text"].as_str())
}

#[test]
fn an_out_of_memory_kill_is_reported() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    // The shell must hold 64 MiB of text but may use only 16 MiB.
    let yaml = "name: eater\nimage: busybox\nresources: {cpu: 500m, memory: 16Mi}\n\
        command: [sh, -c, \"x=$(dd if=/dev/zero bs=1M count=64 | tr '\\\\0' x); sleep 1000\"]\n";
    bench.dev.cli.apply(yaml, &[]);
    let mut events = Events::follow(&bench.dev.cli);
    events.until("an end for want of memory", TIMEOUT, |received| {
        reasons(received, "eater", "ended").any(|why| why.contains("out of memory")).then_some(())
    });
    drop(events);
    let explained = bench.dev.cli.json(&["explain", "eater"]).to_string();
    assert!(explained.contains("memory"), "{explained}");
    bench.end();
}

#[test]
fn a_crash_loop_backs_off_with_its_exit_code() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    bench.dev.cli.apply(&app("crasher", "[sh, -c, \"exit 7\"]", "replicas: 1"), &[]);
    let mut events = Events::follow(&bench.dev.cli);
    let received = events.until("the end of a copy that crashed too often", TIMEOUT, |received| {
        reasons(received, "crasher", "ended").any(|why| why.contains("exit code 7")).then(|| received.to_vec())
    });
    // An attempt that ends between two reports has no event `started`, so the single pauses cannot be measured.
    let first = |kind| received.iter().find(|event| event["app"] == "crasher" && event["kind"] == kind).expect(kind);
    let [placed, restarted, ended] = ["placed", "restarted", "ended"].map(first);
    assert!(restarted["replica"] == placed["replica"] && ended["replica"] == placed["replica"], "{received:#?}");
    let [from, until] = [placed, ended].map(|event| event["at_unix_ms"].as_u64().expect("a time"));
    // The pauses last 200, 400, 800 and 1,600 ms.
    assert!(until - from > 2_900, "each pause is twice as long: {received:#?}");
    drop(events);
    let explained = bench.dev.cli.json(&["explain", "crasher"]).to_string();
    assert!(explained.contains("the next replica starts in"), "{explained}");
    bench.end();
}

#[test]
fn a_restart_keeps_the_files_and_a_stale_lock_gets_a_new_replica() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let command = "[sh, -ec, 'mkdir /lock; echo -n x >>/starts; exec httpd -f -h /www']";
    cli.apply(&app("queue", command, "ports: [80]\nroutes: [{path: /}]"), &["--wait"]);
    let first = field(&cli.replicas("queue")[0], "id");
    let state = "echo $BELLOWS_REPLICA $(cat /starts).";

    shell(cli, "queue", "echo -n order >/www/1; busybox rmdir /lock; kill -9 2");
    until_prints(cli, "queue", state, &format!("{first} xx."));
    assert_eq!(http::body(([127, 0, 0, 1], 8080).into(), "/1"), "order");

    shell(cli, "queue", "kill -9 2");
    until_prints(cli, "queue", state, " x.");
    assert_ne!(field(&cli.replicas("queue")[0], "id"), first);
    bench.end();
}

#[test]
fn a_drained_node_ends_without_replicas() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "3"]);
    let cli = &bench.dev.cli;
    cli.apply(&sleeper("web", 9), &["--wait"]);
    assert_eq!(distinct(&cli.replicas("web"), "node").len(), 3);
    cli.json(&["drain", "node-2"]);
    let mut events = Events::follow(cli);
    events.until("9 ready replicas, none on node-2", TIMEOUT, |_| {
        let replicas = cli.replicas("web");
        let moved = replicas.iter().all(|row| row["node"] != "node-2");
        (moved && ready(&replicas) == 9).then_some(())
    });
    drop(events);
    bench.end();
}
