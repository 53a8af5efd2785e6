//! The Prometheus alerts.

use std::path::Path;
use std::process::Command;

use bellows_testkit::needs;

/// Runs the unit tests of the alerts.
#[test]
fn alerts_fire() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../prometheus/alerts.test.yml");
    let output = Command::new(needs::program("promtool")).args(["test", "rules"]).arg(tests).output();
    let output = output.expect("promtool runs");
    assert!(output.status.success(), "{output:?}");
}
