//! Controllers that do not answer, restart, redirect to the leader, reject requests, or belong to another cluster.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::sync::Arc;

use bellows_testkit::isolation;
use tonic::{Code, Status};

use crate::authority::TestAuthority;
use crate::commands::key;
use crate::executable::{bellows, outcome};
use crate::mock_controller::MockController;

/// Returns an address that refuses connections. The socket keeps other programs from using the port, which a listener that was shut
/// down would not.
pub fn refusing_address() -> (tokio::net::TcpSocket, SocketAddr) {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a free port");
    let address = socket.local_addr().expect("a bound socket");
    (socket, address)
}

#[test]
fn no_controller_answers() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let (_held, address) = refusing_address();
    TestAuthority::new().write_credential(home.path(), address);
    let people = bellows(home.path(), &["apps"]);
    assert_eq!(people.code, 3, "{people:?}");
    assert!(
        people.err.starts_with(&format!("error: no controller answers at https://{address} (tried for ")),
        "{people:?}"
    );
    assert!(people.err.contains("Connection refused") && people.err.contains("\n hint: is it running?"), "{people:?}");
    let programs = bellows(home.path(), &["apps", "-o", "json"]);
    assert_eq!((programs.code, programs.error()["kind"].as_str()), (3, Some("unreachable")));
}

/// The kernel accepts connections for a process that hangs.
#[test]
fn a_controller_that_accepts_and_says_nothing() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    TestAuthority::new().write_credential(home.path(), listener.local_addr().expect("a bound socket"));
    let started = std::time::Instant::now();
    let outcome = bellows(home.path(), &["apps"]);
    assert_eq!(outcome.code, 3, "{outcome:?}");
    assert!(started.elapsed() < std::time::Duration::from_secs(15), "{:?}", started.elapsed());
}

#[test]
fn a_controller_that_accepts_a_request_and_does_not_answer() {
    let mock = MockController::start();
    let outcome = mock.run(&["scale", "hanging", "5", "--wait", "--timeout", "300ms"]);
    assert_eq!(outcome.code, 4, "{outcome:?}");
    assert!(outcome.err.contains("did not answer within 300ms"), "{outcome:?}");
}

#[test]
fn host_names_resolve_with_unsupported_nss_modules() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let (_held, address) = refusing_address();
    TestAuthority::new().write_credential(home.path(), address);
    let write = |name: &str, text: &str| fs::write(home.path().join(name), text).expect("a temporary file");
    let credential = home.path().join(".config/bellows/credential.json");
    let known = fs::read_to_string(&credential).expect("the credential").replace("127.0.0.1", "controller.example");
    write(".config/bellows/credential.json", &known);
    write("hosts", "127.0.0.1 controller.example\n");
    write("nsswitch.conf", "hosts: mymachines resolve mdns4_minimal files\n");
    let script = "mount --bind hosts /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && exec \"$0\" apps";
    let mut elsewhere = Command::new("unshare");
    elsewhere.args(["--mount", "sh", "-ec", script, env!("CARGO_BIN_EXE_bellows")]);
    elsewhere.current_dir(home.path()).env("HOME", home.path()).env_remove("BELLOWS_CREDENTIAL");
    let outcome = outcome(elsewhere);
    assert_eq!(outcome.code, 3, "{outcome:?}");
    assert!(
        outcome.err.contains("https://controller.example") && outcome.err.contains("Connection refused"),
        "{outcome:?}"
    );
}

#[test]
fn a_repeated_request_keeps_its_key() {
    let mock = MockController::start();
    mock.fail_next(Status::unavailable("no quorum answers"));
    mock.fail_next(Status::unavailable("no quorum answers"));
    let outcome = mock.run(&["scale", "web", "5"]);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let requests = mock.requests();
    assert_eq!(requests.len(), 3);
    assert_eq!((key(&requests[0]), key(&requests[1])), (key(&requests[2]), key(&requests[2])));
    mock.run(&["scale", "web", "5"]);
    assert_ne!(key(&mock.requests()[3]), key(&requests[0]), "another invocation has another key");
}

#[test]
fn a_follower_redirects_to_the_leader() {
    let trust = Arc::new(TestAuthority::new());
    let (follower, leader) = (MockController::trusting(trust.clone()), MockController::trusting(trust));
    let mut redirect = Status::unavailable("another member leads");
    redirect.metadata_mut().insert("bellows-leader", leader.address.to_string().parse().expect("an address is ASCII"));
    follower.fail_next(redirect);
    let outcome = follower.run(&["scale", "web", "5"]);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    assert_eq!((follower.requests().len(), leader.requests().len()), (1, 1));
    assert_eq!(key(&follower.requests()[0]), key(&leader.requests()[0]));
}

#[test]
fn errors_have_their_exit_codes() {
    let mock = MockController::start();
    for (code, exit, kind) in [
        (Code::InvalidArgument, 2, "usage"),
        (Code::FailedPrecondition, 1, "failed"),
        (Code::PermissionDenied, 1, "failed"),
        (Code::ResourceExhausted, 1, "failed"),
        (Code::NotFound, 5, "not_found"),
        (Code::DeadlineExceeded, 4, "timed_out"),
    ] {
        mock.fail_next(Status::new(code, "app \"web\" is at generation 9, not 7: somebody changed it"));
        let outcome = mock.run(&["scale", "web", "5", "--expect", "7", "-o", "json"]);
        let error = outcome.error();
        assert_eq!((outcome.code, error["kind"].as_str()), (exit, Some(kind)), "{code:?}");
        assert!(error["message"].as_str().is_some_and(|message| message.contains("generation 9")), "{error}");
    }
    assert_eq!(mock.run(&["scale", "nosuch", "5"]).code, 5);
    assert_eq!(mock.run(&["explain", "nosuch"]).code, 5);
}

/// Uses the credential of one cluster with the address of another.
#[test]
fn another_clusters_controller_is_not_trusted() {
    let mock = MockController::start();
    TestAuthority::new().write_credential(mock.home.path(), mock.address);
    let outcome = mock.run(&["apps"]);
    assert_eq!(outcome.code, 3, "{outcome:?}");
    assert!(outcome.err.contains("belongs to another cluster than this credential"), "{outcome:?}");
    assert!(outcome.err.contains("certificate") && outcome.err.contains("hint: pass the credential"), "{outcome:?}");
    assert!(mock.requests().is_empty());
}

#[test]
fn a_certificate_outside_its_time_is_named() {
    for (name, year, code, cause) in [
        ("admin", 2001, 1, "credential.json expired at 2001-12-31"),
        ("bellows-controller", 2001, 3, "error: the certificate of the controller at"),
        ("bellows-controller", 2999, 3, "hint: compare the controller's clock"),
    ] {
        let mock = MockController::trusting(Arc::new(TestAuthority::with_certificate_of_year(name, year)));
        let outcome = mock.run(&["apps"]);
        assert!(outcome.code == code && outcome.err.contains(cause), "{name} in {year}: {outcome:?}");
        assert!(!outcome.err.contains("no controller") && !outcome.err.contains("another cluster"), "{outcome:?}");
    }
}

#[test]
fn a_flag_for_the_cluster_comes_before_a_variable() {
    let mock = MockController::start();
    let file = mock.home.path().join(".config/bellows/credential.json").display().to_string();
    assert_eq!(mock.run(&["context", "add", "own", &file]).code, 0);
    let run = |words: &[&str], variables: &[(&str, &str)]| {
        let mut command = crate::executable::command(mock.home.path(), words);
        command.envs(variables.iter().copied());
        outcome(command).code
    };
    assert_eq!(run(&["apps", "--context", "own"], &[("BELLOWS_CREDENTIAL", "/nonexistent")]), 0);
    assert_eq!(run(&["--context", "own", "image", "ls"], &[("BELLOWS_CREDENTIAL", "/nonexistent")]), 0);
    assert_eq!(run(&["apps", "--credential", &file], &[("BELLOWS_CONTEXT", "absent")]), 0);
    assert_eq!(run(&["apps", "--credential", &file, "--context", "own"], &[]), 2);
    assert_eq!(run(&["apps"], &[("BELLOWS_CREDENTIAL", &file), ("BELLOWS_CONTEXT", "own")]), 2);
}
