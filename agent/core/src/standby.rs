//! Standby replicas: started, out of service, with most of their memory in swap.
//!
//! ```text
//!   Starting ──loaded──▶ SwappingOut ──▶ SwappedOut
//!       │                 ▲       │           │
//!       │   an order, or  │       ▼           │  a request or an order,
//!       │   room is needed└──── Awake ◀───────┘  once the node has room
//!       └─────────────────────────▲
//! ```
//!
//! `swap_out` leads into standby, and `wake` out of it. `reservation` says what each stage takes of the node, and `wake_room` frees what a
//! wake needs.

use bellows_types::app::StandbyTerms;
use bellows_types::report::{StandbyReport, StandbyState};

use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::journal::{Record, StoredStage};
use crate::replica::{ManagedReplica, Phase};
use crate::units::{Bytes, Millis, Resources, Timestamp};

/// Of a replica that is in standby, or has been.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Standby {
    pub(crate) terms: StandbyTerms,
    pub(crate) stage: Stage,
    /// Set while a wake waits for room.
    pub(crate) pending_wake: Option<PendingWake>,
    /// The runtime knows which pages the requests of this attempt use.
    pub(crate) knows_pages: bool,
    /// Counts the swap-outs, so that the result of a cancelled one is ignored.
    pub(crate) run: u64,
    /// Its memory and swap together, as of the latest swap-out.
    pub(crate) awake_memory: Bytes,
    /// The same after its start in the background, before any request.
    pub(crate) start_memory: Option<Bytes>,
    /// The most memory that was measured during its starts in the background.
    pub(crate) start_peak: Bytes,
    /// It has started in the background, and has not been woken or measured yet.
    pub(crate) is_fresh: bool,
    /// It is awake and uses memory that other replicas reserve, so it claims only its declared resources.
    pub(crate) overcommits: bool,
    pub(crate) wakes: u32,
    pub(crate) wake_time: Option<Millis>,
    pub(crate) warm_up_problem: Option<String>,
    /// Why the latest swap-out failed.
    pub(crate) swap_problem: Option<String>,
    /// When its stop signal was first due. The signal may have to wait for room.
    pub(crate) stopping_since: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It starts in the background.
    Starting {
        warm_up: WarmUp,
        ready_at: Option<Timestamp>,
    },
    /// It crashed while it was swapped out. Its next attempt needs the full reservation again.
    Crashed,
    SwappingOut,
    SwappedOut(SwappedOut),
    Awake {
        since: Timestamp,
        learning: Learning,
        is_timed: bool,
        /// It was woken during its start, and has not been ready since.
        is_unready: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WarmUp {
    Due,
    Sent,
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SwappedOut {
    /// When the latest swap-out ended.
    pub(crate) since: Timestamp,
    /// Its memory then.
    pub(crate) settled: Bytes,
    /// Its memory now.
    pub(crate) memory: Bytes,
    /// Further swap-outs since it left service.
    pub(crate) repeats: u32,
    pub(crate) is_repeating: bool,
}

/// Whether the pages that were used since a wake have been recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Learning {
    AwaitsAnswer,
    DueAt(Timestamp),
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PendingWake {
    pub(crate) since: Timestamp,
    /// When a request or an order last asked for it.
    pub(crate) asked_at: Timestamp,
    pub(crate) outlook: RoomOutlook,
    /// The leader has ordered it for the first replica of an app, and has no CPU to free for it.
    pub(crate) may_borrow_cpu: bool,
}

/// Where the room for a wake comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoomOutlook {
    /// From swap-outs and stops that are expected to end soon.
    Soon,
    /// From replicas that are slow to stop.
    AfterStops,
    /// This much is lacking, and the agent cannot free it.
    Short(Resources),
}

impl Stage {
    pub(crate) const STARTING: Self = Self::Starting { warm_up: WarmUp::Due, ready_at: None };

    pub(crate) fn swapped_out(now: Timestamp, memory: Bytes, repeats: u32) -> Self {
        Self::SwappedOut(SwappedOut { since: now, settled: memory, memory, repeats, is_repeating: false })
    }

    pub(crate) fn awake(now: Timestamp, learning: Learning) -> Self {
        Self::Awake { since: now, learning, is_timed: false, is_unready: false }
    }

    pub(crate) fn woken_unready(now: Timestamp) -> Self {
        Self::Awake { since: now, learning: Learning::Done, is_timed: false, is_unready: true }
    }
}

impl Standby {
    pub(crate) fn new(terms: StandbyTerms, stage: Stage) -> Self {
        Self {
            terms,
            stage,
            pending_wake: None,
            knows_pages: false,
            run: 0,
            awake_memory: Bytes(0),
            start_memory: None,
            start_peak: Bytes(0),
            is_fresh: false,
            overcommits: false,
            wakes: 0,
            wake_time: None,
            warm_up_problem: None,
            swap_problem: None,
            stopping_since: None,
        }
    }

    pub(crate) fn replayed(now: Timestamp, terms: StandbyTerms, stored: StoredStage, knows_pages: bool) -> Self {
        let (stage, awake_memory) = match stored {
            StoredStage::Starting => (Stage::STARTING, Bytes(0)),
            StoredStage::SwappingOut { awake_memory } => (Stage::SwappingOut, awake_memory),
            StoredStage::SwappedOut { memory, awake_memory } => (Stage::swapped_out(now, memory, 0), awake_memory),
            StoredStage::Awake { awake_memory, is_unready: true } => (Stage::woken_unready(now), awake_memory),
            StoredStage::Awake { awake_memory, is_unready: false } => (Stage::awake(now, Learning::Done), awake_memory),
        };
        Self { knows_pages, awake_memory, ..Self::new(terms, stage) }
    }

    pub(crate) fn outlook(&self) -> Option<RoomOutlook> {
        self.pending_wake.map(|pending| pending.outlook)
    }

    /// A program with a volume may load all of its data again. Another one starts small, however much it has grown.
    fn replacement_memory(&self) -> Option<Bytes> {
        let memory = match self.stage {
            Stage::Starting { .. } | Stage::Crashed => self.start_peak,
            _ if self.terms.keeps_data => self.awake_memory,
            _ => return None,
        };
        (memory > Bytes(0)).then_some(memory)
    }

    fn state(&self) -> StandbyState {
        match (self.outlook(), self.stage) {
            (Some(RoomOutlook::Soon), _) => StandbyState::WaitingForRoom,
            (Some(RoomOutlook::AfterStops), _) => StandbyState::WaitingForStops,
            (Some(RoomOutlook::Short(_)), _) => StandbyState::NoRoom,
            (None, Stage::Starting { .. } | Stage::Crashed) => StandbyState::Starting,
            (None, Stage::SwappingOut) => StandbyState::SwappingOut,
            (None, Stage::SwappedOut(_)) => StandbyState::SwappedOut,
            (None, Stage::Awake { .. }) => StandbyState::Awake,
        }
    }
}

impl ManagedReplica {
    pub(crate) fn stage(&self) -> Option<Stage> {
        self.standby.as_ref().map(|standby| standby.stage)
    }

    /// Returns whether it is out of service as a standby replica, also while it starts as one.
    pub(crate) fn is_standby(&self) -> bool {
        self.stage().is_some_and(|stage| !matches!(stage, Stage::Awake { .. }))
    }

    /// Returns whether its memory is in swap or on its way there. Health checks would bring it back.
    pub(crate) fn is_asleep(&self) -> bool {
        matches!(self.stage(), Some(Stage::SwappingOut | Stage::SwappedOut(_)))
    }

    pub(crate) fn is_wakeable(&self) -> bool {
        let is_kept = !self.desired.parked && self.desired.stop.is_none();
        is_kept && self.is_ready() && self.standby.as_ref().is_some_and(|standby| standby.state().is_wakeable())
    }

    pub(crate) fn waits_for_room(&self) -> bool {
        self.standby.as_ref().is_some_and(|standby| standby.pending_wake.is_some())
    }

    pub(crate) fn standby_report(&self) -> Option<Box<StandbyReport>> {
        let standby = self.standby.as_ref()?;
        let saved = match standby.stage {
            Stage::SwappedOut(swapped) => Bytes(standby.awake_memory.0.saturating_sub(swapped.memory.0)),
            _ => Bytes(0),
        };
        Some(Box::new(StandbyReport {
            state: standby.state(),
            terms: standby.terms.clone(),
            reserved: self.claimed(),
            needed_to_wake: self.awake_size() - self.claimed(),
            shortage: if let Some(RoomOutlook::Short(shortage)) = standby.outlook() {
                shortage
            } else {
                Resources::default()
            },
            saved,
            start_memory: standby.start_memory,
            replacement_memory: standby.replacement_memory(),
            has_served: self.observed.activity.last_request().is_some(),
            is_woken_unready: self.is_woken_unready(),
            wakes: standby.wakes,
            wake_time: standby.wake_time,
            problem: standby.swap_problem.as_ref().or(standby.warm_up_problem.as_ref()).cloned(),
        }))
    }

    pub(crate) fn standby_record(&self) -> Option<Record> {
        let Standby { terms, stage, knows_pages, awake_memory, .. } = self.standby.as_deref()?.clone();
        let stage = match stage {
            Stage::Starting { .. } | Stage::Crashed => StoredStage::Starting,
            Stage::SwappingOut => StoredStage::SwappingOut { awake_memory },
            Stage::SwappedOut(swapped) => StoredStage::SwappedOut { memory: swapped.settled, awake_memory },
            Stage::Awake { is_unready, .. } => StoredStage::Awake { awake_memory, is_unready },
        };
        Some(Record::Standby { replica: self.id, terms, stage, knows_pages, order: self.desired.last_order })
    }
}

impl AgentCore {
    /// Returns whether the replica's processes may be frozen, and must stay so until it is woken.
    pub fn is_in_standby(&self, id: ReplicaId) -> bool {
        self.replicas.get(&id).is_some_and(ManagedReplica::is_asleep)
    }

    pub(crate) fn standby_mut(&mut self, id: ReplicaId) -> Option<&mut Standby> {
        self.replicas.get_mut(&id)?.standby.as_deref_mut()
    }

    /// Stores and reports a change of the stage or the terms.
    pub(crate) fn standby_changed(&mut self, id: ReplicaId) {
        if let Some(record) = self.replicas.get(&id).and_then(ManagedReplica::standby_record) {
            self.persist(record);
        }
        self.mark_changed(id);
    }

    /// Takes the next step of a running replica that is in standby, or has been.
    pub(crate) fn advance_standby(&mut self, now: Timestamp, id: ReplicaId) {
        let is_running = |replica: &&ManagedReplica| replica.observed.phase == Phase::Running;
        let replica = self.replicas.get(&id).filter(is_running).filter(|replica| replica.desired.stop.is_none());
        let Some((replica, stage)) = replica.and_then(|replica| Some((replica, replica.stage()?))) else { return };
        let is_requested = replica.observed.activity.requests() > 0 && !replica.desired.parked;
        match stage {
            Stage::Awake { is_unready: true, .. } if replica.is_ready() => self.finish_woken_start(id),
            Stage::Awake { .. } => self.learn_pages_if_due(now, id),
            Stage::Starting { .. } | Stage::Crashed => self.advance_start(now, id),
            _ if !replica.is_ready() => {
                self.end_by_itself(now, id, "unready", "it stopped listening while it was in standby")
            }
            _ if is_requested => self.ask_for_wake(now, id),
            Stage::SwappingOut | Stage::SwappedOut(_) => {}
        }
    }
}
