//! Room for wakes. A replica leaves standby only when its full reservation fits, so no wake can take the memory of a serving replica.
//!
//! Room comes from the cheapest source that is enough: swap-outs that are under way, idle replicas that return to standby, and standby
//! replicas that are ended. Replicas of apps without standby are the leader's to end.

use std::cmp::Reverse;

use bellows_types::reason::ROOM;

use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase, StopRequest};
use crate::report::{ExitStatus, Reason};
use crate::standby::{Learning, RoomOutlook, Stage};
use crate::units::{Bytes, Millis, Resources, Timestamp};

/// An awake replica returns to standby for another one when it has had no request for this long.
const UNUSED_FOR: Millis = Millis(200);
/// A wake waits this long for busy replicas to become idle. Then it ends standby replicas, or the leader looks elsewhere.
const PATIENCE: Millis = Millis(1_000);
/// It waits this long before it ends more than [`FEW`], because each costs a later request a start. Must be below [`EXPIRY`].
const LONG_PATIENCE: Millis = Millis(4_000);
const FEW: usize = 3;
/// A wake is given up this long after it was last asked for.
const EXPIRY: Millis = Millis(5_000);
/// How often a wake or a stop signal that waits for room looks again.
const RETRY: Millis = Millis(50);
/// A stop that takes longer is slow. A wake still waits for it, but the leader also looks elsewhere.
const PROMPT_STOP: Millis = Millis(2_000);
/// In each second. Page faults read from swap in small pieces.
const SLOWEST_SWAP_IN: Bytes = Bytes(10 << 20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    /// A standby replica that has grown is swapped out again.
    Grown,
    /// An awake replica returns to standby.
    Unused { uses_cpu: bool, since: Timestamp },
    /// A replica that starts in the background is ended.
    Starting(Reverse<ReplicaId>),
    /// A replica that is swapped out is ended, the largest first.
    SwappedOut(Reverse<u64>),
}

/// What will be reserved on the node when the wakes that have a plan have begun.
struct RoomPlan {
    /// Once the swap-outs and the prompt stops have ended. It leaves out the wakes that wait for slow stops.
    soon: Resources,
    /// Once the slow stops have ended too.
    after_stops: Resources,
    has_slow_stops: bool,
}

impl RoomPlan {
    fn add(&mut self, amount: Resources) {
        self.soon += amount;
        self.after_stops += amount;
    }

    fn remove(&mut self, amount: Resources) {
        self.soon = self.soon - amount;
        self.after_stops = self.after_stops - amount;
    }
}

impl AgentCore {
    /// Wakes the waiting replicas that fit, in their order, and frees room for the others.
    pub(crate) fn settle_wakes(&mut self, now: Timestamp) {
        if self.pending_wakes.is_empty() {
            return;
        }
        let mut reserved = self.sum(ManagedReplica::occupied);
        let soon = self.sum(|replica| replica.planned_reservation(now));
        let slow = self.sum(|one| if one.is_slow_to_stop(now) { one.occupied() } else { Resources::default() });
        let mut plan = RoomPlan { soon, after_stops: soon - slow, has_slow_stops: slow != Resources::default() };
        // A wake that waits for slow stops, or has no room, does not hold up the later ones.
        let mut is_first = true;
        for id in std::mem::take(&mut self.pending_wakes) {
            let Some(needed) = self.still_needed(now, id) else { continue };
            if self.kept.is_unknown(now) {
                self.keep_waiting(now, id, RoomOutlook::Soon);
                continue;
            }
            if is_first && self.has_room(reserved + self.kept_beside(now, id) - self.overcommit_for_wake(id), needed) {
                reserved += needed;
                plan.add(needed);
                self.wake(now, id);
                continue;
            }
            let outlook = self.find_room(now, id, needed, &mut plan);
            is_first &= outlook != RoomOutlook::Soon;
            self.keep_waiting(now, id, outlook);
        }
    }

    /// While replicas are slow to stop, further ones are ended only for what those will not free.
    fn find_room(&mut self, now: Timestamp, id: ReplicaId, needed: Resources, plan: &mut RoomPlan) -> RoomOutlook {
        let (kept, overcommit) = (self.kept_beside(now, id), self.overcommit_for_wake(id));
        if let Some(freed) =
            self.free_room(now, id, self.shortage(plan.soon + kept - overcommit, needed), !plan.has_slow_stops)
        {
            plan.add(needed);
            plan.remove(freed);
            return RoomOutlook::Soon;
        }
        let shortage = self.shortage(plan.after_stops + kept - overcommit, needed);
        let freed = if plan.has_slow_stops { self.free_room(now, id, shortage, true) } else { None };
        let Some(freed) = freed else { return RoomOutlook::Short(shortage) };
        plan.after_stops += needed;
        plan.remove(freed);
        RoomOutlook::AfterStops
    }

    pub(crate) fn sum(&self, each: impl Fn(&ManagedReplica) -> Resources) -> Resources {
        self.replicas
            .values()
            .filter(|replica| replica.is_live())
            .fold(Resources::default(), |sum, replica| sum + each(replica))
    }

    fn has_room(&self, reserved: Resources, needed: Resources) -> bool {
        self.shortage(reserved, needed) == Resources::default()
    }

    /// A resource of which nothing more is needed is not short, even if the node is beyond its capacity.
    fn shortage(&self, reserved: Resources, needed: Resources) -> Resources {
        let excess = self.config.capacity.map(|capacity| reserved + needed - capacity).unwrap_or_default();
        Resources {
            cpu: if needed.cpu.0 > 0 { excess.cpu } else { needed.cpu },
            memory: if needed.memory.0 > 0 { excess.memory } else { needed.memory },
        }
    }

    /// Returns what the wake adds to the replica's reservation. `None` ends the wait.
    fn still_needed(&mut self, now: Timestamp, id: ReplicaId) -> Option<Resources> {
        let is_held = self.holds_requests(self.replicas.get(&id)?.app);
        let replica = self.replicas.get_mut(&id)?;
        let is_kept = replica.is_live() && replica.desired.stop.is_none() && !replica.desired.parked;
        let is_requested = is_held || replica.observed.activity.requests() > 0;
        let needed = replica.needed_to_wake();
        let standby = replica.standby.as_deref_mut()?;
        let pending = standby.pending_wake.as_mut()?;
        // Requests at other nodes cannot ask again while it waits, and replicas have been ended for it.
        if is_requested || pending.outlook == RoomOutlook::AfterStops {
            pending.asked_at = now;
        }
        if is_kept && now < pending.asked_at + EXPIRY {
            return Some(needed);
        }
        standby.pending_wake = None;
        self.unreported.insert(id);
        None
    }

    fn keep_waiting(&mut self, now: Timestamp, id: ReplicaId, outlook: RoomOutlook) {
        let Some(pending) = self.standby_mut(id).and_then(|standby| standby.pending_wake.as_mut()) else { return };
        let is_patient = matches!(outlook, RoomOutlook::Short(_)) && now < pending.since + PATIENCE;
        let outlook = if is_patient { RoomOutlook::Soon } else { outlook };
        if std::mem::replace(&mut pending.outlook, outlook) != outlook {
            self.unreported.insert(id);
        }
        self.pending_wakes.push(id);
        self.retry_soon(now, id);
    }

    /// Equal times are one timer, however many steps ask.
    fn retry_soon(&mut self, now: Timestamp, id: ReplicaId) {
        self.timers.insert((Timestamp((now.0 + 1).next_multiple_of(RETRY.0)), id));
    }

    /// Begins to free what a wake lacks, and returns the amount. Changes nothing unless the wake will fit.
    fn free_room(
        &mut self,
        now: Timestamp,
        id: ReplicaId,
        mut shortage: Resources,
        may_end: bool,
    ) -> Option<Resources> {
        let (mut chosen, mut freed) = (Vec::new(), Resources::default());
        let mut sources =
            if shortage == Resources::default() { Vec::new() } else { self.sources(now, id, may_end) }.into_iter();
        while shortage != Resources::default() {
            let (source, donor, amount) = sources.find(|(.., amount)| shortage - *amount != shortage)?;
            (shortage, freed) = (shortage - amount, freed + amount);
            chosen.push((source, donor));
        }
        for (source, donor) in chosen {
            match source {
                Source::Grown | Source::Unused { .. } => {
                    self.swap_out(donor);
                    self.standby_changed(donor);
                }
                Source::Starting(_) | Source::SwappedOut(_) => {
                    self.end_standby(
                        now,
                        donor,
                        ROOM,
                        &format!("it was in standby, and was evicted to free capacity for waking {id}"),
                    );
                }
            }
        }
        Some(freed)
    }

    /// Returns what each other replica can give, the cheapest first. `may_end`: swapped-out replicas may be ended.
    fn sources(&self, now: Timestamp, id: ReplicaId, may_end: bool) -> Vec<(Source, ReplicaId, Resources)> {
        let is_free =
            |other: &&ManagedReplica| other.is_live() && other.desired.stop.is_none() && !other.waits_for_room();
        let others = || self.replicas.values().filter(is_free);
        let most_to_end = match (may_end, others().any(ManagedReplica::may_yield)) {
            (false, _) => 0,
            (true, true) => self.most_to_end_beside_busy_replicas(now, id),
            (true, false) => usize::MAX,
        };
        let source = |other: &ManagedReplica| other.as_source(now).map(|(source, amount)| (source, other.id, amount));
        let mut sources: Vec<_> = others().filter_map(source).collect();
        sources.sort_by_key(|(source, donor, _)| (*source, *donor));
        let cheaper = sources.partition_point(|(source, ..)| !matches!(source, Source::SwappedOut(_)));
        sources.truncate(cheaper.saturating_add(most_to_end));
        sources
    }

    /// Returns how many swapped-out replicas a wake may end, although an awake one may soon return to standby and free more.
    fn most_to_end_beside_busy_replicas(&self, now: Timestamp, id: ReplicaId) -> usize {
        let pending = self.replicas.get(&id).and_then(|replica| replica.standby.as_ref()?.pending_wake);
        match pending.map(|pending| now - pending.since) {
            Some(waited) if waited < PATIENCE => 0,
            Some(waited) if waited < LONG_PATIENCE => FEW,
            _ => usize::MAX,
        }
    }

    pub(crate) fn end_standby(&mut self, now: Timestamp, id: ReplicaId, code: &str, text: &str) {
        let Some(replica) = self.replicas.get(&id) else { return };
        let request = StopRequest::at_once(replica.spec.stop_grace, Reason::new(code, text));
        self.begin_stop(now, id, replica.desired.last_order, request);
    }

    /// A program that shuts down reads much of its memory back. So replicas that are swapped out get their stop signals as far as the
    /// node has room, and otherwise one at a time. The grace period begins with the signal.
    pub(crate) fn stop_when_room(&mut self, now: Timestamp, id: ReplicaId, grace: Millis) {
        if let Some(standby) = self.standby_mut(id) {
            standby.stopping_since.get_or_insert(now);
        }
        let grace = grace + self.replicas.get(&id).map_or(Millis(0), ManagedReplica::time_to_read_back);
        let replica = self.replicas.get(&id).filter(|replica| matches!(replica.stage(), Some(Stage::SwappedOut(_))));
        let Some(needed) = replica.map(ManagedReplica::needed_to_wake) else {
            return self.send_stop_signal(now, id, grace);
        };
        let is_stopping =
            |other: &ManagedReplica| other.is_asleep() && matches!(other.observed.phase, Phase::Stopping { .. });
        if self.has_room(self.sum(ManagedReplica::occupied), needed) || !self.replicas.values().any(is_stopping) {
            return self.send_stop_signal(now, id, grace);
        }
        self.retry_soon(now, id);
    }

    /// Returns whether the next attempt of a replica that crashed in standby can begin. Otherwise the replica ends, and the leader
    /// starts another one where there is room.
    pub(crate) fn reserve_for_restart(&mut self, now: Timestamp, id: ReplicaId) -> bool {
        let Some(replica) = self.replicas.get(&id).filter(|replica| replica.needs_room_to_restart()) else {
            return true;
        };
        // It may have been killed because the node has run out of memory, so it must fit beside what the others really use.
        let measured = replica.standby.as_ref().and_then(|standby| standby.start_memory).unwrap_or_default();
        let needed = replica.spec.resources.max(Resources { memory: measured, ..Resources::default() });
        if !self.has_room(self.sum(ManagedReplica::claimed_or_occupied) + self.kept_beside(now, id), needed) {
            let exit = replica.observed.last_exit.unwrap_or(ExitStatus::Unknown);
            let text = format!("it exited in standby ({exit}), and its node has no capacity to start it again");
            self.end(now, id, exit, Reason::new("crashed_in_standby", text));
            return false;
        }
        if let Some(standby) = self.standby_mut(id) {
            let is_wanted = standby.pending_wake.take().is_some();
            standby.stage = if is_wanted { Stage::awake(now, Learning::Done) } else { Stage::STARTING };
        }
        self.standby_changed(id);
        true
    }
}

impl ManagedReplica {
    /// The result of a swap-out is not known before its end. If it frees less than this assumes, more room is freed then.
    fn planned_reservation(&self, now: Timestamp) -> Resources {
        let ends_soon = self.is_standby() && self.desired.stop.is_some() && !self.is_slow_to_stop(now);
        match self.stage() {
            _ if ends_soon => Resources::default(),
            Some(Stage::SwappingOut) if self.desired.stop.is_none() => Resources::default(),
            Some(Stage::SwappedOut(swapped)) if swapped.is_repeating => {
                Resources { memory: swapped.settled.min(self.occupied().memory), ..self.occupied() }
            }
            _ => self.occupied(),
        }
    }

    /// Returns the time that it may need to read its memory from swap, if it saves that when it stops.
    fn time_to_read_back(&self) -> Millis {
        let standby = self.standby.as_ref().filter(|standby| standby.terms.keeps_data);
        let swapped = standby.map_or(Bytes(0), |standby| standby.awake_memory - self.observed.activity.used().memory);
        Millis(swapped.0 / SLOWEST_SWAP_IN.0 * 1_000)
    }

    fn is_slow_to_stop(&self, now: Timestamp) -> bool {
        let since = self.standby.as_ref().and_then(|standby| standby.stopping_since);
        self.is_live() && self.is_standby() && since.is_some_and(|since| since + PROMPT_STOP <= now)
    }

    fn may_yield(&self) -> bool {
        self.woken_at().is_some() && self.standby.as_ref().is_some_and(|standby| standby.terms.may_yield)
    }

    fn as_source(&self, now: Timestamp) -> Option<(Source, Resources)> {
        let (activity, reservation) = (&self.observed.activity, self.occupied());
        if self.has_process() && self.has_work_in_standby() {
            return None;
        }
        match self.stage()? {
            Stage::Starting { .. } => Some((Source::Starting(Reverse(self.id)), reservation)),
            Stage::SwappedOut(swapped) if swapped.is_repeating => None,
            Stage::SwappedOut(swapped) if swapped.has_grown() && swapped.repeats == 0 => Some((
                Source::Grown,
                Resources { memory: reservation.memory - swapped.settled, ..Resources::default() },
            )),
            Stage::SwappedOut(_) => Some((Source::SwappedOut(Reverse(reservation.memory.0)), reservation)),
            Stage::Awake { since, .. } if self.may_yield() && self.is_ready() && !self.observed.frozen => {
                // The request that it was woken for may be waiting at another node.
                let answered = activity.last_request().filter(|at| *at > since);
                let is_unused = answered.map_or(since + PATIENCE, |at| at + UNUSED_FOR) <= now;
                let source =
                    Source::Unused { uses_cpu: activity.busy_reason().is_some(), since: answered.unwrap_or(since) };
                (is_unused && activity.latest().incoming_connections == 0).then_some((source, reservation))
            }
            Stage::Awake { .. } | Stage::Crashed | Stage::SwappingOut => None,
        }
    }
}
