//! The agent's state machine: apply the inputs, reconcile every replica that they touched, then report once to the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bellows_types::capacity::AppBooking;
use bellows_types::tenant_limits::TenantLimitsTable;

use crate::config::AgentCoreConfig;
use crate::demand::DemandState;
use crate::effect::Effect;
use crate::ids::{Fence, Leadership, ReplicaId, SessionId, SpecDigest};
use crate::images::ImageState;
use crate::input::{Input, RunSpec, StartHeadroom};
use crate::journal::Record;
use crate::oom_scores::LargestReservations;
use crate::replica::ManagedReplica;
use crate::report::{AgentReport, Lifecycle, NodeUsage, RejectedOrder, ReplicaReport};
use crate::session::LeaderSession;
use crate::units::Timestamp;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentCore {
    pub(crate) config: AgentCoreConfig,
    /// The highest leadership obeyed.
    pub(crate) leadership: Leadership,
    pub(crate) session: Option<LeaderSession>,
    pub(crate) disconnected_since: Option<Timestamp>,
    /// The replicas whose files only a stop can save, with the volumes that get them. Each session names them again.
    pub(crate) held_files: BTreeMap<ReplicaId, Vec<bellows_types::volume::PendingVolume>>,
    pub(crate) specs: BTreeMap<SpecDigest, RunSpec>,
    pub(crate) replicas: BTreeMap<ReplicaId, ManagedReplica>,
    /// Ended and acknowledged replicas, oldest first.
    pub(crate) remembered: VecDeque<ReplicaReport>,
    /// Boot id of the server.
    pub(crate) boot: String,
    /// Time of the last step: time never goes back.
    latest: Timestamp,
    pub(crate) headroom: Option<StartHeadroom>,
    pub(crate) images: BTreeMap<String, ImageState>,
    /// When to reconcile a replica again. Outdated entries do no harm.
    pub(crate) timers: BTreeSet<(Timestamp, ReplicaId)>,
    /// Replicas to reconcile in this step.
    pub(crate) touched: BTreeSet<ReplicaId>,
    /// Replicas to report at the end of this step.
    pub(crate) unreported: BTreeSet<ReplicaId>,
    /// Orders to reject in the next report.
    pub(crate) rejected: Vec<RejectedOrder>,
    pub(crate) demand: DemandState,
    /// The leader's latest list.
    pub(crate) bookings: Vec<AppBooking>,
    /// The leader's latest table.
    pub(crate) tenant_limits: TenantLimitsTable,
    /// Rises at once, and falls with the next heartbeat.
    pub(crate) largest_reservations: LargestReservations,
    /// Standby replicas that are to be woken and lack room, oldest request first. Outdated entries do no harm.
    pub(crate) pending_wakes: Vec<ReplicaId>,
    /// Orders or allowances were taken in this step: a report is due even if nothing changed.
    pub(crate) acknowledge: bool,
    pub(crate) effects: Vec<Effect>,
}

impl AgentCore {
    /// Creates an empty state. The first input must be `Input::Adopted`.
    pub fn new(config: AgentCoreConfig) -> Self {
        Self {
            config,
            leadership: Leadership::default(),
            session: None,
            disconnected_since: None,
            held_files: BTreeMap::new(),
            specs: BTreeMap::new(),
            replicas: BTreeMap::new(),
            remembered: VecDeque::new(),
            boot: String::new(),
            latest: Timestamp(0),
            headroom: None,
            images: BTreeMap::new(),
            timers: BTreeSet::new(),
            touched: BTreeSet::new(),
            unreported: BTreeSet::new(),
            rejected: Vec::new(),
            demand: DemandState::default(),
            bookings: Vec::new(),
            tenant_limits: TenantLimitsTable::default(),
            largest_reservations: LargestReservations::default(),
            pending_wakes: Vec::new(),
            acknowledge: false,
            effects: Vec::new(),
        }
    }

    /// Applies one input. Returns what to do, in order.
    pub fn step(&mut self, now: Timestamp, input: Input) -> Vec<Effect> {
        self.steps(now, [input])
    }

    /// Applies several inputs at one moment, with one report for all of them.
    pub fn steps(&mut self, now: Timestamp, inputs: impl IntoIterator<Item = Input>) -> Vec<Effect> {
        let now = self.latest.max(now);
        self.latest = now;
        for input in inputs {
            let usage = self.apply(now, input);
            self.reconcile_touched(now);
            if usage.is_some() {
                self.report(now, usage);
            }
        }
        self.report(now, None);
        self.report_demand(now);
        std::mem::take(&mut self.effects)
    }

    /// Returns when the next step is due at the latest. Without another input, send `Input::Tick` then.
    pub fn wake_at(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Returns the highest fence obeyed.
    pub fn fence(&self) -> Fence {
        self.leadership.fence
    }

    pub fn leadership(&self) -> Leadership {
        self.leadership
    }

    /// Returns the live session.
    pub fn session(&self) -> Option<SessionId> {
        self.session.map(|session| session.id)
    }

    /// Returns whether this node's ingress holds requests that no replica can take.
    pub fn holds_any_request(&self) -> bool {
        self.demand.apps.values().any(|demand| demand.held > 0)
    }

    /// Counts the live replicas that were ordered to stop.
    pub fn stopping_count(&self) -> usize {
        self.replicas.values().filter(|replica| replica.is_live() && replica.desired.stop.is_some()).count()
    }

    /// Returns the live replicas, and the ended ones that no leader has acknowledged.
    pub fn inventory(&self, now: Timestamp) -> Vec<ReplicaReport> {
        self.replicas.values().map(|replica| replica.report(now)).collect()
    }

    /// Returns the attempts that have a process and can be measured.
    pub fn running_attempts(&self) -> impl Iterator<Item = (ReplicaId, u32)> + '_ {
        self.replicas.values().filter(|r| r.has_process()).map(|r| (r.id, r.observed.attempt))
    }

    pub fn knows_spec(&self, digest: &SpecDigest) -> bool {
        self.specs.contains_key(digest)
    }

    pub fn app_of(&self, replica: ReplicaId) -> Option<crate::ids::AppId> {
        self.replicas.get(&replica).map(|replica| replica.app)
    }

    /// Returns the ended replica that has the latest data of its app. One that has never served has none.
    pub fn holder_of_files(&self, app: crate::ids::AppId) -> Option<ReplicaId> {
        let kept = self.replicas.iter().filter(|(_, replica)| replica.app == app && replica.observed.keeps_files);
        kept.max_by_key(|(id, replica)| (replica.observed.has_served, **id)).map(|(id, _)| *id)
    }

    /// Returns whether a request would disturb the replica, because it is frozen or its memory is in swap.
    pub fn is_suspended(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|replica| replica.is_asleep() || replica.observed.frozen)
    }

    pub fn spec_of(&self, replica: ReplicaId) -> Option<SpecDigest> {
        self.replicas.get(&replica).map(|replica| replica.digest)
    }

    /// Returns the current attempt and its lifecycle, also of an ended replica until a leader acknowledges it.
    pub fn current_attempt(&self, replica: ReplicaId) -> Option<(u32, Lifecycle)> {
        self.replicas.get(&replica).map(|replica| (replica.observed.attempt, replica.lifecycle()))
    }

    /// Returns the node's usage when the input was a heartbeat for a leader.
    fn apply(&mut self, now: Timestamp, input: Input) -> Option<NodeUsage> {
        match input {
            Input::Adopted { records, found, held, last_contact, boot } => {
                self.adopt(now, records, found, boot);
                self.adopt_files(now, held);
                self.begin_disconnected(last_contact.min(now));
            }
            Input::Tick => {}
            Input::Greeting { leadership, session } => self.greeted(now, leadership, session),
            Input::Disconnected { session } => self.disconnected(now, session),
            Input::Orders { fence, session, specs, orders } => self.take_orders(now, fence, session, specs, orders),
            Input::Acknowledged { session, ended } => self.acknowledged(now, session, ended),
            Input::ImageReady { image } => {
                self.image_ready(image);
                self.retry_allowances(now);
            }
            Input::ImageFailed { image, retry, message } => self.image_failed(now, image, retry, &message),
            Input::Launched { replica, attempt, address } => self.launched(now, replica, attempt, address),
            Input::StopSignalSent { replica, attempt } => self.stop_signal_sent(now, replica, attempt),
            Input::LaunchFailed { replica, attempt, failure } => self.launch_failed(now, replica, attempt, failure),
            Input::Exited { replica, attempt, exit } => self.exited(now, replica, attempt, exit),
            Input::PortClosed { replica, attempt, message } => self.port_closed(replica, attempt, message),
            Input::ListenersChanged { replica, attempt, listeners } => {
                self.listeners_changed(replica, attempt, listeners)
            }
            Input::Listening { replica, attempt, listening } => self.listening(replica, attempt, listening),
            Input::Checked { replica, attempt, probe, outcome } => self.checked(now, replica, attempt, probe, outcome),
            Input::Answered { replica, attempt } => self.answered(now, replica, attempt),
            Input::WorkerSampled { replica, attempt, sample } => self.worker_sampled(now, replica, attempt, sample),
            Input::BusyMarkReleased { replica, attempt } => self.busy_mark_released(now, replica, attempt),
            Input::WarmedUp { replica, attempt, failure } => self.warmed_up(now, replica, attempt, failure),
            Input::SwappedOut { replica, attempt, run, outcome } => {
                self.swapped_out(now, (replica, attempt), run, outcome)
            }
            Input::Requests { replica, requests } => self.requests(now, replica, requests),
            Input::Demand { app, demand } => self.demand_changed(now, app, demand),
            Input::Allowances { fence, session, version, specs, allowances, bookings } => {
                self.take_allowances(now, (fence, session, version), specs, allowances, bookings);
            }
            Input::TenantLimits { session, table } => self.take_tenant_limits(session, table),
            Input::Sampled { samples } => self.sampled(now, samples),
            Input::Freeze { replica, frozen, force, request } => self.freeze(replica, frozen, force, request),
            Input::CommandStarted { replica, attempt } => self.command_started(replica, attempt),
            Input::FailedWithFullScratch { replica, attempt, problem } => {
                self.failed_with_full_scratch(replica, attempt, problem)
            }
            Input::CommandEnded { replica, attempt } => self.command_ended(now, replica, attempt),
            Input::VolumeFrozen { replica, frozen } => self.volume_frozen(now, replica, frozen),
            Input::Headroom(headroom) => self.headroom = Some(headroom),
            Input::Heartbeat { load } => {
                self.relieve_memory_pressure(now, &load);
                self.rank_oom_scores();
                self.mark_overcommitted();
                self.end_borrowing_if_fitting();
                self.save_held_files(now, load.shutdown_in.is_some());
                self.session?;
                self.unsubscribe_quiet_apps(now);
                let headroom = self.headroom.as_ref().map(|headroom| (headroom.resource, headroom.replicas));
                return Some(NodeUsage { headroom, ..load });
            }
        }
        None
    }

    /// Reconciles every replica that was touched or is due, until none remains.
    fn reconcile_touched(&mut self, now: Timestamp) {
        while let Some((_, id)) = self.timers.first().copied().filter(|(at, _)| *at <= now) {
            self.timers.pop_first();
            self.touched.insert(id);
        }
        loop {
            while let Some(id) = self.touched.pop_first() {
                self.advance_standby(now, id);
                self.reconcile(now, id);
                self.limit_cpu_if_started(now, id);
                self.update_oom_score(id);
            }
            self.settle_wakes(now);
            if self.touched.is_empty() {
                break;
            }
        }
        self.publish_endpoints();
    }

    /// Reports all replicas with a heartbeat's usage, else those that changed.
    fn report(&mut self, now: Timestamp, usage: Option<NodeUsage>) {
        let (unreported, rejected) = (std::mem::take(&mut self.unreported), std::mem::take(&mut self.rejected));
        let acknowledge = std::mem::take(&mut self.acknowledge);
        let Some(session) = self.session else { return };
        if usage.is_none() && !acknowledge && unreported.is_empty() && rejected.is_empty() {
            return;
        }
        let included = |r: &&ManagedReplica| usage.is_some() || unreported.contains(&r.id);
        let replicas = self.replicas.values().filter(included).map(|r| r.report(now)).collect();
        let LeaderSession { acknowledged, allowances_version, .. } = session;
        let report = AgentReport { acknowledged, usage, replicas, rejected, allowances_version, summary: None };
        self.effects.push(Effect::Report { fence: session.fence, session: session.id, report });
    }

    pub(crate) fn persist(&mut self, record: Record) {
        self.effects.push(Effect::Persist(record));
    }

    /// Marks a replica to be reconciled and reported in this step.
    pub(crate) fn mark_changed(&mut self, id: ReplicaId) {
        self.touched.insert(id);
        self.unreported.insert(id);
    }

    /// Returns the replica if this is its current attempt and it has not ended.
    pub(crate) fn live_attempt(&mut self, id: ReplicaId, attempt: u32) -> Option<&mut ManagedReplica> {
        self.replicas.get_mut(&id).filter(|r| r.observed.attempt == attempt && r.is_live())
    }

    /// Keeps the report of an ended replica, up to the configured number.
    pub(crate) fn remember(&mut self, ended: ReplicaReport) {
        self.remembered.push_back(ended);
        while self.remembered.len() > self.config.max_remembered {
            self.remembered.pop_front();
        }
    }
}
