//! How requests reach an app: `routes`, `concurrency`, `hold`, `slow_start` and `sticky`.

use bellows_proto::types::policy::Reading;
use bellows_proto::types::sticky::By;
use bellows_proto::types::{AppSpec, Concurrency, Hold, Sticky, app_spec};
use bellows_types::app::sticky::is_sticky_name;
use bellows_types::app::{HoldLimits, bounds};
use serde_json::json;

use super::block::{Block, Problems};
use super::block_format::BlockFormat;
use super::routes::routes;
use super::scalars::{duration, integer, keyword, non_empty_text, size};
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

const CONCURRENCY: &str = "Concurrent requests of each replica";
const STICKY_NAME_COMPLAINT: &str = "is not a valid name; use 1 to 64 letters, digits, \"-\" and \"_\"";
const HOLD: &str = "Requests that each node queues while no replica can take them";

/// `app` must have the fields `ports` and `policy`.
pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    app.dependent_field("routes", |app| routes(&app.ports), |app| &mut app.routes)
        .describe("Requests that are sent to the app; every node accepts them");
    let limited = |app: &AppSpec| app.concurrency.filter(|concurrency| concurrency.limit.is_some());
    app.mapped_field("concurrency", concurrency(), limited, |app, concurrency| app.concurrency = Some(concurrency))
        .describe(CONCURRENCY);
    let printed_hold = |app: &AppSpec| app.hold.filter(|hold| *hold != default_hold());
    app.mapped_field("hold", hold(), printed_hold, |app, hold| app.hold = Some(hold))
        .default(default_hold())
        .describe(HOLD);
    app.field("slow_start", duration(bounds::SLOW_START_MS, "5s"), |app| &mut app.slow_start_ms)
        .describe("Time over which a new replica's share of requests grows to its full size [default: 0s]");
    app.field("sticky", sticky().optional(), |app| &mut app.sticky)
        .describe("Send all requests of a session to one replica: `cookie`, or the name of a cookie or a header field");
    app.rule(|app, block, problems| {
        if app.ports.is_empty() && request_target(app).is_some() {
            let message =
                "ports: the policy counts requests, but the app has no valid port; add for example `ports: [8080]`";
            problems.add(block.position_of("ports"), "ports", message);
        }
        check_limit(block, app, problems);
    });
}

/// A policy's target for requests.
enum RequestTarget {
    Concurrent(u32),
    PerSecond,
}

impl RequestTarget {
    fn concurrency(self) -> Option<u32> {
        match self {
            Self::Concurrent(target) => Some(target),
            Self::PerSecond => None,
        }
    }
}

/// Prefers a target for concurrent requests.
fn request_target(spec: &AppSpec) -> Option<RequestTarget> {
    let Some(app_spec::Scale::Elastic(elastic)) = &spec.scale else { return None };
    let mut found = None;
    for policy in &elastic.policies {
        match &policy.reading {
            Some(Reading::Concurrency(concurrency)) => return Some(RequestTarget::Concurrent(concurrency.target)),
            Some(Reading::RequestsPerSecond(_)) => found = Some(RequestTarget::PerSecond),
            _ => {}
        }
    }
    found
}

/// Reports a target above `concurrency.limit`.
fn check_limit(block: &Block<'_>, spec: &AppSpec, problems: &mut Problems<'_>) {
    let limit = spec.concurrency.and_then(|concurrency| concurrency.limit);
    let target = request_target(spec).and_then(RequestTarget::concurrency);
    if let Some((limit, target)) = limit.zip(target).filter(|(limit, target)| target > limit) {
        let path = "policy.concurrency.target";
        let message = format!("{path}: {target} is more than concurrency.limit, which is {limit}");
        problems.add(block.position_of("policy"), path, message);
    }
}

fn concurrency() -> ValueFormat<Concurrency> {
    let mut block = BlockFormat::<Concurrency>::new("fields, for example {limit: 10}");
    block
        .field("limit", integer(bounds::CONCURRENCY, "10").optional(), |concurrency| &mut concurrency.limit)
        .describe("Maximum; further requests wait [default: no limit]");
    block.build().named("Concurrency", CONCURRENCY)
}

fn sticky() -> ValueFormat<Sticky> {
    let name = || non_empty_text("^[A-Za-z0-9_-]{1,64}$").only(is_sticky_name, STICKY_NAME_COMPLAINT);
    let mut block = BlockFormat::<Sticky>::new("`cookie`, or one field, for example {header: X-User}");
    let cookie = |sticky: &Sticky| match &sticky.by {
        Some(By::Cookie(name)) if !name.is_empty() => Some(name.clone()),
        _ => None,
    };
    block
        .mapped_field("cookie", name(), cookie, |sticky, name| sticky.by = Some(By::Cookie(name)))
        .describe("Name of the cookie that Bellows sets [default: `bellows-` and the app's name]");
    let header = |sticky: &Sticky| match &sticky.by {
        Some(By::Header(name)) => Some(name.clone()),
        _ => None,
    };
    block
        .mapped_field("header", name(), header, |sticky, name| sticky.by = Some(By::Header(name)))
        .describe("Name of a header field in which clients send the id of their session or user");
    block.rule(|_, block, problems| {
        if block.has("cookie") == block.has("header") {
            let message = "sticky: set either `cookie` or `header`, or write `sticky: cookie`";
            problems.add(block.position_of("header"), "sticky", message);
        }
    });
    let default_cookie = Sticky { by: Some(By::Cookie(String::new())) };
    let one_field = json!({ "minProperties": 1, "maxProperties": 1 });
    block
        .build()
        .with_schema(one_field)
        .named("Sticky", "What identifies a session")
        .or_short(|value| matches!(value, YamlValue::Text(_)), keyword(&[("cookie", default_cookie)]))
}

fn default_hold() -> Hold {
    let HoldLimits { requests, bytes, time, .. } = HoldLimits::default();
    Hold { requests, bytes: bytes.0, time_ms: time.0, covers_start: true, ..Hold::default() }
}

fn hold() -> ValueFormat<Hold> {
    let mut block = BlockFormat::<Hold>::new("fields, for example {requests: 1000, bytes: 16Mi, time: 10s}");
    block
        .field("requests", integer(bounds::HELD_REQUESTS, "1000"), |hold| &mut hold.requests)
        .default(default_hold().requests)
        .describe("Maximum number of requests [default: {}]");
    block
        .field("bytes", size(bounds::HELD_BYTES, "16Mi"), |hold| &mut hold.bytes)
        .default(default_hold().bytes)
        .describe("Maximum size of their bodies together [default: {}]");
    let declared_time = |hold: &Hold| (!hold.covers_start).then_some(hold.time_ms);
    block
        .mapped_field("time", duration(bounds::HOLD_TIME_MS, "10s"), declared_time, |hold, ms| hold.time_ms = ms)
        .default(default_hold().time_ms)
        .describe("Maximum time for each request [default: enough for the app's measured start, at least {}]");
    block.rule(|hold, block, _| hold.covers_start = !block.has("time"));
    block.build().named("Hold", HOLD)
}
