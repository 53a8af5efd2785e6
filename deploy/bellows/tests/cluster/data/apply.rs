//! `apply` with several apps.

use super::*;
use crate::together::server;
use crate::{sleeper, with_busybox};

#[test]
fn a_refused_app_keeps_all_apps_from_being_stored() {
    machine(&["busybox", "mkfs.ext4"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let routed = |name| sleeper(name, 0) + "ports: [80]\nroutes: [{host: shop.test}]\n";
    let cases = [
        (routed("a"), routed("b"), "shop.test"),
        (sleeper("a", 0), sleeper("a", 1), "\\\"a\\\""),
        (database(""), database("").replace("name: db", "name: b"), "data"),
        (database(""), sleeper("b", 0) + "secrets: [missing]", "missing"),
    ];
    for (first, second, message) in cases {
        for flags in [&["--dry-run"][..], &[]] {
            let output =
                cli.run_with_input(&[&["apply", "-f", "-"], flags].concat(), &format!("{first}\n---\n{second}"));
            assert!(!output.status.success() && text(&output.stderr).contains(message), "{second}: {output:?}");
        }
    }
    assert!(cli.rows(&["apps"]).is_empty() && cli.rows(&["volume", "ls"]).is_empty());
    cluster.end();
}

#[test]
fn apps_are_awaited_together_and_a_rollback_fails_the_command() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let script = "[sh, -c, 'until busybox wget -qO- http://api:8080/; do sleep 1; done; exec httpd -f -p 80']";
    cli.apply(&format!("{}---\n{}", app("web", script, "ports: [80]"), server("min_ready: 1s")), WAIT);
    cli.apply(&server("min_ready: 1s\nrollback_after: 3s"), WAIT);
    let broken = server("min_ready: 1s\nrollback_after: 3s").replace("[httpd,", "['false',");
    let output = cli.run_with_input(&[&["apply", "-f", "-"], WAIT].concat(), &broken);
    assert!(output.status.code() == Some(1) && text(&output.stderr).contains("rolled back"), "{output:?}");
    cluster.end();
}

#[test]
fn unchanged_apps_write_nothing() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let (cli, log) = (&cluster.dev.cli, cluster.state.path().join("controller/raft"));
    let files: String = (0..200).map(|number| format!("---\n{}", sleeper(&format!("app-{number}"), 0))).collect();
    cli.apply(&files, WAIT);
    let before = contents(&log);
    let changes = cli.apply(&files, &[]);
    assert!(changes.as_array().is_some_and(|all| all.len() == 200 && all.iter().all(|one| one["changed"] == false)));
    assert!(contents(&log) == before, "the Raft log has changed");
    cluster.end();
}

fn contents(path: &Path) -> Vec<Vec<u8>> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| contents(&entry.path())).collect(),
        Err(_) => vec![std::fs::read(path).expect("a file")],
    }
}
