//! Events as a short list: each entry is headed by a cause, and includes its repetitions and what followed from it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bellows_core::model::object_key;
use bellows_proto::operator::Event;
use maud::{Markup, html};

use super::parts::{Tone, link, time};
use super::text::sentence;

/// A routine event belongs to the entry whose last event it follows within this time.
const EFFECT_WITHIN_MS: u64 = 10_000;
const SAME_MOMENT_MS: u64 = 500;
const REPEATED_WITHIN_MS: u64 = 600_000;
/// Steps of scaling are merged within these times: in a list of many apps, and in the list of one app's decisions.
pub(super) const COARSE_STEPS_MS: u64 = 120_000;
pub(super) const FINE_STEPS_MS: u64 = 8_000;
const MAX_DETAILS: usize = 10;
const MAX_COUNTS: usize = 5;

/// Events that only carry out a decision. Without their cause, the last kind here heads the entry.
const ROUTINE: [&str; 8] = ["started", "ready", "parked", "unparked", "stopping", "placed", "unready", "ended"];
/// Kinds that often happen to many objects at once.
const OF_MANY: [&str; 4] = ["app_changed", "node_changed", "node_lost", "node_returned"];

fn code(event: &Event) -> &str {
    event.reason.as_ref().map_or("", |reason| &reason.code)
}

pub(super) fn reason(event: &Event) -> &str {
    event.reason.as_ref().map_or("", |reason| &reason.text)
}

/// Returns whether it is a lost node, a new leader or a change by a person.
pub(super) fn is_landmark(event: &Event) -> bool {
    let is_change = matches!(&*event.kind, "node_lost" | "leader" | "app_changed" | "node_changed" | "cluster_changed");
    (is_change && !is_of_pool(event)) || code(event) == "declared"
}

fn is_of_pool(event: &Event) -> bool {
    event.kind == "node_changed" && (code(event).starts_with("server_") || code(event) == "provider_failed")
}

pub(super) fn tone(event: &Event) -> Tone {
    match (&*event.kind, code(event)) {
        ("node_lost" | "restarted" | "unhealthy" | "unplaced", _) | (_, "run_failed" | "metric_missing") => Tone::Bad,
        (_, code) if code.ends_with("failed") || code.ends_with("failing") => Tone::Bad,
        ("leader" | "brake" | "orphan" | "refused" | "unready", _) => Tone::Warning,
        ("scaled" | "rollout", _) => Tone::Busy,
        ("node_returned", _) | (_, "run_succeeded" | "metric_read") => Tone::Good,
        _ => Tone::Neutral,
    }
}

fn empties_node(event: &Event) -> bool {
    event.kind == "node_lost" || (event.kind == "node_changed" && reason(event).contains(" draining"))
}

fn routine_rank(event: &Event) -> Option<usize> {
    ROUTINE.iter().position(|kind| *kind == event.kind)
}

/// The tenant and the name of an app, or an empty tenant and the name of a node.
type EventObject<'a> = (&'a str, &'a str);

fn object(event: &Event) -> EventObject<'_> {
    if event.app.is_empty() { ("", &event.node) } else { (&event.tenant, &event.app) }
}

/// Returns what the repetitions of an event have in common: its kind, and its text without numbers and the object's name.
fn pattern(event: &Event) -> String {
    // The text has the random name of a server.
    if is_of_pool(event) {
        return code(event).to_owned();
    }
    let is_by_policy = event.kind == "scaled" && !is_landmark(event);
    let has_any_text = is_by_policy || event.kind == "unplaced";
    let words = reason(event).split(' ').filter(|word| !has_any_text && *word != object(event).1);
    event.kind.chars().chain(words.flat_map(str::chars).filter(|one| !one.is_ascii_digit())).collect()
}

struct EventEntry<'a> {
    /// The cause and its repetitions, the oldest first. It is never empty.
    causes: Vec<&'a Event>,
    effects: Vec<&'a Event>,
    has_many_objects: bool,
}

impl<'a> EventEntry<'a> {
    fn head(&self) -> &'a Event {
        self.causes[self.causes.len() - 1]
    }

    /// The next start after a crash can be minutes later.
    fn leads_to(&self, event: &Event) -> bool {
        let is_lasting = tone(self.head()) == Tone::Bad && self.head().replica.is_some();
        let last = self.effects.last().map_or(0, |effect| effect.at_unix_ms).max(self.head().at_unix_ms);
        event.at_unix_ms < last + if is_lasting { REPEATED_WITHIN_MS } else { EFFECT_WITHIN_MS }
    }
}

/// The entries so far, and the indexes of those that the next event may belong to.
#[derive(Default)]
struct EventMerger<'a> {
    entries: Vec<EventEntry<'a>>,
    by_object: BTreeMap<EventObject<'a>, usize>,
    by_object_and_pattern: BTreeMap<(EventObject<'a>, String), usize>,
    by_pattern: BTreeMap<String, usize>,
    /// The latest node that was lost or is drained.
    emptied_node: Option<usize>,
}

impl<'a> EventMerger<'a> {
    fn begin(&mut self, event: &'a Event) -> usize {
        self.entries.push(EventEntry { causes: vec![event], effects: Vec::new(), has_many_objects: false });
        self.entries.len() - 1
    }

    /// Lets a cause head the routine events that were reported a moment before it.
    fn take_over(&mut self, cause: &'a Event) -> Option<usize> {
        let index = *self.by_object.get(&object(cause))?;
        let entry = &mut self.entries[index];
        routine_rank(entry.head()).filter(|_| cause.at_unix_ms < entry.head().at_unix_ms + SAME_MOMENT_MS)?;
        entry.effects.push(std::mem::replace(&mut entry.causes[0], cause));
        Some(index)
    }

    fn add_routine(&mut self, event: &'a Event) -> usize {
        // The leader replaces replicas right after their node is lost or drained.
        let replaces = |index: &usize| {
            event.kind == "placed" && event.at_unix_ms < self.entries[*index].head().at_unix_ms + EFFECT_WITHIN_MS
        };
        let own = self.by_object.get(&object(event)).copied().filter(|index| self.entries[*index].leads_to(event));
        let candidates = own.into_iter().chain(self.emptied_node.filter(replaces));
        let Some(index) = candidates.max_by_key(|index| self.entries[*index].head().sequence) else {
            return self.begin(event);
        };
        let entry = &mut self.entries[index];
        let matters_more = routine_rank(entry.head()).is_some_and(|rank| Some(rank) < routine_rank(event));
        entry.effects.push(if matters_more { std::mem::replace(&mut entry.causes[0], event) } else { event });
        index
    }

    fn add_cause(&mut self, event: &'a Event, steps_within_ms: u64) -> usize {
        let pattern = pattern(event);
        let within = if event.kind == "scaled" { steps_within_ms } else { REPEATED_WITHIN_MS };
        let repeated = self.by_object_and_pattern.get(&(object(event), pattern.clone())).filter(|index| {
            let entry = &self.entries[**index];
            !entry.has_many_objects && event.at_unix_ms < entry.head().at_unix_ms + within
        });
        let together = self.by_pattern.get(&pattern).filter(|index| {
            let entry = &self.entries[**index];
            let since = if entry.has_many_objects { entry.head() } else { entry.causes[0] };
            OF_MANY.contains(&&*event.kind) && event.at_unix_ms < since.at_unix_ms + EFFECT_WITHIN_MS
        });
        let index = match repeated.or(together).copied() {
            Some(index) => {
                let entry = &mut self.entries[index];
                entry.has_many_objects |= object(entry.head()) != object(event);
                entry.causes.push(event);
                index
            }
            None => self.take_over(event).unwrap_or_else(|| self.begin(event)),
        };
        self.by_object_and_pattern.insert((object(event), pattern.clone()), index);
        self.by_pattern.insert(pattern, index);
        self.emptied_node = empties_node(event).then_some(index).or(self.emptied_node);
        index
    }
}

/// Returns the sequence numbers of checks that failed only between a replica's start and its readiness, as with any slow start.
fn passed_checks(newest_first: &[Event]) -> BTreeSet<u64> {
    let mut before_ready = HashMap::<_, Vec<u64>>::new();
    let mut passed = BTreeSet::new();
    for (replica, event) in newest_first.iter().filter_map(|event| Some((event.replica?, event))) {
        match code(event) {
            "ready" => drop(before_ready.insert(replica, Vec::new())),
            "unhealthy" => before_ready.get_mut(&replica).into_iter().for_each(|checks| checks.push(event.sequence)),
            "started" => passed.extend(before_ready.remove(&replica).unwrap_or_default()),
            _ => drop(before_ready.remove(&replica)),
        }
    }
    passed
}

/// The events and the result have the newest first.
fn merge(events: &[Event], steps_within_ms: u64) -> Vec<EventEntry<'_>> {
    let mut merger = EventMerger::default();
    let passed = passed_checks(events);
    for event in events.iter().rev().filter(|event| !passed.contains(&event.sequence)) {
        let index = match routine_rank(event) {
            Some(_) => merger.add_routine(event),
            None => merger.add_cause(event, steps_within_ms),
        };
        merger.by_object.insert(object(event), index);
    }
    merger.entries.sort_by_key(|entry| std::cmp::Reverse(entry.head().sequence));
    merger.entries
}

/// Keeps the newest entries. A node that was just lost or has returned stays, as does a new leader, because what follows from it would soon push it out.
fn shorten(mut entries: Vec<EventEntry<'_>>, limit: usize) -> Vec<EventEntry<'_>> {
    let newest_ms = entries.first().map_or(0, |entry| entry.head().at_unix_ms);
    let stays = |head: &Event| {
        matches!(&*head.kind, "node_lost" | "node_returned" | "leader")
            && newest_ms < head.at_unix_ms + REPEATED_WITHIN_MS
    };
    let older = entries.split_off(limit.min(entries.len()));
    for entry in older.into_iter().filter(|entry| stays(entry.head())).take(limit / 3) {
        if let Some(oldest) = entries.iter().rposition(|shown| !stays(shown.head())) {
            entries.remove(oldest);
            entries.push(entry);
        }
    }
    entries
}

/// `events` has the newest first.
pub(super) fn event_list(events: &[Event], steps_within_ms: u64, limit: usize) -> Markup {
    html! {
        ul.events.card {
            @if events.is_empty() { li.empty { "No events." } }
            @for entry in shorten(merge(events, steps_within_ms), limit) { (show(&entry)) }
        }
    }
}

fn show(entry: &EventEntry<'_>) -> Markup {
    let head = entry.head();
    // After a burst, the reason for the rise matters as much as that for the fall.
    let rises = entry.causes.iter().filter_map(|one| Some((step(one).filter(|(from, to)| to > from)?.1, *one)));
    let rise = rises.max_by_key(|(to, _)| *to).map(|(_, one)| one).filter(|one| one.sequence != head.sequence);
    let mut details: Vec<&Event> = entry.causes.iter().rev().copied().take(MAX_DETAILS).collect();
    details.extend(entry.effects.iter().rev().take(MAX_DETAILS - details.len()));
    details.sort_by_key(|event| event.sequence);
    html! {
        li id={ "event-" (entry.causes[0].sequence) } class=(tone(head).class()) {
            (time(head.at_unix_ms))
            div {
                p { strong { (objects(entry)) } " " span.headline { (headline(entry)) } }
                @for event in rise.into_iter().chain([head]) { p.quiet { (sentence(&short_reason(event))) } }
                @if details.len() > 1 || short_reason(head) != reason(head) {
                    details { summary { (summary(entry)) } @for event in details { (detail(event)) } }
                }
            }
        }
    }
}

fn object_link(event: &Event) -> Markup {
    match object(event) {
        (_, "") if is_of_pool(event) => html! { a href="/pools" { "pool" } },
        (_, "") => html! {},
        ("", node) if event.app.is_empty() => link("node", node),
        ("", removed_app) => html! { (removed_app) },
        (tenant, app) => link("app", &object_key(tenant, app)),
    }
}

fn objects(entry: &EventEntry<'_>) -> Markup {
    let count = entry.causes.iter().map(|event| object(event)).collect::<BTreeSet<_>>().len();
    html! { @if count > 1 { (count) @if entry.head().app.is_empty() { " nodes" } @else { " apps" } } @else { (object_link(entry.head())) } }
}

fn headline(entry: &EventEntry<'_>) -> String {
    let head = entry.head();
    let steps: Vec<_> = entry.causes.iter().filter_map(|event| step(event)).collect();
    if !steps.is_empty() {
        return format!("scaled {}", turning_points(&steps));
    }
    let what = match (&*head.kind, code(head)) {
        ("restarted", "crashed") => "crashed".to_owned(),
        ("unplaced", _) => "cannot be placed".to_owned(),
        ("leader", _) => "new leader".to_owned(),
        ("brake", _) => "replacements limited".to_owned(),
        (_, "out_of_memory") => "out of memory".to_owned(),
        (_, code) if is_of_pool(head) => code.replace('_', " "),
        ("run" | "metric", code) => code.replace('_', " "),
        (kind, _) if routine_rank(head).is_some() => format!("replica {kind}"),
        (kind, _) => kind.trim_start_matches("app_").trim_start_matches("node_").replace('_', " "),
    };
    match entry.causes.len() {
        times @ 2.. if !entry.has_many_objects => format!("{what}, {times} times"),
        _ => what,
    }
}

/// Shortens the calculation of a policy's decision to the part that decided. Other reasons stay as they are.
fn short_reason(event: &Event) -> String {
    let text = reason(event);
    let shortened = || {
        let (figures, rest) = text.split_once(", spare ")?;
        let limit = rest.find(", limited by").map_or("", |start| &rest[start..]);
        if code(event) == "demand_fell" {
            return Some(format!("{}{limit}", rest[rest.find("at most ")?..].split(", ").next()?));
        }
        let without_derivation = || {
            let (before, derivation) = figures.split_once(" at once (")?;
            Some(format!("{before} at once / {}", derivation.split_once(") / ")?.1))
        };
        let figures = without_derivation().unwrap_or_else(|| figures.to_owned());
        let required = |policy: &&str| policy.rsplit_once("= ").and_then(|(_, count)| count.parse::<u32>().ok());
        let deciding = figures.split("; ").max_by_key(required)?;
        // Otherwise `spare`, `min` or `max` has a part in the count, and the whole calculation matters.
        (required(&deciding)? == step(event)?.1 || !limit.is_empty()).then(|| format!("{deciding}{limit}"))
    };
    matches!(code(event), "demand_rose" | "demand_fell").then(shortened).flatten().unwrap_or_else(|| text.to_owned())
}

/// Returns the counts before and after an event that scales an app.
fn step(event: &Event) -> Option<(u32, u32)> {
    let text = (event.kind == "scaled").then(|| reason(event))?;
    let (before, after) = text.rsplit_once(" -> ").or_else(|| text.split_once(" scaled from")?.1.split_once(" to "))?;
    Some((before.rsplit(' ').next()?.parse().ok()?, after.split([',', ' ']).next()?.parse().ok()?))
}

/// Returns `1 → 7 → 2` for steps from 1 over 4 to 7, and then to 2.
fn turning_points(steps: &[(u32, u32)]) -> String {
    let runs = steps.chunk_by(|a, b| (a.0 < a.1) == (b.0 < b.1));
    let counts: Vec<u32> = [steps[0].0].into_iter().chain(runs.map(|run| run[run.len() - 1].1)).collect();
    let (earlier, shown) = counts.split_at(counts.len().saturating_sub(MAX_COUNTS));
    let ellipsis = earlier.first().map(|_| "…".to_owned());
    ellipsis.into_iter().chain(shown.iter().map(u32::to_string)).collect::<Vec<_>>().join(" → ")
}

fn summary(entry: &EventEntry<'_>) -> Markup {
    let mut counts = BTreeMap::<_, u64>::new();
    let mut seen = HashSet::new();
    // A replica that restarts has several events of one kind.
    let is_first = |event: &&&Event| event.replica.is_none_or(|id| seen.insert((event.kind.clone(), id)));
    for event in entry.effects.iter().filter(is_first) {
        // One event reports all replicas that were placed together, and begins with their number.
        let replicas = reason(event).split(' ').next().filter(|_| event.replica.is_none());
        let kind = match &*event.kind {
            "placed" if empties_node(entry.head()) => "replaced",
            kind @ ("ready" | "ended") => kind,
            _ => continue,
        };
        *counts.entry(kind).or_default() += replicas.and_then(|number| number.parse().ok()).unwrap_or(1);
    }
    let total = entry.causes.len() + entry.effects.len();
    let first = entry.effects.first().map_or(u64::MAX, |one| one.at_unix_ms).min(entry.causes[0].at_unix_ms);
    html! {
        @if total > 1 { (total) " events" } @else { "calculation" }
        @if entry.causes.len() > 1 { " since " (time(first)) }
        @for (index, (kind, count)) in counts.iter().enumerate() { @if index == 0 { "; replicas: " } @else { ", " } (count) " " (kind) }
    }
}

fn detail(event: &Event) -> Markup {
    html! {
        p {
            (time(event.at_unix_ms)) " " (object_link(event)) " " strong { (event.kind.replace('_', " ")) }
            @if !event.app.is_empty() && !event.node.is_empty() { " on " (event.node) }
            ": " (sentence(reason(event)))
        }
    }
}

#[cfg(test)]
mod tests {
    use bellows_proto::types::{Reason, ReplicaId};

    use super::*;

    /// Each line is `SECOND KIND APP-OR-@NODE CODE TEXT`. Expects up to three headlines, with the number of their events.
    fn check(lines: &[&str], expected: &[&str]) {
        let event = |(sequence, line): (usize, &&str)| {
            let [second, kind, name, code, text] = line.splitn(5, ' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            Event {
                sequence: sequence as u64,
                at_unix_ms: second.parse::<u64>().expect("a number") * 1_000,
                kind: kind.to_owned(),
                tenant: "default".to_owned(),
                app: if name.starts_with('@') { String::new() } else { name.to_owned() },
                node: name.strip_prefix('@').unwrap_or("n1").to_owned(),
                replica: (matches!(kind, "restarted" | "unhealthy") || ROUTINE.contains(&kind))
                    .then(ReplicaId::default),
                reason: Some(Reason { code: code.to_owned(), text: text.to_owned() }),
            }
        };
        let events: Vec<Event> = lines.iter().enumerate().map(event).rev().collect();
        let describe = |entry: &EventEntry<'_>| {
            let object =
                if entry.has_many_objects { objects(entry).into_string() } else { object(entry.head()).1.into() };
            format!("{object} {} ({})", headline(entry), entry.causes.len() + entry.effects.len())
        };
        assert_eq!(shorten(merge(&events, COARSE_STEPS_MS), 3).iter().map(describe).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_crash_loop_is_one_entry_that_the_crash_heads() {
        let lines = [
            "0 app_changed web declared app web declared with 1 wanted, by ann",
            "0 started web started its process runs",
            "1 restarted web crashed attempt 2; result of the previous attempt: exit code 3",
            "1 started web started its process runs",
            "2 ended web crashed exit code 3: 2 attempts crashed",
            "30 scaled shop demand_rose cpu: 1 -> 2",
            "60 placed web least_loaded more replicas were wanted",
            "70 restarted web crashed attempt 2; result of the previous attempt: exit code 3",
        ];
        check(&lines, &["web crashed, 2 times (5)", "shop scaled 1 → 2 (1)", "web changed (2)"]);
    }

    #[test]
    fn a_failing_check_is_left_out_only_if_the_start_then_succeeds() {
        let start = [
            "0 started web started it runs",
            "2 unhealthy web unhealthy nothing listens",
            "3 ready web ready it is ready",
        ];
        check(&start, &["web replica ready (2)"]);
        check(&start[..2], &["web unhealthy (1)", "web replica started (1)"]);
        check(&start[1..], &["web unhealthy (2)"]);
    }

    #[test]
    fn the_attempts_of_a_pool_are_merged() {
        let lines = [
            "0 node_changed @ provider_failed server p-a7 failed",
            "60 node_changed @ provider_failed server p-fe failed",
        ];
        check(&lines, &[" provider failed, 2 times (2)"]);
    }

    #[test]
    fn steps_of_scaling_are_merged_until_a_pause_but_not_with_those_of_a_person() {
        let lines = [
            "0 scaled shop demand_rose concurrency: 1 -> 4",
            "2 scaled shop demand_rose concurrency: 4 -> 7, limited by policy.up on the way to 9",
            "60 scaled shop demand_fell concurrency: at most 2 required for 30 s, 7 -> 2",
            "70 scaled shop declared app shop scaled from 2 to 3, by ann",
            "900 scaled shop demand_fell concurrency: 3 -> 0",
        ];
        check(&lines, &["shop scaled 3 → 0 (1)", "shop scaled 2 → 3 (1)", "shop scaled 1 → 7 → 2 (3)"]);
    }

    #[test]
    fn a_decision_is_headed_by_the_signal_that_decided() {
        let figures = "concurrency: 5 at once (28.3 per second x 165.1 ms; now 5 in flight + 0 queued) / 2 = 3; \
            requests: 31 per second / 10 = 4, spare 0, between 1 and 8";
        let short = |code: &str, end: &str| {
            let reason = Some(Reason { code: code.to_owned(), text: format!("{figures}: {end}") });
            short_reason(&Event { kind: "scaled".to_owned(), reason, ..Event::default() })
        };
        assert_eq!(short("demand_rose", "3 -> 4"), "requests: 31 per second / 10 = 4");
        assert_eq!(short("demand_rose", "3 -> 6"), format!("{figures}: 3 -> 6"));
        let fall = "at most 4 required for 15 s, 8 -> 7, limited by policy.down";
        assert_eq!(short("demand_fell", fall), "at most 4 required for 15 s, limited by policy.down");
    }

    #[test]
    fn the_consequences_of_a_lost_node_do_not_push_it_out() {
        let lines = [
            "0 node_lost @n2 lost node n2 was silent",
            "1 unplaced a unplaced too little CPU",
            "1 unplaced b unplaced too little CPU",
            "1 unplaced c unplaced too little CPU",
            "5 unplaced c unplaced its capacity is reserved for another app",
        ];
        check(&lines, &["c cannot be placed, 2 times (2)", "b cannot be placed (1)", "n2 lost (1)"]);
    }

    #[test]
    fn nodes_that_are_lost_together_head_their_replacements() {
        let lines = [
            "0 node_lost @a lost node a was silent for 5.1 s",
            "1 node_lost @b lost node b was silent for 5.3 s",
            "1 placed web replacement 2 replicas placed",
            "2 ready web ready it is ready",
            "100 parked api idle it has been idle",
            "101 ended api idle signal 15",
        ];
        check(&lines, &["api replica ended (2)", "2 nodes lost (4)"]);
    }
}
