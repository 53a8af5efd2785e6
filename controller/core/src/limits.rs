//! Every duration and bound of the leader's decisions, with the calculation behind it.

use serde::{Deserialize, Serialize};

use bellows_types::units::{Millis, Permille};

/// Stored replies for repeated idempotency keys. Searching 1,000 takes microseconds, and clients retry within seconds.
pub const MAX_IDEMPOTENCY_KEYS: usize = 1_000;

/// Apps in the stored replies of requests with several apps. 16 bytes each are 1.6 MB of a snapshot.
pub const MAX_REMEMBERED_APP_OUTCOMES: usize = 100_000;
/// Operations that are listed after their end. A client that waits for one asks several times a second.
pub const MAX_ENDED_OPERATIONS: usize = 200;
/// A restore raises the incarnation by at least this much, and so skips at least 100,000 ids of each kind and 1,000 of nodes.
const MIN_INCARNATION_STEP: u64 = 100;
/// A restored copy draws its incarnation from this many numbers, because the same copy may have been restored before. If it draws the same one,
/// the agents prove it.
pub(crate) const RESTORED_INCARNATIONS: u64 = 1_000;
/// Removed nodes whose names are remembered. 60 bytes each are 60 KiB of a snapshot.
pub const MAX_REMOVED_NODES: usize = 1_000;

/// Terminated replicas in the snapshot that no agent can report. 400 bytes each are 200 KiB.
pub const MAX_RECORDED_TERMINATIONS: usize = 500;

/// A larger number of replicas is a typing error: ten times the largest cluster supported.
pub const MAX_REPLICAS: u32 = 1_000_000;

/// `Default` is what runs in production; tests and the simulator change single values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Longest time between two `Input::Tick`, and so the delay with which a deadline is noticed.
    pub tick: Millis,
    pub heartbeat: Millis,
    /// Random part of the heartbeat interval, so that 10,000 agents do not report at once.
    pub heartbeat_jitter: Permille,
    /// Four of the slowest heartbeats take 4 x 1.1 s = 4.4 s. With one tick a lost node is noticed after at most 4.6 s, below the
    /// promised 5 s.
    pub node_lost_after: Millis,
    /// Two of the slowest heartbeats and 0.3 s for the network. Late nodes get replicas only when no other node has room.
    pub node_late_after: Millis,
    /// How long a new leader waits for nodes that it never heard. An agent finds it within its longest reconnect pause (2 s) and one
    /// rejected attempt (2 s); twice that and two heartbeats are 10 s. [`Self::reconnect_spread`] is added.
    pub unknown_grace: Millis,
    /// More lost nodes than this ...
    pub suspicious_losses: u32,
    /// ... and than this share of all nodes within `node_lost_after` suggest a network failure, not dead servers.
    pub suspicious_share: Permille,
    /// How long replacements stay limited after the last suspicious loss and after a change of leader: six times `node_lost_after`.
    pub limit_replacements_for: Millis,
    /// 10/s replaces 300 replicas of a lost rack in 30 s, and costs a cluster that was only disconnected at most 300 needless starts.
    pub limited_replacements_per_second: u32,
    /// Delay before a crashed replica is replaced, doubled with each further crash. The agent restarts the process 5 times in about a
    /// minute before that.
    pub crash_backoff: Millis,
    pub max_crash_backoff: Millis,
    /// Crashes older than this do not count.
    pub crash_memory: Millis,
    /// A node that rejected a start for lack of room is skipped for two heartbeats. Then its measured load is part of the ranking.
    pub full_node_pause: Millis,
    /// How long a node that was lost and returned is ranked lower, doubled with each further loss.
    pub lost_node_penalty: Millis,
    pub max_lost_node_penalty: Millis,
    /// Nodes whose load differs by less count as equal. Otherwise the later fields of `NodeRank` would never matter.
    pub load_step: Permille,
    /// A younger replica counts with its declared resources, so that a start without load does not attract the next replicas. Five
    /// heartbeats.
    pub measured_after: Millis,
    /// Replicas above the wanted count during a rollout or drain, as a share of it, but at least 1.
    pub surge: Permille,
    /// With `when_cut_off: stop_after T`, lost replicas are replaced after T and this: `node_lost_after` for what the agent could not
    /// know yet, and as much for clocks that differ.
    pub cut_off_margin: Millis,
    pub retry_unplaced_every: Millis,
    /// How often rebalancing looks for moves.
    pub rebalance_every: Millis,
    /// How often the counts of policies are proposed to Raft.
    pub record_counts_every: Millis,
    pub record_terminations_every: Millis,
    /// The newest ones per record. 100/s of 400 bytes are 40 KB/s, also during a storm of rejected orders.
    pub max_terminations_per_record: usize,
    /// How long the trial replica of a new revision must stay ready, unless its app says otherwise. Programs that cannot reach what they
    /// need often exit within a few seconds.
    pub min_ready: Millis,
    /// A rollout or drain without progress for this long is reported: ten times what a start takes.
    pub rollout_stuck_after: Millis,
    /// Two heartbeats, so that a late one does not look like a pause in requests.
    pub request_rate_window: Millis,
    /// No count falls before demand was observed for this long, however short the idle grace is.
    pub min_observation: Millis,
    /// No count falls while a replica is starting, for at most this long: it may be needed as soon as it is ready.
    pub max_start_time: Millis,
    /// Agents that may start an idle app's first replica. With two, one may be disconnected.
    pub max_allowances: u32,
    /// Arrivals are averaged over a third of the idle grace, but at most over this time.
    pub max_averaging: Millis,
    /// How long requests wait for a first replica whose start time is not measured, for a stall or for room, unless the app sets `hold.time`.
    pub unmeasured_start_hold: Millis,
    /// Terminated replicas remembered per app.
    pub max_terminated: usize,
    /// For replicas of apps that were removed before this leader's time.
    pub default_stop_grace: Millis,
    pub default_drain_deadline: Millis,
    /// How long a connected agent has to answer when a second one shows its identity. It normally takes milliseconds.
    pub probe_timeout: Millis,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            tick: Millis(100),
            heartbeat: Millis(1_000),
            heartbeat_jitter: Permille(100),
            node_lost_after: Millis(4_500),
            node_late_after: Millis(2_500),
            unknown_grace: Millis(10_000),
            suspicious_losses: 3,
            suspicious_share: Permille(100),
            limit_replacements_for: Millis(27_000),
            limited_replacements_per_second: 10,
            crash_backoff: Millis(5_000),
            max_crash_backoff: Millis(300_000),
            crash_memory: Millis(600_000),
            full_node_pause: Millis(2_000),
            lost_node_penalty: Millis(60_000),
            max_lost_node_penalty: Millis(3_600_000),
            load_step: Permille(50),
            measured_after: Millis(5_000),
            surge: Permille(250),
            cut_off_margin: Millis(9_000),
            retry_unplaced_every: Millis(1_000),
            rebalance_every: Millis(2_000),
            record_counts_every: Millis(10_000),
            record_terminations_every: Millis(1_000),
            max_terminations_per_record: 100,
            min_ready: Millis(5_000),
            rollout_stuck_after: Millis(30_000),
            request_rate_window: Millis(2_000),
            min_observation: Millis(2_500),
            max_start_time: Millis(300_000),
            max_allowances: 2,
            max_averaging: Millis(16_000),
            unmeasured_start_hold: Millis(60_000),
            max_terminated: 100,
            default_stop_grace: Millis(10_000),
            default_drain_deadline: Millis(30_000),
            probe_timeout: Millis(1_500),
        }
    }
}

impl Limits {
    /// Returns the period over which the agents spread their connections to a new leader: one heartbeat for each full
    /// 500 nodes. A TLS handshake and a hello take about a millisecond, so half of a core is left for the other agents.
    pub fn reconnect_spread(&self, nodes: usize) -> Millis {
        const NODES_PER_HEARTBEAT: u64 = 500;
        Millis(self.heartbeat.0 * (nodes as u64 / NODES_PER_HEARTBEAT))
    }

    /// Returns how long a leader waits for its nodes when they may all have to connect.
    pub fn time_to_report(&self, nodes: usize) -> Millis {
        self.unknown_grace + self.reconnect_spread(nodes)
    }

    /// Returns `base` doubled `level - 1` times, but at most `most`.
    pub fn doubled(base: Millis, most: Millis, level: u32) -> Millis {
        let factor = 1u64 << level.saturating_sub(1).min(32);
        Millis(base.0.saturating_mul(factor).min(most.0))
    }
}

/// Returns by how much a restored copy raises its incarnation.
pub fn incarnation_step(random: u64) -> u64 {
    MIN_INCARNATION_STEP + random % RESTORED_INCARNATIONS
}
