//! `replicas` and the block `policy`: limits of the number of replicas, and the targets that decide between them.

use super::metrics::metrics;
use super::schedule::schedule;
use bellows_proto::types::app_spec::Scale;
use bellows_proto::types::policy::Reading;
use bellows_proto::types::{
    AppSpec, ConcurrencyPolicy, CpuPolicy, Elastic, MemoryPolicy, Policy, Rate, RequestRatePolicy, WarmUp,
};
use bellows_types::app::bounds::{self, Bounds};
use serde_json::{Value, json};

use super::block::{Block, Problems};
use super::block_format::BlockFormat;
use super::health::request_path;
use super::scalars::{described_keyword, duration, integer, percent};
use super::schema::each_required;
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

const DEFAULT_IDLE_GRACE_MS: u64 = 30_000;
/// Targets that can start the first replica.
const REQUEST_TARGETS: [&str; 2] = ["concurrency", "requests_per_second"];
const USAGE_TARGETS: [&str; 2] = ["cpu", "memory"];
/// These can start the first replica too.
const OUTSIDE_SIGNALS: [&str; 2] = ["metrics", "schedule"];
/// A worker that scales on a queue gets its stop signal in the middle of a job, and exits when that is done.
const WORKER_DRAIN_DEADLINE_MS: u64 = 3_600_000;

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    app.mapped_field(
        "replicas",
        replicas(),
        |app| {
            let is_printed = app.kind.is_none() && !app.default_replicas;
            if let (Some(Scale::Replicas(replicas)), true) = (&app.scale, is_printed) { Some(*replicas) } else { None }
        },
        |app, replicas| app.scale = Some(Scale::Replicas(replicas)),
    )
    .default(1)
    .describe(
        "Fixed number of replicas [default: {}, or the number of `bellows scale`]; use `policy` to scale with the load",
    );
    app.mapped_field(
        "policy",
        policy(),
        |app| if let Some(Scale::Elastic(elastic)) = &app.scale { Some(elastic.clone()) } else { None },
        |app, elastic| app.scale = Some(Scale::Elastic(elastic)),
    )
    .describe("Scales the app with its load, instead of `replicas`");
    app.rule(|app, block, _| app.default_replicas = !block.has("replicas") && !block.has("policy"));
    app.rule(|_, block, problems| {
        if block.has("replicas") && block.has("policy") {
            let message = "use either `replicas`, a fixed number, or `policy`, which scales with the load";
            problems.add(block.position_of("policy"), "policy", message);
        }
    });
    app.rule(|app, block, _| {
        let has_metrics = matches!(&app.scale, Some(Scale::Elastic(policy)) if !policy.metrics.is_empty());
        if has_metrics && !block.has_elements("routes") && !block.has("drain_deadline") {
            app.drain_deadline_ms = WORKER_DRAIN_DEADLINE_MS;
        }
    });
}

/// Returns keywords for the app's schema: `policy` excludes `replicas`, and needs a port to count requests.
pub fn app_schema_rules() -> Value {
    let counts_requests = json!({ "type": "object", "anyOf": each_required(&REQUEST_TARGETS) });
    json!({
        "not": { "required": ["replicas", "policy"] },
        "if": { "required": ["policy"], "properties": { "policy": counts_requests } },
        "then": { "required": ["ports"], "properties": { "ports": { "minItems": 1 } } },
    })
}

fn replicas() -> ValueFormat<u32> {
    integer(bounds::REPLICAS, "3")
}

fn at_least_one_replica() -> ValueFormat<u32> {
    integer(bounds::MAX_REPLICAS, "20")
}

fn policy() -> ValueFormat<Elastic> {
    let mut block = BlockFormat::<Elastic>::new("fields, for example `{min: 1, max: 20, cpu: {target: 60%}}`");
    block
        .field("min", replicas(), |policy| &mut policy.min)
        .default(1)
        .describe("Minimum number of replicas [default: {}]; 0 needs a target for requests, a metric or a schedule");
    block
        .field("max", at_least_one_replica(), |policy| &mut policy.max)
        .required_or("20", u32::MAX)
        .describe("Maximum number of replicas");
    add_idle_grace(&mut block);
    block
        .field("spare", replicas(), |policy| &mut policy.spare)
        .describe("Additional ready replicas for sudden load [default: 0]");
    add_standby(&mut block);
    block
        .field("up", rate().optional(), |policy| &mut policy.up)
        .describe("Maximum rate of scaling up [default: no limit]");
    block
        .field("down", rate().optional(), |policy| &mut policy.down)
        .describe("Maximum rate of scaling down [default: no limit]");
    add_targets(&mut block);
    block
        .field("metrics", metrics(), |policy| &mut policy.metrics)
        .describe("Numbers from outside the replicas, such as the length of a queue");
    block
        .field("schedule", schedule(), |policy| &mut policy.schedule)
        .describe("Recurring periods with another `min` or `max`");
    block.rule(check_consistency);
    // Clients of the API can store the targets in any order.
    block.print_order(|policy| targets(policy).map(|(name, _)| name).collect());

    let usage = json!({ "anyOf": each_required(&USAGE_TARGETS), "properties": { "min": { "minimum": 1 } } });
    let mut valid_targets = each_required(&REQUEST_TARGETS);
    valid_targets.push(usage);
    valid_targets
        .extend(OUTSIDE_SIGNALS.map(|name| json!({ "required": [name], "properties": { name: { "minItems": 1 } } })));
    block
        .build()
        .with_schema(json!({ "anyOf": valid_targets }))
        .named("Policy", "Scales an app with its load. The target that needs the most replicas decides")
}

/// The value of `idle_grace`.
#[derive(Clone, Copy, PartialEq)]
enum IdleGrace {
    FixedMs(u64),
    Auto,
}

fn add_idle_grace(block: &mut BlockFormat<Elastic>) {
    let fixed_ms = |grace: &IdleGrace| match grace {
        IdleGrace::FixedMs(ms) => *ms,
        IdleGrace::Auto => DEFAULT_IDLE_GRACE_MS,
    };
    let auto = described_keyword(&[(
        "auto",
        IdleGrace::Auto,
        "Follows the app's start time and the gaps between its requests",
    )]);
    let format = duration(bounds::IDLE_GRACE_MS, "30s")
        .convert(IdleGrace::FixedMs, fixed_ms)
        .map_printed(|grace, time| if *grace == IdleGrace::Auto { String::new() } else { time })
        .or_short(|value| matches!(value, YamlValue::Text(text) if text.starts_with(['a', 'A'])), auto);
    let get = |policy: &Elastic| {
        Some(if policy.auto_idle_grace { IdleGrace::Auto } else { IdleGrace::FixedMs(policy.idle_grace_ms) })
    };
    let set = move |policy: &mut Elastic, grace| {
        policy.idle_grace_ms = fixed_ms(&grace);
        policy.auto_idle_grace = grace == IdleGrace::Auto;
    };
    block.mapped_field("idle_grace", format, get, set).default(IdleGrace::FixedMs(DEFAULT_IDLE_GRACE_MS)).describe(
        "How long fewer replicas must be enough before surplus ones are stopped; `auto` follows the app's start time and the gaps between its requests [default: {}]",
    );
}

fn add_standby(block: &mut BlockFormat<Elastic>) {
    block.field("standby", replicas(), |policy| &mut policy.standby).describe(
        "Replicas that are kept started but out of service, with most of their memory in swap; a request wakes one in milliseconds; `max` counts them [default: 0]",
    );
    let modes = described_keyword(&[
        ("running", false, "The processes keep running, and the memory that requests use is kept"),
        ("frozen", true, "The processes are stopped, and all their memory is moved out"),
    ]);
    block.field("standby_mode", modes, |policy| &mut policy.standby_frozen).describe(
        "`frozen` saves more memory, wakes more slowly, and stops timers and background work [default: running]",
    );
    let mut warm_up = BlockFormat::<WarmUp>::new("fields, for example `{path: /}`");
    warm_up
        .field("path", request_path(), |warm_up| &mut warm_up.path)
        .required("/")
        .describe("Path of a typical page, with an optional query");
    let warm_up = warm_up.build().named("WarmUp", "A GET request without side effects");
    block.field("warm_up", warm_up.optional(), |policy| &mut policy.warm_up).describe(
        "A GET request that the agent sends to standby replicas, to load the app and to learn which memory to keep [default: it learns from real requests]",
    );
}

fn add_targets(block: &mut BlockFormat<Elastic>) {
    let mut add = |name, format, reading: fn(u32) -> Reading, description| {
        let get = move |policy: &Elastic| targets(policy).find(|(known, _)| *known == name).map(|(_, target)| target);
        let set = move |policy: &mut Elastic, target| policy.policies.push(Policy { reading: Some(reading(target)) });
        block.mapped_field(name, format, get, set).describe(description);
    };
    add(
        "concurrency",
        target(integer(bounds::CONCURRENCY, "10"), "10", "Requests that one replica should handle at a time")
            .named("ConcurrencyTarget", "Concurrent requests for each replica"),
        |target| Reading::Concurrency(ConcurrencyPolicy { target }),
        "Concurrent requests for each replica, estimated from the request rate and the usual response time",
    );
    add(
        "requests_per_second",
        target(integer(bounds::REQUEST_RATE, "50"), "10", "Requests that one replica should handle in a second")
            .named("RequestRateTarget", "Requests per second for each replica"),
        |target| Reading::RequestsPerSecond(RequestRatePolicy { target }),
        "Requests per second for each replica",
    );
    add(
        "cpu",
        usage_target(bounds::CPU_TARGET_PERMILLE, "60%"),
        |target_permille| Reading::Cpu(CpuPolicy { target_permille }),
        "CPU use of each replica, as a share of `resources.cpu`",
    );
    add(
        "memory",
        usage_target(bounds::MEMORY_TARGET_PERMILLE, "80%"),
        |target_permille| Reading::Memory(MemoryPolicy { target_permille }),
        "Memory use of each replica, as a share of `resources.memory`",
    );
}

/// Returns the field name and the value of each target.
fn targets(policy: &Elastic) -> impl Iterator<Item = (&'static str, u32)> {
    policy.policies.iter().filter_map(|policy| policy.reading).map(|reading| match reading {
        Reading::Concurrency(policy) => ("concurrency", policy.target),
        Reading::RequestsPerSecond(policy) => ("requests_per_second", policy.target),
        Reading::Cpu(policy) => ("cpu", policy.target_permille),
        Reading::Memory(policy) => ("memory", policy.target_permille),
    })
}

/// A block whose only field is `target`.
fn target(value: ValueFormat<u32>, example: &'static str, description: &str) -> ValueFormat<u32> {
    let mut block = BlockFormat::<u32>::new(format!("fields, for example `{{target: {example}}}`"));
    block.field("target", value, |target| target).required(example).describe(description);
    block.build()
}

fn usage_target(bounds: Bounds, example: &'static str) -> ValueFormat<u32> {
    target(percent(bounds, example), "60%", "Share of the declared resource, for example 60%")
        .named("UsageTarget", "Resource use of each replica")
}

fn rate() -> ValueFormat<Rate> {
    let mut block = BlockFormat::<Rate>::new("fields, for example `{copies: 5, per: 10s}`");
    block.field("copies", at_least_one_replica(), |rate| &mut rate.copies).required("5").describe("Number of replicas");
    block
        .field("per", duration(bounds::RATE_PERIOD_MS, "10s"), |rate| &mut rate.per_ms)
        .required("10s")
        .describe("Length of the period");
    block.build().named("Rate", "A number of replicas in a period")
}

fn check_consistency(policy: &mut Elastic, block: &Block<'_>, problems: &mut Problems<'_>) {
    let Elastic { min, max, spare, .. } = *policy;
    let mut reject = |field: &'static str, message: String| {
        problems.add(block.position_of(field), &block.path_of(field), message);
    };

    let has_signals = OUTSIDE_SIGNALS.iter().any(|name| block.has_elements(name));
    let starts_from_zero = block.count(&REQUEST_TARGETS) > 0 || has_signals;
    if !starts_from_zero && block.count(&USAGE_TARGETS) == 0 {
        let message = "policy: has no target; add for example `concurrency: {target: 10}` or `cpu: {target: 60%}`";
        reject("cpu", message.to_owned());
    }
    if min == 0 && !policy.policies.is_empty() && !starts_from_zero {
        let message = "policy.min: 0 needs a target for concurrency or requests_per_second, a metric or a schedule: without replicas \
                       there is no CPU or memory use that could start one";
        reject("min", message.to_owned());
    }
    if min > max {
        reject("min", format!("policy.min: {min} is more than policy.max, which is {max}"));
    }
    if spare > max {
        reject("spare", format!("policy.spare: {spare} is more than policy.max, which is {max}"));
    }
    for (index, window) in policy.schedule.iter().enumerate() {
        let most = window.max.unwrap_or(max);
        if let Some(least) = window.min.filter(|least| *least > most) {
            reject(
                "schedule",
                format!("policy.schedule[{index}]: min {least} is more than max, which is {most}; raise `max`"),
            );
        }
    }
}
