//! The state folder of a controller of the first release, opened by today's executable.

use std::path::Path;

use super::super::support::cli::{Cli, field};
use super::super::support::cluster_processes::ClusterProcess;
use super::json::changed_values;
use super::{Release, words};

/// Sentences may be worded anew, and these figures depend on the moment or on the place.
const VARIES: [&str; 9] =
    ["explanations", "text", "question", "answer", "facts", "load_age_ms", "controller", "dashboard", "term"];

/// Today's controller on the released state folder.
fn controller(state: &Path) -> (ClusterProcess, Cli) {
    Release::FIRST.unpack("controller", &state.join("controller"));
    let folder = state.join("controller").into_os_string();
    let mut arguments: Vec<_> = ["controller", "--output", "json", "--listen", "127.0.0.1:0"].map(Into::into).into();
    arguments.extend(["--dashboard", "127.0.0.1:0", "--allow-capability", "sys_nice"].map(Into::into));
    arguments.extend(["--allow-call", "io_uring_setup", "--state"].map(Into::into));
    arguments.push(folder);
    let (controller, ready) = ClusterProcess::start("controller", arguments, state.join("log"));
    let cli = Cli::new(Path::new(&field(&ready, "credential")));
    (controller, cli)
}

#[test]
fn a_released_controller_state_gives_the_same_answers() {
    let state = tempfile::tempdir().expect("a temporary folder");
    let (_controller, cli) = controller(state.path());
    let mut differences = Vec::new();
    for (command, released) in Release::FIRST.outputs("data/answers") {
        differences.extend(changed_values(&command, &released, &cli.json(&words(&command)), &VARIES));
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
