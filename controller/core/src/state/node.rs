//! What the leader knows of one node.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::allowance::GrantedAllowance;
use super::replica_index::ReplicaIndex;
use crate::ids::{AppId, OrderSequence, ReplicaId, SessionId};
use crate::input::{AgentIdentity, NodeFacts, NodeUsage};
use bellows_types::time::Timestamp;
use bellows_types::units::{Permille, Resources};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Liveness {
    Up,
    /// Not heard, and not given up yet.
    Unknown,
    Lost,
}

/// A connection of the node's agent.
#[derive(Clone, Debug, Serialize)]
pub struct AgentSession {
    pub id: SessionId,
    pub agent: AgentIdentity,
    /// The agent sent its hello. Orders are sent only then.
    pub live: bool,
    /// Sequence of the last order sent.
    pub sent: OrderSequence,
    /// Sequence of the last order that a report acknowledged.
    pub acknowledged: OrderSequence,
    /// Version of the allowances sent last.
    pub allowances_version: u64,
    /// Sent last, with the allowances.
    pub bookings: Vec<bellows_types::capacity::AppBooking>,
    /// Sent last.
    pub notice: Option<Box<super::routes::NodeNotice>>,
    pub since: Timestamp,
}

/// A second agent that shows this node's identity. It waits until the connected agent answers a probe or is given up.
#[derive(Clone, Debug, Serialize)]
pub struct RivalAgent {
    /// None between two connections.
    pub session: Option<SessionId>,
    pub agent: AgentIdentity,
    pub since: Timestamp,
}

/// Field order matters: a placement and a heartbeat read the first ones, and 10,000 nodes do not fit into a CPU cache.
#[derive(Clone, Debug, Serialize)]
#[repr(C)]
pub struct NodeStatus {
    pub liveness: Liveness,
    /// Silent for longer than delayed heartbeats explain, but not lost yet.
    pub late: bool,
    /// Heard at least once by this leader.
    pub ever_heard: bool,
    /// Number of placements, so that ties are broken anew each time.
    pub draws: u32,
    /// Counts changes of labels, scheduling state, liveness and session. See `ClusterState::node_changed`.
    pub revision: u32,
    /// Index of its batch in this step's outbox.
    #[serde(skip)]
    pub batch: u32,
    /// Declared resources of all replicas on it.
    pub reserved: Resources,
    /// The sizes of all bookings on it.
    pub booked: Resources,
    /// Expected use of young replicas that `measured` does not show yet.
    pub unmeasured: Resources,
    /// From the last heartbeat.
    pub measured: NodeUsage,
    /// When `measured` was read; none before the first heartbeat of a session.
    pub measured_at: Option<Timestamp>,
    /// When it was last heard; until then, when this leader began to wait for it.
    pub heard: Timestamp,
    /// Set when the leader was behind: the node then has `Limits::time_to_report` from this time on.
    pub awaited_since: Option<Timestamp>,
    /// How often it was lost lately, and until when that worsens its rank.
    pub recent_losses: (u32, Timestamp),
    pub replicas: ReplicaIndex,
    pub session: Option<AgentSession>,
    pub facts: NodeFacts,
    /// The agent that was connected last.
    pub last_agent: Option<AgentIdentity>,
    pub rival: Option<RivalAgent>,
    /// Replicas that its agent may start without an order.
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub allowances: BTreeMap<ReplicaId, GrantedAllowance>,
    /// Apps that its ingress accepts requests for.
    pub subscriptions: BTreeSet<AppId>,
    /// At its previous heartbeat. Kept only while it has subscriptions.
    pub was_overloaded: bool,
    /// The apps whose replicas it may report. See `events::assignments`.
    pub assigned: BTreeSet<AppId>,
    /// Other replicas that it has reported in this session, and was ordered to stop.
    pub unassigned: BTreeSet<ReplicaId>,
}

impl NodeStatus {
    pub fn new(since: Timestamp) -> Self {
        Self {
            liveness: Liveness::Unknown,
            late: false,
            awaited_since: None,
            ever_heard: false,
            draws: 0,
            revision: 0,
            batch: 0,
            reserved: Resources::default(),
            booked: Resources::default(),
            unmeasured: Resources::default(),
            measured: NodeUsage::default(),
            measured_at: None,
            heard: since,
            facts: NodeFacts::default(),
            replicas: ReplicaIndex::default(),
            assigned: BTreeSet::new(),
            unassigned: BTreeSet::new(),
            session: None,
            recent_losses: (0, Timestamp(0)),
            last_agent: None,
            rival: None,
            allowances: BTreeMap::new(),
            subscriptions: BTreeSet::new(),
            was_overloaded: false,
        }
    }

    /// Returns the capacity that is neither reserved nor booked.
    pub fn free(&self) -> Resources {
        self.facts.capacity - self.reserved - self.booked
    }

    /// Returns use / capacity of CPU or memory, whichever is larger. Replicas that are not measured yet count as declared.
    pub fn load(&self) -> Permille {
        let used = self.measured.used + self.unmeasured;
        let cpu = permille(used.cpu.0, self.facts.capacity.cpu.0);
        let memory = permille(used.memory.0, self.facts.capacity.memory.0);
        Permille(cpu.max(memory))
    }

    /// Returns whether a new replica would be slow here.
    pub fn is_overloaded(&self, load: Permille) -> bool {
        load >= OVERLOADED || self.measured.machine_cpu >= Some(OVERLOADED)
    }

    pub fn live_session(&self) -> Option<&AgentSession> {
        self.session.as_ref().filter(|session| session.live)
    }

    /// Returns how much recent losses and current silence worsen its rank. A power cut or an upgrade is no reason to avoid a node:
    /// all replicas would start on the nodes that it spared.
    pub fn distrust(&self) -> u32 {
        self.recent_losses.0.saturating_sub(HARMLESS_LOSSES) + u32::from(self.late)
    }
}

/// Queues grow quickly above this share of a CPU.
const OVERLOADED: Permille = Permille(850);

/// Losses within `Limits::lost_node_penalty` that do not worsen a node's rank.
const HARMLESS_LOSSES: u32 = 2;

fn permille(part: u64, whole: u64) -> u32 {
    if whole == 0 {
        return if part == 0 { 0 } else { 1_000 };
    }
    // 64 bits where they suffice: this runs for each placed replica, and a division of 128 bits is a function call.
    let share = match part.checked_mul(1_000) {
        Some(thousands) => thousands / whole,
        None => u64::try_from(u128::from(part) * 1_000 / u128::from(whole)).unwrap_or(u64::MAX),
    };
    u32::try_from(share).unwrap_or(u32::MAX)
}
