//! The demo app scales up under CPU load and down again afterwards.

use super::support::events::Events;
use super::support::{http, machine};
use super::*;

/// Long enough for the measurement windows, the idle grace and the load itself.
const SHRINK: Duration = Duration::from_secs(150);

#[test]
fn the_demo_grows_under_load_and_shrinks_again() {
    machine(&[]);
    let state = tempfile::tempdir().expect("a temporary folder");
    let dev = DevCluster::start(state.path(), &["--nodes", "3", "--demo"]);
    let cli = &dev.cli;
    let replicas = cli.replicas("demo");
    assert_eq!(ready(&replicas), 1, "the demo begins with one copy: {replicas:#?}");
    let first = address(&replicas[0], 8080);
    assert!(http::body(first, "/").contains("Requests:"));
    assert!(http::body(first, "/burn?seconds=25").contains("burns 100%"));
    let mut events = Events::follow(cli);
    events.until("five replicas under load", TIMEOUT, |_| (ready(&cli.replicas("demo")) == 5).then_some(()));
    let why = cli.json(&["explain", "demo"]).to_string().to_lowercase();
    assert!(why.contains("cpu"), "the explanation names what decided: {why}");
    events.until("one copy when idle", SHRINK, |_| {
        let replicas = cli.replicas("demo");
        (replicas.len() == 1 && ready(&replicas) == 1).then_some(())
    });
    drop(events);
    BusyboxCluster { dev, state }.end();
}
