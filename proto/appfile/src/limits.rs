//! Limits of all values, with an example for error messages. The controller checks the same limits; checking them here reports all mistakes at
//! once, with their positions.

use bellows_types::app::bounds::{self, Bounds};

/// Elements of a list or mapping. The controller has the same limit.
pub const MAX_ITEMS: usize = 1_024;
/// Bytes of an argument, or of a variable with its name and `=`. Linux does not start a program with a longer one.
pub const MAX_WORD_BYTES: usize = (128 << 10) - 1;

/// Inclusive limits.
pub struct ValueRange {
    pub min: u64,
    pub max: u64,
    pub example: &'static str,
}

const fn range(bounds: Bounds, example: &'static str) -> ValueRange {
    ValueRange { min: bounds.min, max: bounds.max, example }
}

pub const REPLICAS: ValueRange = range(bounds::REPLICAS, "3");
pub const MAX_REPLICAS: ValueRange = range(bounds::MAX_REPLICAS, "20");
pub const CPU_MILLI: ValueRange = range(bounds::CPU_MILLI, "250m");
pub const MEMORY_BYTES: ValueRange = range(bounds::MEMORY_BYTES, "64Mi");
pub const CPU_WEIGHT: ValueRange = range(bounds::CPU_WEIGHT, "100");
pub const DISK_BYTES: ValueRange = range(bounds::DISK_BYTES, "10Mi");
pub const DISK_OPERATIONS: ValueRange = range(bounds::DISK_OPERATIONS, "500");
pub const PROCESSES: ValueRange = range(bounds::PROCESSES, "256");
pub const SCRATCH_BYTES: ValueRange = range(bounds::SCRATCH_BYTES, "64Mi");
pub const SHM_BYTES: ValueRange = range(bounds::SHM_BYTES, "64Mi");
pub const LOG_BYTES: ValueRange = range(bounds::LOG_BYTES, "16Mi");
pub const PORT: ValueRange = range(bounds::PORT, "8080");
pub const STOP_GRACE_MS: ValueRange = range(bounds::STOP_GRACE_MS, "10s");
pub const DRAIN_DEADLINE_MS: ValueRange = range(bounds::DRAIN_DEADLINE_MS, "2m");
pub const MIN_READY_MS: ValueRange = range(bounds::MIN_READY_MS, "5s");
pub const ROLLBACK_AFTER_MS: ValueRange = range(bounds::ROLLBACK_AFTER_MS, "5m");
pub const IDLE_GRACE_MS: ValueRange = range(bounds::IDLE_GRACE_MS, "30s");
pub const STOP_AFTER_MS: ValueRange = range(bounds::STOP_AFTER_MS, "5m");
pub const CPU_TARGET_PERMILLE: ValueRange = range(bounds::CPU_TARGET_PERMILLE, "60%");
pub const CHECK_DELAY_MS: ValueRange = range(bounds::CHECK_DELAY_MS, "5s");
pub const CHECK_PERIOD_MS: ValueRange = range(bounds::CHECK_PERIOD_MS, "10s");
pub const CHECK_TIMEOUT_MS: ValueRange = range(bounds::CHECK_TIMEOUT_MS, "1s");
pub const CHECK_THRESHOLD: ValueRange = range(bounds::CHECK_THRESHOLD, "3");
/// Startup and liveness checks pass after one success.
pub const SINGLE_SUCCESS: ValueRange = ValueRange { min: 1, max: 1, example: "1" };
pub const SKEW: ValueRange = range(bounds::SKEW, "1");
pub const PER_NODE: ValueRange = range(bounds::PER_NODE, "2");
pub const MEMORY_TARGET_PERMILLE: ValueRange = range(bounds::MEMORY_TARGET_PERMILLE, "80%");
pub const CONCURRENCY: ValueRange = range(bounds::CONCURRENCY, "10");
pub const REQUEST_RATE: ValueRange = range(bounds::REQUEST_RATE, "50");
pub const HELD_REQUESTS: ValueRange = range(bounds::HELD_REQUESTS, "1000");
pub const HELD_BYTES: ValueRange = range(bounds::HELD_BYTES, "16Mi");
pub const MAX_BODY: ValueRange = range(bounds::MAX_BODY, "10Mi");
pub const HOLD_TIME_MS: ValueRange = range(bounds::HOLD_TIME_MS, "10s");
pub const SLOW_START_MS: ValueRange = range(bounds::SLOW_START_MS, "5s");
pub const ROUTE_TIMEOUT_MS: ValueRange = range(bounds::ROUTE_TIMEOUT_MS, "30s");
pub const RATE_PERIOD_MS: ValueRange = range(bounds::RATE_PERIOD_MS, "10s");
pub const VOLUME_BYTES: ValueRange = range(bounds::VOLUME_BYTES, "10Gi");
