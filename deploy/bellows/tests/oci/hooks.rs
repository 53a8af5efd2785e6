//! Order, namespace, input and failure of hooks. Each hook appends its phase and the state that it read to one file.

use std::fs;

use serde_json::{Value, json};

use crate::fixture::{self, Fixture};

/// Appends the phase, the state's status and id, and whether it is in the host's mount namespace.
fn recording(fixture: &Fixture, phase: &str) -> Value {
    let file = fixture.dir.path().join("hooks");
    let script =
        format!("S=$(cat); echo \"{phase} $(echo \"$S\" | grep -o '\"status\":\"[a-z]*\"') $X\" >> {}", file.display());
    json!({"path": "/bin/busybox", "args": ["sh", "-c", script], "env": ["X=given", "PATH=/bin"]})
}

fn recorded(fixture: &Fixture) -> Vec<String> {
    let text = fs::read_to_string(fixture.dir.path().join("hooks")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[test]
fn hooks_run_in_order_and_receive_the_state() {
    let fixture = fixture::fixture();
    let mut config = fixture.config("echo started");
    for phase in ["prestart", "createRuntime", "createContainer", "poststart", "poststop"] {
        config["hooks"][phase] = json!([recording(&fixture, phase)]);
    }
    // This hook runs the container's busybox and sees only the container's files.
    config["root"]["readonly"] = json!(false);
    let inside = json!({"path": "/bin/busybox", "args": ["sh", "-c", "cat > /tmp/state; id -u >> /tmp/state"], "env": ["PATH=/bin"]});
    config["hooks"]["startContainer"] = json!([inside]);
    assert_eq!(fixture.create(&config).code, 0);
    let before = ["prestart", "createRuntime", "createContainer"].map(|p| format!("{p} \"status\":\"creating\" given"));
    assert_eq!(recorded(&fixture), before);
    assert!(!fixture.rootfs().join("tmp/state").exists(), "startContainer hooks wait for start");
    assert_eq!(fixture.oci(&["start", fixture.id()]).code, 0);
    let state = fs::read_to_string(fixture.rootfs().join("tmp/state")).expect("the hook inside has run");
    assert!(state.contains("\"status\":\"created\"") && state.trim_end().ends_with('0'), "{state}");
    assert_eq!(recorded(&fixture).last().map(String::as_str), Some("poststart \"status\":\"running\" given"));
    assert_eq!(fixture.oci(&["delete", "--force", fixture.id()]).code, 0);
    assert_eq!(recorded(&fixture).last().map(String::as_str), Some("poststop \"status\":\"stopped\" given"));
    fixture.check_nothing_left();
}

#[test]
fn a_hook_that_fails_or_takes_too_long_undoes_the_creation() {
    let fixture = fixture::fixture();
    for phase in ["prestart", "createRuntime", "createContainer"] {
        let cases = [
            (json!({"path": "/bin/busybox", "args": ["sh", "-c", "exit 3"]}), "3"),
            (json!({"path": "/bin/busybox", "args": ["sleep", "60"], "timeout": 1}), "timeout"),
            (json!({"path": "/no/such/hook"}), if phase == "createContainer" { "127" } else { "No such file" }),
        ];
        for (hook, want) in cases {
            let mut config = fixture.config("echo started");
            config["hooks"] = json!({phase: [hook]});
            let output = fixture.run(&config);
            assert_eq!((output.code, output.out.as_str()), (1, ""), "{phase} {hook}: {output:?}");
            assert!(output.err.contains(phase) && output.err.contains(want), "{phase} {hook}: {output:?}");
            fixture.check_nothing_left();
        }
    }
}

#[test]
fn a_start_container_hook_that_fails_fails_the_start() {
    let fixture = fixture::fixture();
    let mut config = fixture.config("echo started");
    config["hooks"] = json!({"startContainer": [{"path": "/bin/busybox", "args": ["sh", "-c", "exit 3"]}]});
    assert_eq!(fixture.create(&config).code, 0);
    let output = fixture.oci(&["start", fixture.id()]);
    assert!(output.code == 1 && output.err.contains("startContainer hook 1") && output.err.contains('3'), "{output:?}");
    assert_eq!(fixture.oci(&["delete", "--force", fixture.id()]).code, 0);
    fixture.check_nothing_left();
}

#[test]
fn a_failed_poststop_hook_is_a_warning() {
    let fixture = fixture::fixture();
    let mut config = fixture.config("echo started; exit 4");
    config["hooks"]["poststop"] = json!([{"path": "/bin/busybox", "args": ["false"]}, recording(&fixture, "poststop")]);
    let output = fixture.run(&config);
    assert_eq!((output.code, output.out.as_str()), (4, "started\n"), "{output:?}");
    assert_eq!(output.err.matches("warning").count(), 1, "{output:?}");
    assert_eq!(recorded(&fixture), ["poststop \"status\":\"stopped\" given"], "the hooks after the failed one run");
    fixture.check_nothing_left();
}

#[test]
fn a_failed_poststart_hook_stops_the_container() {
    let fixture = fixture::fixture();
    let mut config = fixture.config("sleep 1000");
    config["hooks"]["poststart"] =
        json!([{"path": "/bin/busybox", "args": ["false"]}, recording(&fixture, "poststart")]);
    config["hooks"]["poststop"] = json!([recording(&fixture, "poststop")]);
    let output = fixture.run(&config);
    assert!(output.code == 1 && output.err.contains("poststart hook"), "{output:?}");
    let stopped = ["poststop \"status\":\"stopped\" given"];
    assert_eq!(recorded(&fixture), stopped, "no other poststart hook runs");
    fixture.check_nothing_left();
    assert_eq!(fixture.create(&config).code, 0);
    let output = fixture.oci(&["start", fixture.id()]);
    assert!(output.code == 1 && output.err.contains("poststart hook"), "{output:?}");
    let state = fixture.oci(&["state", fixture.id()]).out;
    assert!(state.contains("stopped"), "{state}");
    assert_eq!(fixture.oci(&["delete", fixture.id()]).code, 0);
    fixture.check_nothing_left();
}

#[test]
fn poststop_hooks_run_after_a_failed_creation() {
    let fixture = fixture::fixture();
    let failures = [
        ("prestart", json!({"path": "/bin/busybox", "args": ["false"]}), "/bin/busybox"),
        ("", json!({}), "/no/such/program"),
    ];
    for (number, (phase, hook, program)) in failures.into_iter().enumerate() {
        let mut config = fixture.config("echo started");
        config["hooks"]["poststop"] = json!([recording(&fixture, "poststop")]);
        if phase.is_empty() {
            config["process"]["args"] = json!([program]);
        } else {
            config["hooks"][phase] = json!([hook]);
        }
        assert_eq!(fixture.run(&config).code, 1);
        assert_eq!(recorded(&fixture).len(), number + 1);
        fixture.check_nothing_left();
    }
}

#[test]
fn invalid_hooks_are_rejected_first() {
    let fixture = fixture::fixture();
    for (hook, want) in [
        (json!({"path": "relative"}), "must be absolute"),
        (json!({"path": "/bin/true", "timeout": 0}), "greater than 0"),
    ] {
        for phase in ["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"] {
            let mut config = fixture.config("echo started");
            config["hooks"] = json!({phase: [hook]});
            let output = fixture.run(&config);
            assert!(output.code == 1 && output.err.contains(want) && output.out.is_empty(), "{phase}: {output:?}");
            fixture.check_nothing_left();
        }
    }
}
