//! Restores the state after a restart: replays the journal, then compares it with what the runtime still runs.

use crate::activity::ActivityTracker;
use crate::core::AgentCore;
use crate::effect::Effect;
use crate::health::ProbeTracker;
use crate::ids::ReplicaId;
use crate::input::{FoundAttempt, FoundState};
use crate::journal::Record;
use crate::replica::{AcceptedStart, ManagedReplica, Phase, StopRequest};
use crate::report::{ExitStatus, Reason};
use crate::standby::{Stage, Standby};
use crate::startup_cpu::StartupCpu;
use crate::units::Timestamp;

impl AgentCore {
    pub(crate) fn adopt(&mut self, now: Timestamp, records: Vec<Record>, found: Vec<FoundAttempt>, boot: String) {
        for record in records {
            self.replay(now, record);
        }
        let previous_boot = std::mem::replace(&mut self.boot, boot.clone());
        if previous_boot != boot {
            if !previous_boot.is_empty() {
                self.end_all_after_reboot(now, &previous_boot);
            }
            self.persist(Record::Boot(boot));
        }
        for attempt in found {
            self.adopt_found(now, attempt);
        }
        let launching = |replica: &&ManagedReplica| replica.observed.phase == Phase::Launching;
        let lost: Vec<ReplicaId> = self.replicas.values().filter(launching).map(|replica| replica.id).collect();
        for id in lost {
            self.process_lost(now, id);
        }
        self.replicas.values_mut().for_each(ManagedReplica::require_room_for_restart);
        self.rank_oom_scores();
        self.touched.extend(self.replicas.keys());
    }

    /// Keeps held files until a leader acknowledges their replica's end, which it does when a volume has them.
    ///
    /// A replica whose process has ended meanwhile is not restarted, because that process would begin without them.
    pub(crate) fn adopt_files(&mut self, now: Timestamp, held: Vec<ReplicaId>) {
        for id in held {
            if self.replicas.get(&id).is_some_and(|replica| replica.is_live() && !replica.has_process()) {
                let stop = self.replicas.get(&id).and_then(|replica| replica.desired.stop.clone());
                let ended =
                    || Reason::new("volume", "its process has ended, and its files are saved before the next start");
                self.end(now, id, ExitStatus::Unknown, stop.map_or_else(ended, |stop| stop.reason));
            }
            match self.replicas.get_mut(&id) {
                Some(replica) => (replica.observed.keeps_files, replica.observed.has_served) = (true, true),
                None => self.effects.push(Effect::DeleteFiles { replica: id }),
            }
        }
    }

    /// Ends every replica, because no process outlives the server. This includes replicas that were only ordered: their leader has
    /// replaced them, or is about to learn what was lost and plans again.
    fn end_all_after_reboot(&mut self, now: Timestamp, previous_boot: &str) {
        let live: Vec<ReplicaId> = self.replicas.values().filter(|r| r.is_live()).map(|r| r.id).collect();
        let text = format!("its server was restarted (boot {previous_boot}, now {})", self.boot);
        for id in live {
            let stop = self.replicas.get(&id).and_then(|replica| replica.desired.stop.clone());
            let why = stop.map_or_else(|| Reason::new("host_rebooted", &text), |stop| stop.reason);
            self.end(now, id, ExitStatus::Unknown, why);
        }
    }

    /// Applies one record. Records of replicas that a later record forgot have no effect.
    fn replay(&mut self, now: Timestamp, record: Record) {
        match record {
            Record::Fence(leadership) => self.leadership = self.leadership.max(leadership),
            Record::Boot(boot) => self.boot = boot,
            Record::Bookings(bookings) => self.bookings = bookings,
            Record::TenantLimits(table) => self.tenant_limits = table,
            Record::Spec { digest, run } => {
                self.specs.insert(digest, *run);
            }
            Record::Ordered { replica, app, revision, digest, reason, order, predecessor } => {
                let spec = self.specs.get(&digest).cloned().unwrap_or_default();
                let start = AcceptedStart { replica, app, revision, digest, reason, order, predecessor };
                self.replicas.insert(replica, ManagedReplica::new(now, start, spec));
            }
            Record::Forgotten { replica } => {
                if let Some(ended) = self.replicas.remove(&replica).filter(|replica| !replica.is_live()) {
                    self.remember(ended.report(now));
                }
            }
            Record::Standby { replica, terms, stage, knows_pages, order } => {
                if let Some(replica) = self.replicas.get_mut(&replica) {
                    replica.standby = Some(Box::new(Standby::replayed(now, terms, stage, knows_pages)));
                    replica.desired.last_order = order;
                }
            }
            Record::Parked { replica: id, .. }
            | Record::Stop { replica: id, .. }
            | Record::Attempt { replica: id, .. }
            | Record::Ended { replica: id, .. } => {
                if let Some(replica) = self.replicas.get_mut(&id) {
                    replica.replay(record);
                }
            }
        }
    }

    fn adopt_found(&mut self, now: Timestamp, found: FoundAttempt) {
        let FoundAttempt { replica, attempt, state } = found;
        let alive = matches!(state, FoundState::Alive { .. });
        match self.replicas.get_mut(&replica) {
            Some(known) if known.is_live() && attempt >= known.observed.attempt => {
                known.observed.attempt = attempt;
                self.adopt_current(now, replica, attempt, state);
            }
            // A later attempt, or the end of the replica, is on record.
            Some(_) if alive => self.effects.push(Effect::Kill { replica, attempt }),
            Some(_) => {}
            None if alive => self.effects.push(Effect::UnknownContainer { replica, attempt }),
            None => self.effects.push(Effect::Forget { replica, attempt }),
        }
    }

    fn adopt_current(&mut self, now: Timestamp, id: ReplicaId, attempt: u32, state: FoundState) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        match state {
            FoundState::Alive { address, started_at, was_unready } => {
                let was_unready = was_unready || replica.is_woken_unready();
                let started_at = started_at.min(now);
                replica.begin_running(started_at, address, ActivityTracker::adopted(now));
                if let Some(job) = replica.desired.stop.as_mut().and_then(|stop| stop.after_job.as_mut()) {
                    job.ordered_at = (started_at + job.uptime).min(now);
                }
                // Whether its CPU limit was applied is not on record.
                replica.observed.startup_cpu = StartupCpu::Until(now);
                // It stays ready, or unready, until a check says otherwise.
                let health = &replica.spec.health;
                replica.observed.listening |=
                    !was_unready || (health.readiness.is_some() && replica.spec.docker.is_none());
                replica.observed.probes = ProbeTracker::adopted(health, started_at, now, was_unready);
                if let Some(uptime) = replica.desired.stop.as_ref().and_then(|stop| stop.kill_uptime) {
                    replica.observed.phase = Phase::Stopping { kill_at: started_at + uptime, killed: false };
                    self.unreported.insert(id);
                    return;
                }
                self.watch_port(id);
                self.adopt_standby(id);
                self.unreported.insert(id); // tells the ingress of this node
            }
            FoundState::Ended(exit) => {
                replica.observed.phase = Phase::Launching;
                match exit {
                    ExitStatus::Unknown => self.process_lost(now, id),
                    exit => self.exited(now, id, attempt, exit),
                }
            }
        }
    }
}

impl ManagedReplica {
    /// The journal stores a replica that crashed in standby as one that starts, although its capacity may be taken.
    fn require_room_for_restart(&mut self) {
        let awaits_restart = self.is_live() && self.observed.attempt > 0 && !self.has_process();
        if let Some(Standby { stage: stage @ Stage::Starting { .. }, .. }) = self.standby.as_deref_mut()
            && awaits_restart
        {
            *stage = Stage::Crashed;
        }
    }

    fn replay(&mut self, record: Record) {
        match record {
            Record::Parked { parked, order, .. } => (self.desired.parked, self.desired.last_order) = (parked, order),
            Record::Stop { grace, reason, order, after_job, kill_uptime, .. } => {
                self.desired.stop = Some(StopRequest { grace, reason, after_job, kill_uptime });
                self.desired.last_order = order;
            }
            Record::Attempt { attempt, crashes, last_exit, quota_limit, .. } => {
                (self.observed.attempt, self.observed.consecutive_crashes) = (attempt, crashes);
                self.observed.last_exit = last_exit;
                self.observed.memory.quota_limit = quota_limit;
                self.observed.phase = Phase::Launching;
            }
            Record::Ended { attempt, ended, .. } => {
                self.observed.attempt = attempt;
                self.observed.phase = Phase::Ended(ended);
            }
            _ => {}
        }
    }
}
