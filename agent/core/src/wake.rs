//! The way out of standby. The agent decides it, so a wake needs no leader.

use bellows_types::app::StandbyTerms;

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::{AppId, LastOrder, ReplicaId};
use crate::orders::Rejection;
use crate::replica::{ManagedReplica, Phase};
use crate::standby::{Learning, PendingWake, RoomOutlook, Stage, Standby};
use crate::startup_cpu::StartupCpu;
use crate::units::{Millis, Timestamp};

/// For this long after a wake, the replica has start-up CPU and no health checks, because page faults delay its first requests.
const RECOVERY: Millis = Millis(1_000);
/// The used pages are recorded this long after the first answer began, so that the rest of the request counts.
const LEARN_AFTER: Millis = Millis(100);

impl AgentCore {
    pub(crate) fn order_wake(
        &mut self,
        now: Timestamp,
        order: LastOrder,
        id: ReplicaId,
        terms: StandbyTerms,
    ) -> Result<(), Rejection> {
        self.take_terms(now, order, id, terms)?;
        if self.wakes_at_once(id) {
            self.wake(now, id);
        } else {
            self.ask_for_wake(now, id);
            self.standby_changed(id);
        }
        Ok(())
    }

    /// Wakes a replica that holds its full reservation at once. Another one waits in line for the room.
    pub(crate) fn ask_for_wake(&mut self, now: Timestamp, id: ReplicaId) {
        if self.wakes_at_once(id) {
            return self.wake(now, id);
        }
        let Some(standby) = self.standby_mut(id) else { return };
        match (standby.stage, &mut standby.pending_wake) {
            (Stage::Awake { .. }, _) => {}
            (_, Some(pending)) => pending.asked_at = now,
            (_, pending) => {
                *pending =
                    Some(PendingWake { since: now, asked_at: now, outlook: RoomOutlook::Soon, may_borrow_cpu: false });
                self.pending_wakes.retain(|other| *other != id);
                self.pending_wakes.push(id);
                self.unreported.insert(id);
            }
        }
    }

    /// This also holds if its capacity is pledged, because a request may have entered it before the swap-out began.
    fn wakes_at_once(&self, id: ReplicaId) -> bool {
        let stage = self.replicas.get(&id).and_then(ManagedReplica::stage);
        matches!(stage, Some(Stage::Starting { .. } | Stage::SwappingOut))
    }

    /// The caller has made sure that the node has room.
    pub(crate) fn wake(&mut self, now: Timestamp, id: ReplicaId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let was_asleep = replica.is_asleep();
        // A start that got little CPU looks idle, so even a replica that is swapped out may not have loaded its app.
        let may_be_loading = replica.observed.unanswered || !replica.is_ready();
        let is_starting = replica.starts_in_background() && !replica.is_ready();
        let Some(standby) = replica.standby.as_deref_mut() else { return };
        // After a cancelled swap-out, the pages in memory say nothing about requests.
        let learning =
            if matches!(standby.stage, Stage::SwappedOut(_)) { Learning::AwaitsAnswer } else { Learning::Done };
        let stage = if is_starting { Stage::woken_unready(now) } else { Stage::awake(now, learning) };
        (standby.stage, standby.pending_wake) = (stage, None);
        standby.is_fresh = false;
        standby.wakes += u32::from(was_asleep);
        let observed = &mut replica.observed;
        // The request that it is woken for may still wait at another node.
        observed.activity.restart_idle_time(now);
        if observed.phase == Phase::Running {
            if was_asleep {
                observed.probes.postpone(now + RECOVERY);
            }
            if may_be_loading {
                observed.probes.extend_start(&replica.spec.health, now);
            }
            if let StartupCpu::EndedAt(_) = observed.startup_cpu {
                observed.startup_cpu = StartupCpu::Until(now);
            }
            self.effects.push(Effect::Wake { replica: id, attempt: observed.attempt });
        }
        self.standby_changed(id);
    }

    /// Returns whether requests are held at this node that only this replica can take, although it is still starting.
    pub(crate) fn is_needed_at_once(&self, id: ReplicaId) -> bool {
        let Some(replica) = self.replicas.get(&id).filter(|replica| !replica.desired.parked) else { return false };
        let is_on_its_way = |other: &ManagedReplica| {
            let is_kept = other.app == replica.app && other.is_live() && other.desired.stop.is_none();
            is_kept && (other.waits_for_room() || (!other.is_standby() && !other.is_ready()))
        };
        self.holds_requests(replica.app) && !self.replicas.values().any(is_on_its_way)
    }

    pub(crate) fn holds_requests(&self, app: AppId) -> bool {
        self.demand.apps.get(&app).is_some_and(|demand| demand.held > 0)
    }

    /// Call when the demand for an app has changed.
    pub(crate) fn offer_starting_standby(&mut self, app: AppId) {
        if self.holds_requests(app) {
            let is_starting = |replica: &&ManagedReplica| matches!(replica.stage(), Some(Stage::Starting { .. }));
            let oldest =
                self.replicas.values().filter(|replica| replica.app == app && replica.is_live()).find(is_starting);
            self.touched.extend(oldest.map(|replica| replica.id));
        }
    }

    /// `wake_time` is known when a request has woken the replica.
    pub(crate) fn answered_after_wake(&mut self, now: Timestamp, id: ReplicaId, wake_time: Option<Millis>) {
        let Some(standby) = self.standby_mut(id) else { return };
        let Stage::Awake { learning, is_timed, .. } = &mut standby.stage else { return };
        let is_first_answer = *learning == Learning::AwaitsAnswer;
        if is_first_answer {
            *learning = Learning::DueAt(now + LEARN_AFTER);
        }
        let is_new_time = wake_time.is_some() && !std::mem::replace(is_timed, true);
        if is_new_time {
            standby.wake_time = wake_time;
        }
        if is_first_answer || is_new_time {
            self.mark_changed(id);
        }
    }

    pub(crate) fn learn_pages_if_due(&mut self, now: Timestamp, id: ReplicaId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let Some(Standby { stage: Stage::Awake { learning, .. }, knows_pages, .. }) = replica.standby.as_deref_mut()
        else {
            return;
        };
        match *learning {
            Learning::DueAt(due) if due <= now => {
                (*learning, *knows_pages) = (Learning::Done, true);
                self.effects.push(Effect::LearnPages { replica: id, attempt: replica.observed.attempt });
            }
            Learning::DueAt(due) => drop(self.timers.insert((due, id))),
            Learning::AwaitsAnswer | Learning::Done => {}
        }
    }
}

impl ManagedReplica {
    pub(crate) fn woken_at(&self) -> Option<Timestamp> {
        if let Some(Stage::Awake { since, .. }) = self.stage() { Some(since) } else { None }
    }

    /// Returns until when it keeps start-up CPU because of a wake.
    pub(crate) fn recovers_until(&self) -> Timestamp {
        self.woken_at().map_or(Timestamp(0), |since| since + RECOVERY)
    }
}
