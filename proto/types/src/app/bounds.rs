//! Allowed values of an app spec's fields. Validation and the app file's parser both use them.

/// Inclusive range, in the unit that the constant's name gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub min: u64,
    pub max: u64,
}

impl Bounds {
    pub fn contains(&self, value: impl Into<u64>) -> bool {
        (self.min..=self.max).contains(&value.into())
    }
}

const fn bounds(min: u64, max: u64) -> Bounds {
    Bounds { min, max }
}

const SECOND_MS: u64 = 1_000;
const HOUR_MS: u64 = 3_600 * SECOND_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

/// Replicas of one app: ten times the largest supported cluster. More is a typing error.
pub const REPLICAS: Bounds = bounds(0, 1_000_000);
/// `policy.max` of zero would be an app that can never run.
pub const MAX_REPLICAS: Bounds = bounds(1, REPLICAS.max);
pub const PER_NODE: Bounds = bounds(1, REPLICAS.max);
pub const SKEW: Bounds = bounds(1, REPLICAS.max);
pub const BUDGET_PERMILLE: Bounds = bounds(1, 1_000);
/// The lowest priority is its negative.
pub const MAX_PRIORITY: i32 = 1_000_000;

/// 10m is 1 ms in each 100 ms, the smallest quota of a cgroup.
pub const CPU_MILLI: Bounds = bounds(10, 4_096_000);
/// From the least that a process can start with to more than any server has, which catches a wrong unit.
pub const MEMORY_BYTES: Bounds = bounds(MIB, 64 * TIB);
/// Range of `cpu.weight` in cgroup v2.
pub const CPU_WEIGHT: Bounds = bounds(1, 10_000);
/// Bytes per second. Below the minimum, reading a program of medium size takes minutes.
pub const DISK_BYTES: Bounds = bounds(64 * KIB, TIB);
/// Operations per second.
pub const DISK_OPERATIONS: Bounds = bounds(10, 100_000_000);
/// The kernel's highest process id is 2^22.
pub const PROCESSES: Bounds = bounds(1, 1 << 22);
/// A smaller file system has no room for its own metadata.
pub const SCRATCH_BYTES: Bounds = bounds(64 * KIB, 64 * TIB);
/// From one page to more than any server has.
pub const SHM_BYTES: Bounds = bounds(4 * KIB, 64 * TIB);
pub const VOLUME_BYTES: Bounds = Bounds { min: 16 << 20, max: 15 << 40 };
/// A smaller log has no room for a stack trace.
pub const LOG_BYTES: Bounds = bounds(64 * KIB, 64 * GIB);
/// The log of an app on one node has eight files, and each must have room for a long line.
pub const APP_LOG_BYTES: Bounds = bounds(MIB, 64 * GIB);
pub const LOG_AGE_MS: Bounds = bounds(60 * SECOND_MS, 366 * DAY_MS);
pub const PORT: Bounds = bounds(1, 65_535);

// Times above a day (or an hour, where a client waits) are typing errors.
pub const STOP_GRACE_MS: Bounds = bounds(0, DAY_MS);
pub const DRAIN_DEADLINE_MS: Bounds = bounds(0, DAY_MS);
pub const MIN_READY_MS: Bounds = bounds(0, DAY_MS);
pub const CANARY_PERMILLE: Bounds = bounds(1, 1_000);
pub const CANARY_STEP_MS: Bounds = bounds(SECOND_MS, 30 * DAY_MS);
pub const ROLLBACK_AFTER_MS: Bounds = bounds(SECOND_MS, DAY_MS);
pub const IDLE_GRACE_MS: Bounds = bounds(0, DAY_MS);
/// At least one heartbeat: less would stop replicas whenever a packet is late.
pub const STOP_AFTER_MS: Bounds = bounds(SECOND_MS, DAY_MS);
pub const CHECK_DELAY_MS: Bounds = bounds(0, DAY_MS);
pub const CHECK_PERIOD_MS: Bounds = bounds(100, DAY_MS);
pub const CHECK_TIMEOUT_MS: Bounds = bounds(10, DAY_MS);
pub const HOLD_TIME_MS: Bounds = bounds(0, HOUR_MS);
pub const SLOW_START_MS: Bounds = bounds(0, HOUR_MS);
/// The ingress checks its timeouts four times in a second.
pub const ROUTE_TIMEOUT_MS: Bounds = bounds(1_000, DAY_MS);
/// Period over which a scaling rate is counted.
pub const RATE_PERIOD_MS: Bounds = bounds(100, DAY_MS);

pub const RUN_DEADLINE_MS: Bounds = bounds(SECOND_MS, 31 * DAY_MS);
pub const RETRIES: Bounds = bounds(0, 1_000);

/// Consecutive results of a health check.
pub const CHECK_THRESHOLD: Bounds = bounds(1, 1_000);
pub const CPU_TARGET_PERMILLE: Bounds = bounds(10, 1_000);
pub const MEMORY_TARGET_PERMILLE: Bounds = bounds(10, 1_000);
/// Concurrent requests in one replica. The maximum is the number of file descriptors that a process can have.
pub const CONCURRENCY: Bounds = bounds(1, 1 << 20);
/// Requests per second and replica.
pub const REQUEST_RATE: Bounds = bounds(1, 10_000_000);
/// Thousandths of a metric's value for each replica.
pub const METRIC_TARGET_MILLI: Bounds = bounds(1, 1_000_000_000_000_000);
pub const METRIC_PERIOD_MS: Bounds = bounds(100, HOUR_MS);
/// Of a pushed value.
pub const MAX_AGE_MS: Bounds = bounds(SECOND_MS, 31 * DAY_MS);
/// Length of `bellows scale --for`.
pub const OVERRIDE_MS: Bounds = bounds(SECOND_MS, 31 * DAY_MS);
/// Zero: requests that no replica can take are rejected at once.
pub const HELD_REQUESTS: Bounds = bounds(0, 1 << 20);
/// Less has no room for one request with its headers.
pub const HELD_BYTES: Bounds = bounds(KIB, 64 * GIB);
pub const MAX_BODY: Bounds = bounds(KIB, 1024 * GIB);

/// Limit of a path prefix in a route.
pub const MAX_PATH_BYTES: usize = 1_024;
/// Limit of a name and of a label's key.
pub const MAX_NAME_BYTES: usize = 63;

/// Returns whether `text` can name an app, tenant or port: a DNS label in lower case.
pub fn is_name(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let edges = !text.starts_with('-') && !text.ends_with('-');
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(allowed) && edges
}

/// Returns whether `text` can be the key of a node label.
pub fn is_label_key(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(allowed)
}

/// Returns whether `text` is a DNS name in lower case, or an IPv4 address.
pub fn is_host(text: &str) -> bool {
    (1..=253).contains(&text.len()) && text.split('.').all(is_name)
}

/// Returns whether `text` can be a route's path: visible ASCII without a query, and nothing that two proxies may normalise differently.
pub fn is_path_prefix(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_graphic() && !b"?#%\\\"<>".contains(&byte);
    let normalised = text.split('/').all(|segment| segment != "." && segment != "..") && !text.contains("//");
    (1..=MAX_PATH_BYTES).contains(&text.len()) && text.starts_with('/') && text.bytes().all(allowed) && normalised
}
