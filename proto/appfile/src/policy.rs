//! The block `policy`: limits of the number of replicas, and the targets that decide between them.

use bellows_proto::types::policy::Reading;
use bellows_proto::types::{ConcurrencyPolicy, CpuPolicy, Elastic, MemoryPolicy, Policy, Rate, RequestRatePolicy};

use super::block::{Block, Field, Problems};
use super::defaults;
use super::limits::{self, ValueRange};
use super::scalars::{duration, integer_32, percent};

/// At least one of these targets is required.
const TARGETS: [&str; 4] = ["concurrency", "requests_per_second", "cpu", "memory"];

pub fn policy(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Elastic> {
    let mut block = Block::open(field, "fields, for example `{min: 1, max: 20, cpu: {target: 60%}}`", problems)?;
    let elastic = Elastic {
        min: block.optional("min", problems, integer_32(&limits::REPLICAS)).unwrap_or(defaults::MIN_REPLICAS),
        max: block.required("max", "20", problems, integer_32(&limits::MAX_REPLICAS)).unwrap_or(u32::MAX),
        idle_grace_ms: block
            .optional("idle_grace", problems, duration(&limits::IDLE_GRACE_MS))
            .unwrap_or(defaults::IDLE_GRACE_MS),
        spare: block.optional("spare", problems, integer_32(&limits::REPLICAS)).unwrap_or(defaults::SPARE),
        up: block.optional("up", problems, rate),
        down: block.optional("down", problems, rate),
        policies: targets(&mut block, problems),
    };
    if !TARGETS.iter().any(|target| block.has(target)) {
        let message = "policy: has no target; add for example `concurrency: {target: 10}` or `cpu: {target: 60%}`";
        problems.add(field.node.position, &block.path_of("cpu"), message);
    }
    check_consistency(&elastic, &block, problems);
    block.finish(problems);
    Some(elastic)
}

fn targets(block: &mut Block<'_>, problems: &mut Problems<'_>) -> Vec<Policy> {
    let count =
        |range| move |field: &Field<'_>, problems: &mut Problems<'_>| target(field, "10", integer_32(range), problems);
    let share = |range: &'static ValueRange| {
        move |field: &Field<'_>, problems: &mut Problems<'_>| {
            u32::try_from(target(field, "60%", percent(range), problems)?).ok()
        }
    };
    let concurrency = block.optional("concurrency", problems, count(&limits::CONCURRENCY));
    let rate = block.optional("requests_per_second", problems, count(&limits::REQUEST_RATE));
    let cpu = block.optional("cpu", problems, share(&limits::CPU_TARGET_PERMILLE));
    let memory = block.optional("memory", problems, share(&limits::MEMORY_TARGET_PERMILLE));
    let readings = [
        concurrency.map(|target| Reading::Concurrency(ConcurrencyPolicy { target })),
        rate.map(|target| Reading::RequestsPerSecond(RequestRatePolicy { target })),
        cpu.map(|target_permille| Reading::Cpu(CpuPolicy { target_permille })),
        memory.map(|target_permille| Reading::Memory(MemoryPolicy { target_permille })),
    ];
    readings.into_iter().flatten().map(|reading| Policy { reading: Some(reading) }).collect()
}

/// Reads a block whose only field is `target`.
fn target<T>(
    field: &Field<'_>,
    example: &str,
    read: impl FnOnce(&Field<'_>, &mut Problems<'_>) -> Option<T>,
    problems: &mut Problems<'_>,
) -> Option<T> {
    let mut block = Block::open(field, &format!("fields, for example `{{target: {example}}}`"), problems)?;
    let target = block.required("target", example, problems, read);
    block.finish(problems);
    target
}

fn rate(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<Rate> {
    let mut block = Block::open(field, "fields, for example `{copies: 5, per: 10s}`", problems)?;
    let copies = block.required("copies", "5", problems, integer_32(&limits::MAX_REPLICAS));
    let per_ms = block.required("per", "10s", problems, duration(&limits::RATE_PERIOD_MS));
    block.finish(problems);
    Some(Rate { copies: copies?, per_ms: per_ms? })
}

fn check_consistency(elastic: &Elastic, block: &Block<'_>, problems: &mut Problems<'_>) {
    let Elastic { min, max, spare, .. } = elastic;
    let mut reject = |field: &'static str, message: String| {
        problems.add(block.position_of(field), &block.path_of(field), message);
    };
    let counts_requests = block.has("concurrency") || block.has("requests_per_second");
    if *min == 0 && !elastic.policies.is_empty() && !counts_requests {
        let message = "policy.min: 0 needs a target for concurrency or requests_per_second: without replicas there is no CPU or memory use that \
                       could start one";
        reject("min", message.to_owned());
    }
    if min > max {
        reject("min", format!("policy.min: {min} is more than policy.max, which is {max}"));
    }
    if spare > max {
        reject("spare", format!("policy.spare: {spare} is more than policy.max, which is {max}"));
    }
}

#[allow(dead_code, reason = "only the derived schema is used")]
pub mod schema {
    use schemars::JsonSchema;

    use super::super::schema::{DURATION, Optional};

    /// Scales an app with its load. The target that needs the most replicas decides
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    #[schemars(extend("anyOf" = [
        {"required": ["concurrency"]}, {"required": ["requests_per_second"]},
        {"anyOf": [{"required": ["cpu"]}, {"required": ["memory"]}], "properties": {"min": {"minimum": 1}}}
    ]))]
    #[schemars(rename = "Policy")]
    pub struct PolicySchema {
        /// Minimum number of replicas [default: 1]; 0 needs a target for concurrency or requests_per_second
        #[schemars(range(min = 0, max = 1_000_000))]
        #[schemars(default)]
        min: Optional<u32>,
        /// Maximum number of replicas
        #[schemars(range(min = 1, max = 1_000_000))]
        max: u32,
        /// How long fewer replicas must be enough before surplus ones are stopped [default: 30s]
        #[schemars(regex(pattern = DURATION))]
        #[schemars(default)]
        idle_grace: Optional<String>,
        /// Additional ready replicas for sudden load [default: 0]
        #[schemars(range(min = 0, max = 1_000_000))]
        #[schemars(default)]
        spare: Optional<u32>,
        /// Maximum rate of scaling up [default: no limit]
        #[schemars(default)]
        up: Optional<Rate>,
        /// Maximum rate of scaling down [default: no limit]
        #[schemars(default)]
        down: Optional<Rate>,
        /// Concurrent requests for each replica, including waiting ones
        #[schemars(default)]
        concurrency: Optional<ConcurrencyTarget>,
        /// Requests per second for each replica
        #[schemars(default)]
        requests_per_second: Optional<RequestRateTarget>,
        /// CPU use of each replica, as a share of `resources.cpu`
        #[schemars(default)]
        cpu: Optional<UsageTarget>,
        /// Memory use of each replica, as a share of `resources.memory`
        #[schemars(default)]
        memory: Optional<UsageTarget>,
    }

    /// A number of replicas in a period
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    struct Rate {
        /// Number of replicas
        #[schemars(range(min = 1, max = 1_000_000))]
        copies: u32,
        /// Length of the period
        #[schemars(regex(pattern = DURATION))]
        per: String,
    }

    /// Concurrent requests for each replica
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    struct ConcurrencyTarget {
        #[schemars(range(min = 1, max = 1_048_576))]
        target: u32,
    }

    /// Requests per second for each replica
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    struct RequestRateTarget {
        #[schemars(range(min = 1, max = 10_000_000))]
        target: u32,
    }

    /// Resource use of each replica
    #[derive(JsonSchema)]
    #[schemars(deny_unknown_fields)]
    struct UsageTarget {
        /// Share of the declared resource, for example 60%
        #[schemars(regex(pattern = r"^[0-9]+(\.[0-9]+)?%$"))]
        target: String,
    }
}
