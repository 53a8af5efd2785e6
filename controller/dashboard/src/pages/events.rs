//! Events in groups: a cause, with the counts of what followed from it.

use std::collections::{BTreeMap, HashSet};

use bellows_core::model::object_key;
use bellows_proto::operator::Event;
use maud::{Markup, html};

use super::view::{link, sentence, time};

/// An event belongs to a group if it follows the group's last one within this time.
const GAP_MS: u64 = 10_000;
const MAX_DETAILS: usize = 10;

pub(super) fn reason(event: &Event) -> &str {
    event.reason.as_ref().map_or("", |reason| &reason.text)
}

/// Lost nodes and people's changes.
pub(super) fn is_landmark(event: &Event) -> bool {
    matches!(&*event.kind, "node_lost" | "app_changed" | "node_changed" | "cluster_changed")
        || event.reason.as_ref().is_some_and(|reason| reason.code == "declared")
}

/// `events` has the newest first.
pub(super) fn grouped(events: &[Event], limit: usize) -> Markup {
    html! {
        ul.events {
            @for group in groups(events).iter().rev().take(limit) {
                li id={ "event-" (group[0].sequence) } {
                    (line(group[0]))
                    @if group.len() > 1 {
                        details { summary { (summary(group)) } @for event in group[1..].iter().take(MAX_DETAILS) { p { (line(event)) } } }
                    }
                }
            }
        }
    }
}

fn groups(events: &[Event]) -> Vec<Vec<&Event>> {
    let (mut groups, mut by_app, mut lost_node) = (Vec::<Vec<&Event>>::new(), BTreeMap::new(), None);
    for event in events.iter().rev() {
        let (app, is_consequence) = ((&event.tenant, &event.app), event.replica.is_some() || event.kind == "placed");
        let is_recent =
            |index: &usize| groups[*index].last().is_some_and(|last| event.at_unix_ms < last.at_unix_ms + GAP_MS);
        // The leader replaces replicas right after it has declared their node lost.
        let replaces =
            |index: &usize| event.kind == "placed" && event.at_unix_ms < groups[*index][0].at_unix_ms + GAP_MS;
        let cause = by_app.get(&app).copied().filter(is_recent).max(lost_node.filter(replaces));
        let index = cause.filter(|_| is_consequence).unwrap_or(groups.len());
        groups.resize_with(groups.len().max(index + 1), Vec::new);
        groups[index].push(event);
        by_app.insert(app, index);
        lost_node = (event.kind == "node_lost").then_some(index).or(lost_node);
    }
    groups
}

fn summary(group: &[&Event]) -> String {
    let mut counts = BTreeMap::<_, u64>::new();
    let mut seen = HashSet::new();
    // A replica that restarts has several events of one kind.
    let is_first = |event: &&&Event| event.replica.is_none_or(|id| seen.insert((event.kind.clone(), id)));
    for event in group[1..].iter().filter(is_first) {
        // One event reports all replicas that were placed together, and begins with their number.
        let replicas =
            reason(event).split(' ').next().filter(|_| event.replica.is_none()).and_then(|number| number.parse().ok());
        *counts
            .entry(if event.kind == "placed" && group[0].kind == "node_lost" { "replaced" } else { &event.kind })
            .or_default() += replicas.unwrap_or(1);
    }
    format!("replicas: {}", counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect::<Vec<_>>().join(", "))
}

fn line(event: &Event) -> Markup {
    html! {
        (time(event.at_unix_ms)) " " strong.bad[event.kind == "node_lost"] { (event.kind.replace('_', " ")) } " "
        @if !event.tenant.is_empty() { (link("app", &object_key(&event.tenant, &event.app))) " " }
        @if !event.node.is_empty() { (link("node", &event.node)) " " }
        (sentence(reason(event)))
    }
}
