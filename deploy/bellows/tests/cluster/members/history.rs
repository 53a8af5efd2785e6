//! The dashboard's charts and events, which are outside the Raft log.

use super::Controllers;
use crate::dashboard::between;
use crate::eventually;
use crate::support::cli::field;
use crate::support::{http, machine};

#[test]
fn charts_and_events_survive_a_new_leader_and_a_restart_of_all() {
    machine(&["busybox", "curl"]);
    let mut group = Controllers::three();
    group.cli.json(&["scale", "app", "47"]);
    until_shown(&group, |wanted| wanted.last() == Some(&"47"));
    group.cli.json(&["scale", "app", "1"]);
    until_shown(&group, |wanted| wanted.last() == Some(&"1"));
    let events = |group: &Controllers| group.cli.json_lines(&["events", "--kind", "scaled,app_changed"]);
    let before = events(&group);
    assert!(before.len() >= 3, "{before:?}");

    let leader = group.leader(&[1, 2, 3]);
    let others: Vec<u8> = (1..=3).filter(|server| *server != leader).collect();
    group.kill(leader);
    until_shown(&group, |wanted| wanted.contains(&"47"));
    others.iter().for_each(|server| group.kill(*server));
    others.iter().for_each(|server| group.start(*server, &[]));
    until_shown(&group, |wanted| wanted.contains(&"47"));
    assert_eq!(events(&group)[..before.len()], before);
}

/// Waits until the wanted replicas in the first chart of every running member pass the check.
fn until_shown(group: &Controllers, check: fn(&[&str]) -> bool) {
    for member in group.running.values() {
        eventually(|| {
            let page = http::curl(&[&field(&member.ready, "dashboard")]);
            let points = if page.contains("<pre hidden>") { between(&page, "<pre hidden>", "</pre>") } else { "" };
            // A point has its time, and the wanted, ready and starting replicas. The starting ones are in a series of their own.
            let complete = points.lines().filter(|point| !point.contains(",,"));
            let wanted: Vec<_> = complete.filter_map(|point| point.split(',').nth(1)).collect();
            if check(&wanted) { Ok(()) } else { Err(page) }
        });
    }
}
