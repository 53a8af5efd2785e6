//! The state folder of a controller of the first release, opened by today's executable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use serde_json::Value;

use super::super::support::cli::{Cli, field};
use super::super::support::cluster_processes::ClusterProcess;
use super::super::support::http;
use super::json::changed_values;
use super::{Release, utf8, words};

/// Sentences may be worded anew, and these figures depend on the moment or on the place.
const VARIES: [&str; 9] =
    ["explanations", "text", "question", "answer", "facts", "load_age_ms", "controller", "dashboard", "term"];

/// Today's controller on the released state folder.
fn controller(state: &Path) -> (ClusterProcess, Cli, Value) {
    Release::FIRST.unpack("controller", &state.join("controller"));
    let folder = state.join("controller").into_os_string();
    let mut arguments: Vec<_> = ["controller", "--output", "json", "--listen", "127.0.0.1:0"].map(Into::into).into();
    arguments.extend(["--dashboard", "127.0.0.1:0", "--allow-capability", "sys_nice"].map(Into::into));
    arguments.extend(["--allow-call", "io_uring_setup", "--state"].map(Into::into));
    arguments.push(folder);
    let (controller, ready) = ClusterProcess::start("controller", arguments, state.join("log"));
    let cli = Cli::new(Path::new(&field(&ready, "credential")));
    (controller, cli, ready)
}

#[test]
fn a_released_controller_state_gives_the_same_answers() {
    let state = tempfile::tempdir().expect("a temporary folder");
    let (_controller, cli, _) = controller(state.path());
    let mut differences = Vec::new();
    for (command, released) in Release::FIRST.outputs("data/answers") {
        differences.extend(changed_values(&command, &released, &cli.json(&words(&command)), &VARIES));
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

/// The digest of a spec decides whether replicas are replaced: one that changes with an upgrade would restart every app.
#[test]
fn a_released_app_file_changes_nothing_when_it_is_applied_again() {
    let state = tempfile::tempdir().expect("a temporary folder");
    let (_controller, cli, _) = controller(state.path());
    let rows = cli.json(&["apply", "-f", utf8(&Release::FIRST.path("apps.yaml"))]);
    let changed: BTreeMap<String, bool> =
        rows.as_array().expect("a list").iter().map(|row| (field(row, "app"), row["changed"] == true)).collect();
    let again: BTreeSet<&str> = changed.iter().filter(|(_, changed)| **changed).map(|(app, _)| app.as_str()).collect();
    // `exits` had been removed.
    assert_eq!(again, BTreeSet::from(["exits"]), "{rows}");
}

#[test]
fn released_metrics_are_still_there() {
    let state = tempfile::tempdir().expect("a temporary folder");
    let (_controller, _, ready) = controller(state.path());
    let page: SocketAddr =
        field(&ready, "dashboard").trim_start_matches("http://").parse().expect("the page has an address");
    let released = Release::FIRST.text("offered/metrics.txt");
    // A new leader counts nodes and replicas when the nodes have reported, or when it has given them up.
    crate::eventually(|| {
        let metrics = http::body(page, "/metrics");
        let today: BTreeSet<&str> = metrics.lines().filter_map(|line| Some(line.rsplit_once(' ')?.0)).collect();
        let missing: Vec<&str> = released.lines().filter(|name| !today.contains(name)).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("renamed or removed: {missing:#?}")) }
    });
}
