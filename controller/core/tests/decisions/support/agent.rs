//! An agent as the leader sees it: obeys orders under the fence, reports, rejects. Time is an argument.

use std::collections::BTreeMap;

use bellows_core::effect::{Order, OrderAction};
use bellows_core::ids::{AppId, Fence, OrderSequence, ReplicaId, SessionId, SpecDigest};
use bellows_core::input::Allowance;
use bellows_core::input::{
    Activity, AgentIdentity, AgentReport, AppTraffic, ExitStatus, LastOrder, Lifecycle, NodeFacts, NodeUsage,
    RejectedOrder, RejectionCause, ReplicaReport, Termination, TrafficReport,
};
use bellows_core::state::routes::{PublishedApp, RouteReplica, RouteUpdate};
use bellows_types::app::StandbyTerms;
use bellows_types::reason::{ROOM, Reason};
use bellows_types::report::{KernelResource, ReportPacker, StandbyState};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, CpuMilli, Millis, Permille, Resources};

/// What a replica reserves while it is swapped out.
pub const SWAPPED_OUT: Resources = Resources { cpu: CpuMilli(0), memory: Bytes(16 << 20) };

/// What a wake lacks that has no room.
const SHORTAGE: Resources = Resources { cpu: CpuMilli(0), memory: Bytes(32 << 20) };

pub type Declared<'a> = dyn Fn(AppId, SpecDigest) -> Resources + 'a;

#[derive(Default)]
pub struct FakeAgent {
    pub name: String,
    pub machine: String,
    /// Number of its current start.
    pub instance: u32,
    pub facts: NodeFacts,
    pub fence: Fence,
    /// Of the leader with that fence.
    pub leadership_id: u64,
    pub restored_unix_ms: u64,
    pub revocations: bellows_core::model::revocations::RevocationList,
    pub session: Option<SessionId>,
    pub live: bool,
    /// Neither receives nor sends anything.
    pub silent: bool,
    /// The time of the shutdown that its heartbeats announce.
    pub shuts_down_at: Option<Timestamp>,
    /// Rejects starts for this reason.
    pub rejects: Option<RejectionCause>,
    /// Number of stops to reject as busy.
    pub busy_rejections: u32,
    pub acknowledged: OrderSequence,
    pub packer: ReportPacker,
    pub inventory_requests: u32,
    /// It sends complete heartbeats.
    pub is_without_summaries: bool,
    pub replicas: BTreeMap<ReplicaId, FakeReplica>,
    /// Terminated, and acknowledged by a leader.
    pub remembered: Vec<ReplicaReport>,
    pub rejected: Vec<RejectedOrder>,
    /// Load of other programs.
    pub other_load: Resources,
    pub start_takes: Millis,
    /// Beyond the usual 100 ms.
    pub stop_takes: Millis,
    /// Replicas spend that time pulling their image.
    pub pulls: bool,
    pub never_ready: bool,
    pub machine_cpu: Option<Permille>,
    /// Replicas of this revision crash when they have been ready for this long.
    pub crashes: Option<(SpecDigest, Millis)>,
    /// Counts of its ingress, by app.
    pub traffic: BTreeMap<AppId, AppTraffic>,
    pub allowances: Vec<Allowance>,
    pub allowances_version: u64,
    /// The leader does not know yet that the agent has that version.
    pub unconfirmed: bool,
    /// Apps with routes, as the leader told it.
    pub published: BTreeMap<AppId, PublishedApp>,
    /// Messages that changed `published`.
    pub published_messages: u32,
    /// Of the latest start order.
    pub last_predecessor: Option<Box<bellows_types::app::DockerState>>,
    /// Of the latest start order.
    pub was_untried: bool,
    /// The last update and the replicas of each subscribed app, as the leader told it.
    pub routes: BTreeMap<AppId, (RouteUpdate, BTreeMap<ReplicaId, RouteReplica>)>,
}

#[derive(Clone)]
pub struct FakeReplica {
    pub report: ReplicaReport,
    pub ready_at: Option<Timestamp>,
    pub ends_at: Option<(Timestamp, ExitStatus, Reason)>,
    pub since: Timestamp,
    /// The leader knows its current state.
    pub reported: bool,
    pub idle_since: Timestamp,
    /// If it differs from the declared memory.
    pub awake_memory: Option<Bytes>,
    /// From the order of its stop until it would be killed.
    pub kill_after: Option<Millis>,
}

impl FakeReplica {
    pub fn new(report: ReplicaReport, now: Timestamp, ready_at: Option<Timestamp>) -> Self {
        Self {
            report,
            ready_at,
            ends_at: None,
            since: now,
            reported: false,
            idle_since: now,
            awake_memory: None,
            kill_after: None,
        }
    }

    pub fn is_running(&self) -> bool {
        self.report.termination.is_none()
    }

    pub fn set_requests(&mut self, now: Timestamp, requests: u32) {
        self.idle_since = now;
        self.report.activity = match requests {
            0 => Activity::Idle { duration: Millis(0) },
            requests => Activity::Busy { requests },
        };
    }

    pub fn standby_state(&self) -> Option<StandbyState> {
        self.report.standby.as_ref().map(|standby| standby.state)
    }

    /// Swap-outs and wakes take no time.
    pub fn set_standby_state(&mut self, state: StandbyState) {
        let declared = self.report.reserved;
        let standby = self.report.standby.get_or_insert_default();
        let is_woken = standby.state == StandbyState::SwappedOut && state == StandbyState::Awake;
        standby.wakes += u32::from(is_woken);
        standby.has_served |= is_woken;
        let was_starting = standby.state == StandbyState::Starting || standby.is_woken_unready;
        standby.is_woken_unready = was_starting && state == StandbyState::Awake && !self.report.ready;
        standby.state = state;
        standby.reserved = if state.is_wakeable() || state == StandbyState::NoRoom { SWAPPED_OUT } else { declared };
        standby.shortage = if state == StandbyState::NoRoom { SHORTAGE } else { Resources::default() };
        let awake = Resources { memory: self.awake_memory.unwrap_or(declared.memory), ..declared };
        standby.needed_to_wake = awake - standby.reserved;
        standby.saved = standby.needed_to_wake.memory;
        self.reported = false;
    }

    fn take_terms(&mut self, terms: &StandbyTerms, state: StandbyState) {
        self.report.parked = false;
        self.report.standby.get_or_insert_default().terms.clone_from(terms);
        self.set_standby_state(state);
    }

    fn report(&mut self, now: Timestamp) -> ReplicaReport {
        self.reported = true;
        if self.report.lifecycle == Lifecycle::Running {
            self.report.uptime = now - self.since;
        }
        if let Activity::Idle { duration } = &mut self.report.activity {
            *duration = now - self.idle_since;
        }
        self.report.clone()
    }

    fn terminate(&mut self, exit: ExitStatus, why: Reason, at: Timestamp) {
        let wanted = self.report.lifecycle == Lifecycle::Stopping;
        self.report.lifecycle = Lifecycle::Ended;
        self.report.ready = false;
        self.report.used = Resources::default();
        self.report.termination = Some(Termination { exit, reason: why, requested: wanted, at });
        (self.ready_at, self.ends_at, self.reported) = (None, None, false);
    }
}

impl FakeAgent {
    pub fn inventory(&mut self, now: Timestamp) -> Vec<ReplicaReport> {
        self.replicas.values_mut().map(|replica| replica.report(now)).collect()
    }

    pub fn request_inventory(&mut self) {
        self.inventory_requests += 1;
        self.packer.request_inventory();
    }

    pub fn traffic_report(&self) -> TrafficReport {
        let requests = |replica: &FakeReplica| match replica.report.activity {
            Activity::Busy { requests } => requests,
            Activity::Idle { .. } => 0,
        };
        let running = self.replicas.values().filter(|replica| replica.is_running());
        let replicas = running.map(|replica| (replica.report.id, requests(replica))).collect();
        TrafficReport { apps: self.traffic.values().cloned().collect(), replicas }
    }

    pub fn take_published(&mut self, whole: bool, apps: Vec<PublishedApp>, gone: &[AppId]) {
        self.published_messages += 1;
        if whole {
            self.published.clear();
        }
        gone.iter().for_each(|app| drop(self.published.remove(app)));
        self.published.extend(apps.into_iter().map(|app| (app.app, app)));
    }

    pub fn take_routes(&mut self, update: RouteUpdate) {
        let (last, replicas) = self.routes.entry(update.app).or_default();
        assert!(update.version >= last.version, "routes go back from {} to {}", last.version, update.version);
        if update.whole {
            replicas.clear();
        }
        update.gone.iter().for_each(|id| drop(replicas.remove(id)));
        replicas.extend(update.replicas.iter().map(|replica| (replica.id, replica.clone())));
        *last = update;
    }

    pub fn identity(&self) -> AgentIdentity {
        let instance = format!("{}#{}", self.name, self.instance);
        AgentIdentity {
            machine: self.machine.clone(),
            boot: self.facts.boot.clone(),
            instance,
            name: self.name.clone(),
        }
    }

    pub fn reboot(&mut self, now: Timestamp) {
        self.facts.boot.push('+');
        self.instance += 1;
        self.shuts_down_at = None;
        for replica in self.replicas.values_mut().filter(|replica| replica.is_running()) {
            replica.report.lifecycle = Lifecycle::Running;
            replica.terminate(ExitStatus::Unknown, Reason::new("host_rebooted", "the server was restarted"), now);
        }
    }

    /// `declared` returns the resources of a spec.
    pub fn obey(&mut self, now: Timestamp, orders: Vec<Order>, declared: &Declared<'_>) {
        for order in orders {
            assert_eq!(order.sequence.0, self.acknowledged.0 + 1, "orders come in sequence, without gaps");
            self.acknowledged = order.sequence;
            if let Err((cause, text)) = self.execute(now, &order, declared) {
                let (sequence, replica) = (order.sequence, order.replica);
                self.rejected.push(RejectedOrder { sequence, replica, cause, message: text.to_owned() });
            }
            if let (Some(replica), Some(session)) = (self.replicas.get_mut(&order.replica), self.session) {
                replica.report.last_order = LastOrder { fence: self.fence, session, sequence: order.sequence };
                replica.reported = false;
            }
        }
    }

    fn execute(
        &mut self,
        now: Timestamp,
        order: &Order,
        declared: &Declared<'_>,
    ) -> Result<(), (RejectionCause, &'static str)> {
        if let OrderAction::Start { app, revision, digest, ref predecessor, is_untried, .. } = order.action {
            self.was_untried = is_untried;
            self.last_predecessor.clone_from(predecessor);
            // It has started this replica under its allowance.
            if self.replicas.contains_key(&order.replica) {
                return Ok(());
            }
            self.allowances.retain(|allowance| allowance.id != order.replica);
            match self.rejects {
                Some(RejectionCause::NoRoom) => {
                    return Err((RejectionCause::NoRoom, "the node's memory is full"));
                }
                Some(why) => return Err((why, "the runtime failed")),
                None => {}
            }
            let (id, reason, lifecycle) = (order.replica, order.reason.clone(), Lifecycle::Starting);
            let start = ReplicaReport {
                id,
                app,
                revision,
                digest,
                reserved: declared(app, digest),
                reason,
                lifecycle,
                ..Default::default()
            };
            self.start(now, start);
            return Ok(());
        }
        let busy = self.busy_rejections > 0;
        let Some(replica) = self.replicas.get_mut(&order.replica).filter(|replica| replica.is_running()) else {
            return Err((RejectionCause::UnknownReplica, "no such replica"));
        };
        match order.action {
            OrderAction::Park => replica.report.parked = true,
            OrderAction::Unpark => replica.report.parked = false,
            OrderAction::Stop { .. } | OrderAction::StopAfterJob { .. } => {
                let only_if_idle = matches!(order.action, OrderAction::Stop { only_if_idle: true, .. });
                let working = matches!(replica.report.activity, Activity::Busy { .. });
                if only_if_idle && (working || busy) {
                    self.busy_rejections = self.busy_rejections.saturating_sub(1);
                    replica.report.activity = Activity::Busy { requests: 1 };
                    return Err((RejectionCause::Busy, "a request came in"));
                }
                let kill_after = match order.action {
                    OrderAction::Stop { grace, .. } => Some(grace),
                    OrderAction::StopAfterJob { deadline, grace } => Some(deadline + grace),
                    _ => None,
                };
                replica.kill_after = kill_after.into_iter().chain(replica.kill_after).min();
                replica.report.stops_for_room = order.reason.code == ROOM;
                replica.report.lifecycle = Lifecycle::Stopping;
                replica.report.ready = false;
                replica.ready_at = None;
                replica.ends_at =
                    Some((now + Millis(100) + self.stop_takes, ExitStatus::Signal(15), order.reason.clone()));
            }
            OrderAction::Standby(ref terms) if replica.report.ready => {
                replica.take_terms(terms, StandbyState::SwappedOut)
            }
            OrderAction::Standby(ref terms) => replica.take_terms(terms, StandbyState::Starting),
            OrderAction::Wake(ref terms) => replica.take_terms(terms, StandbyState::Awake),
            OrderAction::Start { .. } | OrderAction::HoldFiles(_) => {}
        }
        Ok(())
    }

    fn start(&mut self, now: Timestamp, report: ReplicaReport) {
        let ready_at = Some(now + self.start_takes);
        let report = ReplicaReport {
            attempt: 1,
            lifecycle: if self.pulls { Lifecycle::Pulling } else { report.lifecycle },
            ..report
        };
        self.replicas.insert(report.id, FakeReplica::new(report, now, ready_at));
    }

    /// Lets replicas become ready or end. Returns whether there is news for the leader.
    pub fn advance(&mut self, now: Timestamp) -> bool {
        let never_ready = self.never_ready;
        for replica in self.replicas.values_mut() {
            if replica.ready_at.is_some_and(|at| at <= now) {
                (replica.ready_at, replica.since, replica.idle_since) = (None, now, now);
                replica.report.lifecycle = Lifecycle::Running;
                replica.report.ready = !never_ready;
                if let Some(standby) = &mut replica.report.standby {
                    standby.is_woken_unready &= never_ready;
                }
                replica.report.address = "10.0.0.2".to_owned();
                replica.reported = false;
            }
            if replica.report.ready && replica.standby_state() == Some(StandbyState::Starting) {
                replica.set_standby_state(StandbyState::SwappedOut);
            }
            let age = now - replica.since;
            let crashes = self.crashes.is_some_and(|(digest, after)| replica.report.digest == digest && age >= after);
            if crashes && replica.report.ready {
                replica.ends_at = Some((now, ExitStatus::Code(1), Reason::new("crash_loop", "5 attempts crashed")));
            }
            if let Some((at, exit, why)) = replica.ends_at.take_if(|(at, ..)| *at <= now) {
                replica.terminate(exit, why, at);
            }
        }
        self.unconfirmed || !self.rejected.is_empty() || self.replicas.values().any(|replica| !replica.reported)
    }

    pub fn heartbeat(&mut self, now: Timestamp) -> AgentReport {
        let used = self.replicas.values().fold(self.other_load, |sum, replica| sum + replica.report.used);
        let usage = Some(NodeUsage {
            used,
            pressure: Some(Permille(0)),
            machine_cpu: self.machine_cpu,
            shutdown_in: self.shuts_down_at.map(|at| at - now),
            headroom: self.facts.is_disk_full.then_some((KernelResource::DiskSpace, 0)),
            ..NodeUsage::default()
        });
        let (acknowledged, allowances_version) = (self.acknowledged, self.allowances_version);
        let replicas = self.inventory(now);
        let rejected = std::mem::take(&mut self.rejected);
        self.pack(AgentReport { acknowledged, usage, replicas, rejected, allowances_version, summary: None })
    }

    fn pack(&mut self, mut report: AgentReport) -> AgentReport {
        if !self.is_without_summaries {
            self.packer.pack(&mut report);
        }
        report
    }

    /// Returns what changed since the last report.
    pub fn news(&mut self, now: Timestamp) -> AgentReport {
        let changed = self.replicas.values_mut().filter(|replica| !replica.reported);
        let replicas = changed.map(|replica| replica.report(now)).collect();
        self.unconfirmed = false;
        let (acknowledged, allowances_version) = (self.acknowledged, self.allowances_version);
        let rejected = std::mem::take(&mut self.rejected);
        self.pack(AgentReport { acknowledged, usage: None, replicas, rejected, allowances_version, summary: None })
    }

    /// Starts a replica for waiting requests if there is an allowance. The leader gets the report before the request counts.
    pub fn start_by_allowance(&mut self, now: Timestamp, app: AppId, held: u32) -> Option<AgentReport> {
        let starting = self.replicas.values().any(|replica| replica.report.app == app && !replica.report.ready);
        let is_booked = self.facts.bookings.iter().any(|booking| booking.app != app);
        let at =
            self.allowances.iter().position(|one| one.app == app).filter(|_| held > 0 && !starting && !is_booked)?;
        let Allowance { id, app, revision, digest, .. } = self.allowances.remove(at);
        let reason = Reason::new("allowance", "a request waited here");
        let (lifecycle, reserved) = (Lifecycle::Starting, super::app::resources(500, 128));
        self.start(now, ReplicaReport { id, app, revision, digest, reserved, reason, lifecycle, ..Default::default() });
        Some(self.news(now))
    }

    pub fn end(&mut self, now: Timestamp, id: ReplicaId, exit: ExitStatus, code: &str, text: &str) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.ends_at = Some((now, exit, Reason::new(code, text)));
        }
    }
}
