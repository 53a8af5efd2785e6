//! Values of fields that an app file leaves out.

use bellows_proto::types::port::Protocol;
use bellows_proto::types::spread::WhenFull;

pub const REPLICAS: u32 = 1;
pub const CPU_MILLI: u64 = 100;
pub const MEMORY_BYTES: u64 = 64 << 20;
/// Enough for a server with many threads, and few enough to stop a fork bomb.
pub const PROCESSES: u32 = 256;
pub const SCRATCH_BYTES: u64 = 64 << 20;
pub const LOG_BYTES: u64 = 16 << 20;
/// The default of Docker.
pub const STOP_GRACE_MS: u64 = 10_000;
pub const DRAIN_DEADLINE_MS: u64 = 120_000;
pub const MIN_REPLICAS: u32 = 1;
pub const IDLE_GRACE_MS: u64 = 30_000;
pub const SPARE: u32 = 0;
// The defaults of health checks are those of Kubernetes.
pub const CHECK_DELAY_MS: u64 = 0;
pub const CHECK_PERIOD_MS: u64 = 10_000;
pub const CHECK_TIMEOUT_MS: u64 = 1_000;
pub const CHECK_SUCCESSES: u32 = 1;
pub const CHECK_FAILURES: u32 = 3;
pub const MAX_SKEW: u32 = 1;
/// Concurrent requests of a replica, without a limit and a policy.
pub const CONCURRENCY: u32 = 100;
pub const HELD_REQUESTS: u32 = 1_000;
pub const HELD_BYTES: u64 = 16 << 20;
pub const HOLD_TIME_MS: u64 = 10_000;
pub const WHEN_FULL: WhenFull = WhenFull::Relax;
pub const PROTOCOL: Protocol = Protocol::Http;
