//! Settings of the agent's decisions, with the arithmetic behind each limit.

use serde::{Deserialize, Serialize};

use crate::units::{CpuMilli, Millis, Resources};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentCoreConfig {
    /// Limit for the declared resources of all replicas together. `None`: no limit.
    pub capacity: Option<Resources>,
    /// A replica that uses less CPU counts as idle. 20 milli cover the timers and garbage collectors of common runtimes.
    pub idle_cpu: CpuMilli,
    /// CPU use is averaged over at least this long, so that the few milliseconds of a start do not count as work.
    /// 1 s x 20 milli = 20 ms of CPU.
    pub idle_window: Millis,
    /// Start-up CPU ends this long after the start at the latest.
    pub max_startup_cpu: Millis,
    /// Start-up CPU ends this long after a replica with a port became ready, if it has answered nothing. Servers such as gunicorn and
    /// Tomcat listen before they load the app.
    pub startup_cpu_after_ready: Millis,
    /// The same for a replica without a port, which never answers. Twice the default `min_ready`, so that a trial sees its start fail.
    pub worker_startup_cpu: Millis,
    /// Delay before the second attempt. Doubles with each consecutive crash.
    pub initial_backoff: Millis,
    pub max_backoff: Millis,
    /// After this many consecutive crashes the replica is terminated. 200 + 400 + 800 + 1,600 ms: five attempts take 3 s
    /// and their own running time.
    pub max_crashes: u32,
    /// An attempt that ran this long resets the count of crashes, if it became ready and did not fill its writable
    /// layer.
    pub stable_after: Millis,
    /// Terminated replicas that are remembered after a leader acknowledged them, so that the next leader can explain them.
    /// 64 at some 500 bytes are 32 KiB of a hello. From 10,000 nodes that is 320 MB during a change of leader, of which
    /// the leader keeps 100 per app.
    pub max_remembered: usize,
    /// Delay before an image is pulled again after a transient failure.
    pub pull_retry_delay: Millis,
}

impl Default for AgentCoreConfig {
    fn default() -> Self {
        Self {
            capacity: None,
            idle_cpu: CpuMilli(20),
            idle_window: Millis(1_000),
            max_startup_cpu: Millis(300_000),
            startup_cpu_after_ready: Millis(60_000),
            worker_startup_cpu: Millis(10_000),
            initial_backoff: Millis(200),
            max_backoff: Millis(30_000),
            max_crashes: 5,
            stable_after: Millis(60_000),
            max_remembered: 64,
            pull_retry_delay: Millis(2_000),
        }
    }
}

impl AgentCoreConfig {
    /// Returns the delay before the next attempt after this many consecutive crashes.
    pub fn backoff(&self, crashes: u32) -> Millis {
        let doublings = crashes.saturating_sub(1).min(20);
        Millis(self.initial_backoff.0.saturating_mul(1 << doublings).min(self.max_backoff.0))
    }
}
