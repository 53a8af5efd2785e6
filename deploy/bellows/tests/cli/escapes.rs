//! Control characters from files, arguments and controllers are shown as text. JSON and printed app files keep their meaning.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bellows_appfile::is_terminal_control;
use tonic::Status;

use crate::executable::{Outcome, bellows, bellows_with_stdin, command, outcome};
use crate::mock_controller::MockController;

/// Clears the screen with ESC and with the C1 control CSI, and reverses what follows.
const RAW: &str = "\x1b[2J\u{9b}2J\u{202e}";
const SHOWN: &str = r"\u001b[2J\u009b2J\u202e";

fn check(outcome: &Outcome, shown: &str) {
    let all = outcome.full_output();
    assert!(!all.contains(|c| is_terminal_control(c) && c != '\n') && all.contains(shown), "{outcome:?}");
}

#[test]
fn errors_of_a_controller() {
    let mock = MockController::start();
    for words in [&["apps"][..], &["events"], &["explain", "web"], &["scale", "web", "1"], &["image", "ls"]] {
        mock.fail_next(Status::failed_precondition(format!("the registry answered {RAW}")));
        check(&mock.run(words), SHOWN);
    }
    mock.fail_next(Status::failed_precondition(RAW));
    let outcome = mock.run(&["apps", "-o", "json"]);
    check(&outcome, SHOWN);
    assert_eq!(outcome.error()["message"], RAW);
}

#[test]
fn mistakes_in_files_and_their_names() {
    let home = Path::new("/nonexistent");
    check(&bellows_with_stdin(home, &["apply", "-f", "-"], &format!("{{name: a, image: a, \"{SHOWN}\": 1}}")), SHOWN);
    check(&bellows(home, &["apply", "-f", &format!("/nonexistent/{RAW}.yaml")]), SHOWN);
    check(&bellows(home, &["apps", "a\u{202e}.yaml", "b"]), r"a\u202e.yaml");
}

#[test]
fn printed_app_files_keep_their_meaning() {
    let compose = format!(
        "name: shop\nconfigs: {{a: {{content: \"one\\ntwo\\u202e\\n\"}}}}\n\
         services: {{web: {{image: a, environment: {{A: \"{SHOWN}\"}}, configs: [a]}}}}"
    );
    let import = |format| bellows_with_stdin(Path::new("/nonexistent"), &["import", "-", "-o", format], &compose);
    let (text, json) = (import("table"), import("json"));
    check(&text, SHOWN);
    assert_eq!(json.json()["app_file"], text.out);
    let apps = bellows_appfile::parse("printed", &text.out, "default").expect("a valid app file");
    assert!(format!("{apps:?}").contains(&format!("{RAW:?}")), "{apps:?}");
}

/// A script stands in for the builder, which passes on what a `RUN` instruction prints.
#[test]
fn the_output_of_a_build() {
    let mock = MockController::start();
    let folder = mock.home.path();
    std::fs::write(folder.join("Dockerfile"), "FROM scratch\n").expect("a temporary file");
    let script = format!("#!/bin/sh\nprintf 'out {RAW}\\n'; printf 'err {RAW}' >&2; exit 1\n");
    std::fs::write(folder.join("docker"), script).expect("a temporary file");
    std::fs::set_permissions(folder.join("docker"), Permissions::from_mode(0o755)).expect("its owner");
    let mut build = command(folder, &["image", "build", "-t", "web", "--builder", "docker"]);
    build.current_dir(folder).env("PATH", folder);
    check(&outcome(build), &format!("out {SHOWN}\nerr {SHOWN}"));
}
