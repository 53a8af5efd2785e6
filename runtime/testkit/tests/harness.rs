//! Runs this binary again and checks how the harness reports each outcome.

#[macro_use]
extern crate bellows_testkit;

use std::net::TcpListener;
use std::process::Command;

use bellows_testkit::{isolation, needs};

bellows_testkit::main!();

/// Tells the test [`outcomes_are_reported`] that it is the subject, and what to do.
const BEHAVIOUR: &str = "TESTKIT_BEHAVIOUR";

/// Returns whether the run succeeded, and its output.
fn report(behaviour: &str, require_programs: &str) -> (bool, String) {
    let mut command = Command::new(std::env::current_exe().expect("this binary"));
    command.arg("outcomes_are_reported").env(BEHAVIOUR, behaviour).env("BELLOWS_REQUIRE_PROGRAMS", require_programs);
    let output = command.output().expect("this binary runs");
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
}

fn behave(behaviour: &str) -> Result<(), String> {
    println!("its own output");
    match behaviour {
        "passes" => needs::programs(&["sh"]),
        "lacks programs" => needs::programs(&["absent-1", "sh", "absent-2"]),
        "lacks a feature" => needs::ignore("the kernel is too old"),
        "returns an error" => return Err("no answer".to_owned()),
        "aborts" => std::process::abort(),
        _ => panic!("wrong result"),
    }
    Ok(())
}

#[test]
fn outcomes_are_reported() -> Result<(), String> {
    if let Ok(behaviour) = std::env::var(BEHAVIOUR) {
        return behave(&behaviour);
    }
    for (behaviour, require_programs, counts, detail) in [
        ("passes", "1", "1 passed; 0 failed; 0 ignored", "... ok"),
        ("lacks programs", "0", "0 passed; 0 failed; 1 ignored", "ignored (not installed: absent-1, absent-2)"),
        ("lacks programs", "1", "0 passed; 1 failed; 0 ignored", "not installed: absent-1, absent-2"),
        ("lacks a feature", "1", "0 passed; 0 failed; 1 ignored", "ignored (the kernel is too old)"),
        ("returns an error", "0", "0 passed; 1 failed; 0 ignored", "no answer"),
        ("panics", "0", "0 passed; 1 failed; 0 ignored", "wrong result"),
        ("aborts", "0", "0 passed; 1 failed; 0 ignored", "SIGABRT"),
    ] {
        let (succeeded, output) = report(behaviour, require_programs);
        assert!(output.contains(counts) && output.contains(detail), "{behaviour}: {output}");
        assert_eq!(succeeded, counts.contains("0 failed"), "{behaviour}: {output}");
        assert_eq!(output.contains("its own output"), !succeeded, "{behaviour}: {output}");
    }
    Ok(())
}

#[test]
fn a_port_of_the_machine_is_free_in_a_network_of_its_own() {
    let outside = TcpListener::bind("127.0.0.1:0").expect("a free port");
    isolation::own_network();
    assert!(isolation::link_names().contains(&"lo".to_owned()));
    let address = outside.local_addr().expect("it is bound");
    let _inside = TcpListener::bind(address).expect("the same port is free here");
    std::net::TcpStream::connect_timeout(&address, std::time::Duration::from_secs(10)).expect("lo is up");
}
