//! The error of a command names the part of the cluster that has failed.

use super::support::cli::{Cli, text};
use super::support::local_cluster::Local;
use super::support::machine;
use super::*;

const NO_CONTROLLER: &str = "no controller answers";

/// Waits until a command fails with this exit code and cause. The cluster may need a moment to notice the fault.
fn fails_with(cli: &Cli, arguments: &[&str], code: i32, cause: &str) {
    eventually(|| {
        let output = match arguments {
            ["exec", app, program @ ..] => cli.exec(app, program),
            _ => cli.run(arguments),
        };
        let error = text(&output.stderr);
        assert_eq!(error.contains(NO_CONTROLLER), cause.contains(NO_CONTROLLER), "{arguments:?}: {error}");
        let is_named = output.status.code() == Some(code) && error.contains(cause);
        is_named.then_some(()).ok_or(format!("{arguments:?}: {output:?}"))
    });
}

#[test]
fn an_agent_that_is_down() {
    machine(&["busybox", "nft", "mkfs.ext4"]);
    let local = Local::up(&["--host", "east"]);
    load_busybox(&local.cli);
    local.cli.apply(&(sleeper("db", 1) + "volumes: [{name: data, path: /data, size: 16Mi}]"), &["--wait"]);
    let replica = field(&local.cli.replicas("db")[0], "id");
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("copy").display().to_string();
    local.json("kill", &["east", "-9", "--what", "agent"]);
    let cause = "node east: the node's agent is not connected";
    fails_with(&local.cli, &["exec", &replica, "true"], 125, cause);
    fails_with(&local.cli, &["cp", &format!("{replica}:/www"), &file], 3, cause);
    fails_with(&local.cli, &["freeze", &replica, "--force"], 3, cause);
    fails_with(&local.cli, &["volume", "backup", "data", &file], 1, "east");
    fails_with(&local.cli, &["exec", "db", "true"], 125, "east");
}

#[test]
fn credentials_a_registry_a_quorum_and_all_controllers() {
    machine(&["nft"]);
    let local = Local::up(&["--controllers", "3", "--agents", "1"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let account = |name: &str, arguments: &[&str]| {
        local.cli.new_account(&[arguments, &[name, "--role=viewer"]].concat(), &folder.path().join(name))
    };
    fails_with(&account("ann", &["user", "add", "--valid=1s"]), &["apps"], 1, "expired at");
    fails_with(&account("ci", &["api-token", "create", "--as-credential", "--valid=1s"]), &["apps"], 1, "expired at");
    let revoked = account("bob", &["user", "add"]);
    local.cli.json(&["user", "rm", "bob"]);
    fails_with(&revoked, &["apps"], 1, "was revoked");

    // The leader's host is a network namespace of this test, in which nothing listens on this port.
    fails_with(&local.cli, &["image", "pull", "127.0.0.1:5000/web:1"], 1, "registry 127.0.0.1:5000");

    for controller in ["m1", "m2"] {
        local.json("kill", &[controller, "-9"]);
    }
    fails_with(&local.cli, &["apps"], 3, "no leader: controller m3 reaches 1 of 3 controllers");
    let members = local.cli.json(&["member", "list"]).to_string();
    assert!(members.contains("member recover") && !members.contains("member replace"), "{members}");
    local.json("kill", &["m3", "-9"]);
    for controller in ["m1", "m2", "m3"] {
        let address = format!("https://{}:7400", field(&local.host(controller), "address"));
        local.cli.fails(&["apps"], &address);
    }
    fails_with(&local.cli, &["apps"], 3, NO_CONTROLLER);
}
