//! The dashboard's plots and events, which are outside the Raft log.

use super::Controllers;
use crate::dashboard::between;
use crate::eventually;
use crate::support::cli::field;
use crate::support::{http, machine};

#[test]
fn plots_and_events_survive_a_new_leader_and_a_restart_of_all() {
    machine(&["busybox", "curl"]);
    let mut group = Controllers::three();
    // The axis of the plot reaches 50 as long as there is a sample from this time.
    group.cli.json(&["scale", "app", "47"]);
    until_shown(&group, "wanted: 47<");
    group.cli.json(&["scale", "app", "1"]);
    until_shown(&group, "wanted: 1<");
    let events = |group: &Controllers| group.cli.json_lines(&["events", "--kind", "scaled,app_changed"]);
    let before = events(&group);
    assert!(before.len() >= 3, "{before:?}");

    let leader = group.leader(&[1, 2, 3]);
    let others: Vec<u8> = (1..=3).filter(|server| *server != leader).collect();
    group.kill(leader);
    until_shown(&group, "0 to 50<");
    others.iter().for_each(|server| group.kill(*server));
    others.iter().for_each(|server| group.start(*server, &[]));
    until_shown(&group, "0 to 50<");
    assert_eq!(events(&group)[..before.len()], before);
}

/// Waits until the start page of every running member has this text in its first plot.
fn until_shown(group: &Controllers, text: &str) {
    for member in group.running.values() {
        eventually(|| match http::curl(&[&field(&member.ready, "dashboard")]) {
            page if page.contains("<figure>") && between(&page, "<figure>", "</figure>").contains(text) => Ok(()),
            page => Err(page),
        });
    }
}
