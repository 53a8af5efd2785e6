//! Capacity for wakes. A replica leaves standby only when its full reservation fits, so no wake can take the memory of
//! a serving replica.
//!
//! A waiting wake is a booking in the node's ledger, after those of the leader. Its sources are the cheapest that are
//! enough. Replicas of apps without standby are the leader's to end.

use std::cmp::Reverse;

use bellows_types::capacity::{IN_USE_FOR, LATE_AFTER, Ledger, choose};
use bellows_types::reason::ROOM;

use crate::borrowed_cpu::without_cpu;
use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};
use crate::report::{ExitStatus, Reason};
use crate::standby::{Learning, RoomOutlook, Stage};
use crate::units::{Bytes, Millis, Resources, Timestamp};

/// An awake replica returns to standby for another one when it has had no request for this long.
const UNUSED_FOR: Millis = Millis(200);
/// Beside busy replicas that can return to standby, a wake waits this long before it ends more than [`FEW`] replicas.
/// Each costs a later request a start. Must be below [`LATE_AFTER`], when a wake is given up.
const LONG_PATIENCE: Millis = Millis(4_000);
const FEW: usize = 3;
/// How often a wake or a stop signal that waits for room looks again.
const RETRY: Millis = Millis(50);
/// In each second. Page faults read from swap in small pieces.
const SLOWEST_SWAP_IN: Bytes = Bytes(10 << 20);

/// The lowest is taken first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    /// It is being swapped out or stopped anyway.
    Leaving,
    /// A standby replica that has grown is swapped out again.
    Grown,
    /// An awake replica returns to standby.
    Unused { priority: i32, uses_cpu: bool, since: Timestamp },
    /// A replica that starts in the background is ended.
    Starting(Reverse<ReplicaId>),
    /// It is slow to stop. A further standby replica would get its stop signal only afterwards.
    LeavingSlowly,
    /// A replica that is swapped out is ended, the largest first.
    SwappedOut(Reverse<u64>),
}

/// What a replica can give to a wake.
type Offer = (Source, ReplicaId, Resources);

impl AgentCore {
    /// Wakes the waiting replicas that fit, in their order, and frees room for the others.
    pub(crate) fn settle_wakes(&mut self, now: Timestamp) {
        let mut booked: Vec<(Resources, Vec<ReplicaId>)> = Vec::new();
        for id in std::mem::take(&mut self.pending_wakes) {
            let Some(needed) = self.still_needed(now, id) else { continue };
            let Some(mut ledger) = self.ledger_for_wake(id) else {
                self.wake(now, id);
                continue;
            };
            for (size, sources) in &booked {
                ledger.book(*size, sources);
            }

            let may_borrow_cpu = self.may_wake_on_borrowed_cpu(id);
            let size = if may_borrow_cpu { without_cpu(needed) } else { needed };
            let shortage = ledger.shortage(size);
            if shortage == Resources::default() {
                self.replicas.entry(id).and_modify(|one| one.observed.borrows_cpu = ledger.shortage(needed).cpu.0 > 0);
                self.wake(now, id);
            } else {
                let (outlook, sources) = self.free_room(now, id, shortage, &ledger);
                booked.extend(sources.map(|sources| (size, sources)));
                self.keep_waiting(now, id, outlook);
            }
        }
    }

    /// Returns `None` on a node without a limit.
    fn ledger_for_wake(&self, id: ReplicaId) -> Option<Ledger> {
        let capacity = self.config.capacity? + self.overcommit_for_wake(id);
        Some(self.ledger_for(self.replicas.get(&id)?.app, capacity, self.sum(ManagedReplica::occupied)))
    }

    fn may_wake_on_borrowed_cpu(&self, id: ReplicaId) -> bool {
        let Some(replica) = self.replicas.get(&id) else { return false };
        let pending = replica.standby.as_ref().and_then(|standby| standby.pending_wake);
        pending.is_some_and(|pending| pending.may_borrow_cpu) || self.may_borrow_without_leader(replica.app)
    }

    pub(crate) fn sum(&self, each: impl Fn(&ManagedReplica) -> Resources) -> Resources {
        self.replicas
            .values()
            .filter(|replica| replica.is_live())
            .fold(Resources::default(), |sum, replica| sum + each(replica))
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
        if is_requested || !matches!(pending.outlook, RoomOutlook::Short(_)) {
            pending.asked_at = now;
        }
        if is_kept && now < pending.asked_at + LATE_AFTER {
            return Some(needed);
        }
        standby.pending_wake = None;
        self.unreported.insert(id);
        None
    }

    fn keep_waiting(&mut self, now: Timestamp, id: ReplicaId, outlook: RoomOutlook) {
        let Some(pending) = self.standby_mut(id).and_then(|standby| standby.pending_wake.as_mut()) else { return };
        // Busy replicas get a moment to become idle, before the leader looks elsewhere.
        let is_patient = matches!(outlook, RoomOutlook::Short(_)) && now < pending.since + IN_USE_FOR;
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

    /// Begins to free what a wake lacks, and returns its sources. Changes nothing unless the wake will fit.
    fn free_room(
        &mut self,
        now: Timestamp,
        id: ReplicaId,
        shortage: Resources,
        ledger: &Ledger,
    ) -> (RoomOutlook, Option<Vec<ReplicaId>>) {
        let offers = self.offers(now, id, ledger);
        let Some(chosen) = choose(shortage, offers.iter(), |(.., amount)| *amount) else {
            let leaving =
                offers.iter().filter(|(source, ..)| matches!(source, Source::Leaving | Source::LeavingSlowly));
            return (RoomOutlook::Short(leaving.fold(shortage, |rest, (.., amount)| rest - *amount)), None);
        };
        for (source, donor, _) in &chosen {
            match source {
                Source::Leaving | Source::LeavingSlowly => {}
                Source::Grown | Source::Unused { .. } => {
                    self.swap_out(*donor);
                    self.standby_changed(*donor);
                }
                Source::Starting(_) | Source::SwappedOut(_) => {
                    let text = format!("it was in standby, and was evicted to free capacity for waking {id}");
                    self.end_by_itself(now, *donor, ROOM, &text);
                }
            }
        }
        let is_slow = chosen.iter().any(|(source, ..)| *source == Source::LeavingSlowly);
        let outlook = if is_slow { RoomOutlook::AfterStops } else { RoomOutlook::Soon };
        (outlook, Some(chosen.iter().map(|(_, donor, _)| *donor).collect()))
    }

    /// Returns what each other replica can give, the cheapest first.
    fn offers(&self, now: Timestamp, id: ReplicaId, ledger: &Ledger) -> Vec<Offer> {
        let own_priority = self.replicas.get(&id).map_or(0, ManagedReplica::priority);
        let others = || self.replicas.values().filter(|other| other.is_live() && !other.waits_for_room());
        let offer = |other: &ManagedReplica| {
            let (source, amount) = match other.being_freed() == Resources::default() {
                true if other.desired.stop.is_some() || self.is_pledged(other.id) => return None,
                true => other.as_source(now)?,
                false if other.is_slow_to_stop(now) => (Source::LeavingSlowly, ledger.unpledged(other.id)),
                false => (Source::Leaving, ledger.unpledged(other.id)),
            };
            let outranks = matches!(source, Source::Unused { priority, .. } if priority > own_priority);
            (!outranks).then_some((source, other.id, amount))
        };
        let mut offers: Vec<Offer> = others().filter_map(offer).collect();
        offers.sort_by_key(|(source, donor, _)| (*source, *donor));

        let may_return = |other: &ManagedReplica| other.desired.stop.is_none() && other.may_yield();
        if others().any(may_return) {
            let cheaper = offers.partition_point(|(source, ..)| !matches!(source, Source::SwappedOut(_)));
            offers.truncate(cheaper.saturating_add(self.most_to_end_beside_busy_replicas(now, id)));
        }
        offers
    }

    /// Returns how many swapped-out replicas a wake may end, although an awake one may soon return to standby and free more.
    fn most_to_end_beside_busy_replicas(&self, now: Timestamp, id: ReplicaId) -> usize {
        let pending = self.replicas.get(&id).and_then(|replica| replica.standby.as_ref()?.pending_wake);
        match pending.map(|pending| now - pending.since) {
            Some(waited) if waited < IN_USE_FOR => 0,
            Some(waited) if waited < LONG_PATIENCE => FEW,
            _ => usize::MAX,
        }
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
        let unreserved = self.config.capacity.map(|capacity| capacity - self.sum(ManagedReplica::occupied));
        if unreserved.is_none_or(|unreserved| needed.fits(&unreserved)) || !self.replicas.values().any(is_stopping) {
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
        if self.shortage_for(replica.app, self.sum(ManagedReplica::claimed_or_occupied), needed) != Resources::default()
        {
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
    /// Returns what a swap-out or the stop of a standby replica is freeing. If a swap-out frees less than this assumes,
    /// more is freed then.
    pub(crate) fn being_freed(&self) -> Resources {
        match self.stage() {
            _ if self.is_standby() && self.desired.stop.is_some() => self.occupied(),
            Some(Stage::SwappingOut) => self.occupied(),
            Some(Stage::SwappedOut(swapped)) if swapped.is_repeating => {
                Resources { memory: self.occupied().memory - swapped.settled, ..Resources::default() }
            }
            _ => Resources::default(),
        }
    }

    fn priority(&self) -> i32 {
        self.standby.as_ref().map_or(0, |standby| standby.terms.priority)
    }

    /// Returns the time that it may need to read its memory from swap, if it saves that when it stops.
    fn time_to_read_back(&self) -> Millis {
        let standby = self.standby.as_ref().filter(|standby| standby.terms.keeps_data);
        let swapped = standby.map_or(Bytes(0), |standby| standby.awake_memory - self.observed.activity.used().memory);
        Millis(swapped.0 / SLOWEST_SWAP_IN.0 * 1_000)
    }

    fn is_slow_to_stop(&self, now: Timestamp) -> bool {
        let since = self.standby.as_ref().and_then(|standby| standby.stopping_since);
        self.is_live() && self.is_standby() && since.is_some_and(|since| since + LATE_AFTER <= now)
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
                let is_unused = answered.map_or(since + IN_USE_FOR, |at| at + UNUSED_FOR) <= now;
                let source = Source::Unused {
                    priority: self.priority(),
                    uses_cpu: activity.busy_reason().is_some(),
                    since: answered.unwrap_or(since),
                };
                (is_unused && activity.latest().incoming_connections == 0).then_some((source, reservation))
            }
            Stage::Awake { .. } | Stage::Crashed | Stage::SwappingOut => None,
        }
    }
}
