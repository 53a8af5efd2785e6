//! Lets an app grow beyond what its arrivals explain only while that raises its throughput.
//!
//! Requests that have become longer and a saturated database look the same: more requests are open at the same rate of
//! arrivals. Only a test tells them apart. It measures the throughput, doubles the replicas, and measures again.

use std::mem::discriminant;

use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

use super::concurrency::{ConcurrencyInput, ConcurrentRequests, FEW_REPLICAS, SHORTEST_PERIOD};
use super::policy::replicas_for;
use crate::state::growth::{GrowthCheck, GrowthPhase, Throughput};
use crate::state::requests::LASTING;

/// A measured throughput counts for this long, plus two starts. Then it is measured again.
const VALID_FOR: Millis = Millis(60_000);

pub(super) struct GrowthInput<'a> {
    pub(super) now: Timestamp,
    pub(super) load: &'a ConcurrencyInput<'a>,
    pub(super) demand: &'a ConcurrentRequests,
    /// The replicas for `demand`, at most `max`.
    pub(super) required: u32,
    /// These two leave out the spare replicas.
    pub(super) wanted: u32,
    pub(super) ready: u32,
    /// For how long replicas have had requests and have answered none.
    pub(super) silence: Millis,
}

pub(super) fn next(mut check: GrowthCheck, input: &GrowthInput<'_>) -> GrowthCheck {
    // A response that has begun waits for nothing that replicas share.
    if input.load.streaming * 2 > input.load.in_flight {
        return GrowthCheck::default();
    }
    let current = input.throughput(input.needed().max(input.ready).max(1), input.window());
    let (best, measured_at) = check.best;
    if check.phase == GrowthPhase::Explained && (input.has_expired(measured_at) || current.is_better_than(best)) {
        check.best = (current, input.now);
    }

    let phase = input.next_phase(check);
    let was_doubled = matches!(check.phase, GrowthPhase::After { ready_at: Some(_), .. });
    if was_doubled && phase == GrowthPhase::Explained {
        check.best = (Throughput { replicas: input.ready.max(1), ..current }, input.now);
    }
    if discriminant(&phase) != discriminant(&check.phase) {
        check.since = input.now;
    }
    GrowthCheck { phase, ..check }
}

impl Throughput {
    fn is_better_than(self, other: Self) -> bool {
        self.per_second_milli * u64::from(other.replicas.max(1)) >= other.per_second_milli * u64::from(self.replicas)
    }
}

impl GrowthInput<'_> {
    fn next_phase(&self, check: GrowthCheck) -> GrowthPhase {
        let age = self.now - check.since;
        let (best, _) = check.best;
        let explained = self.explained(best);
        match check.phase {
            GrowthPhase::Explained if self.required <= explained.max(self.wanted) => GrowthPhase::Explained,
            GrowthPhase::Explained => GrowthPhase::Before { most: self.in_doubt(explained.max(self.wanted), best) },
            GrowthPhase::Before { most } if self.needed() <= self.ready.min(most) => GrowthPhase::Explained,
            GrowthPhase::Before { most } if age < self.window() => {
                GrowthPhase::Before { most: self.in_doubt(most.max(explained), best) }
            }
            GrowthPhase::Before { most } => {
                let before = self.throughput(self.ready.clamp(1, most), age);
                GrowthPhase::After { before, most: most.max(2 * before.replicas), ready_at: None }
            }
            GrowthPhase::After { before, .. } | GrowthPhase::Futile { before, .. }
                if self.needed() <= before.replicas =>
            {
                GrowthPhase::Explained
            }
            GrowthPhase::After { before, most, ready_at }
                if self.has_expired(check.since)
                    || ready_at.is_some_and(|at| self.has_halved(before, self.now - at)) =>
            {
                GrowthPhase::Before { most }
            }
            GrowthPhase::After { before, most, ready_at } => {
                let ready_at = ready_at.or((self.ready >= 2 * before.replicas).then_some(self.now));
                let verdict = ready_at.and_then(|at| self.verdict(before, best, self.now - at));
                verdict.unwrap_or(GrowthPhase::After { before, most: most.max(explained), ready_at })
            }
            GrowthPhase::Futile { before, .. }
                if self.has_expired(check.since) || self.has_halved(before, age) || self.has_doubled(before, age) =>
            {
                GrowthPhase::Before { most: before.replicas }
            }
            GrowthPhase::Futile { .. } => check.phase,
        }
    }

    /// Includes the requests that wait inside replicas, and does not fall for a short dip.
    fn needed(&self) -> u32 {
        let lately = self.load.history.during(LASTING);
        let open = self.load.open().max(lately.mean_milli(lately.open_ms).div_ceil(1_000));
        self.required.max(replicas_for(open, self.load.target))
    }

    fn has_expired(&self, measured_at: Timestamp) -> bool {
        self.now - measured_at >= VALID_FOR + self.load.start_time + self.load.start_time
    }

    /// Returns the shortest time over which a throughput is measured.
    fn window(&self) -> Millis {
        Millis(self.load.usual_us.unwrap_or(0) / 1_000).min(self.load.period).max(LASTING)
    }

    fn throughput(&self, replicas: u32, length: Millis) -> Throughput {
        let period = self.load.history.during(length);
        Throughput { replicas, per_second_milli: period.per_second_milli(period.answers_milli) }
    }

    /// Returns twice the replicas that would serve the arrivals as `best` did. Without answers, any number is explained.
    fn explained(&self, best: Throughput) -> u32 {
        let period = self.demand.period;
        let arrivals = period.per_second_milli(period.arrivals_milli).max(best.per_second_milli);
        let replicas = (2 * u64::from(best.replicas) * arrivals).checked_div(best.per_second_milli);
        replicas.and_then(|count| u32::try_from(count).ok()).unwrap_or(u32::MAX).max(FEW_REPLICAS)
    }

    /// Raises `most` for a burst that queues at the limit during the first start time without answers.
    fn in_doubt(&self, most: u32, best: Throughput) -> u32 {
        let first_start = SHORTEST_PERIOD..=self.load.start_time.max(SHORTEST_PERIOD) + SHORTEST_PERIOD;
        if !self.load.has_limit || !first_start.contains(&self.silence) {
            return most;
        }
        // In a stall, the usual arrivals pile up. They may also have ceased.
        let lately = self.load.history.during(Millis(self.silence.0 / 2));
        let usual_rate = best.per_second_milli.min(2 * lately.per_second_milli(lately.arrivals_milli));
        let burst = self.load.open().saturating_sub(usual_rate * self.silence.0 / 1_000_000);
        most.max(self.required.min(replicas_for(burst, self.load.target).saturating_add(1)))
    }

    /// Judges a step whose replicas have been ready for `elapsed`. Twice the replicas should give twice the answers.
    fn verdict(&self, before: Throughput, best: Throughput, elapsed: Millis) -> Option<GrowthPhase> {
        if elapsed < self.window() {
            return None;
        }
        // The first half is left out, because the new replicas answer nothing until their first requests end.
        let length = Millis(elapsed.0 / 2).max(self.window());
        let after = self.throughput(self.ready, length);
        let answers = |throughput: Throughput| throughput.per_second_milli * length.0 / 1_000_000;
        let (expected, found) = (2 * answers(before), answers(after));

        // The answers that end a stall are no sign that replicas helped, so the latest ones do not count yet.
        let latest = self.load.history.during(Millis(LASTING.0 / 2)).answers_milli / 1_000;
        if self.needed() < 2 * before.replicas || (found > latest && 4 * found > 3 * expected) {
            return Some(GrowthPhase::Explained);
        }
        let is_certain = found > latest && found + 2 * expected.isqrt() < expected;
        let has_settled = elapsed >= length + length.max(self.demand.duration);
        (is_certain && has_settled && self.is_saturated(best, length)).then_some(GrowthPhase::Futile { before, after })
    }

    /// Returns whether the last `length` looks as behind a shared bottleneck. Long requests among quick ones do not.
    fn is_saturated(&self, best: Throughput, length: Millis) -> bool {
        let history = self.load.history;
        let period = history.during(length);
        let places = u64::from(self.ready) * u64::from(self.load.target);
        let has_queue = history.least(length, |sample| sample.open) > places;
        let are_all_slow = 2 * self.load.usual_us.unwrap_or(0) / 1_000 >= self.demand.duration.0;
        // Clients that wait for an answer before their next request slow down instead.
        let falls_behind = period.answers_milli < period.arrivals_milli
            || 2 * period.per_second_milli(period.arrivals_milli) < best.per_second_milli;
        has_queue && are_all_slow && falls_behind
    }

    fn has_halved(&self, before: Throughput, elapsed: Millis) -> bool {
        self.throughput_since(elapsed).is_some_and(|now| 2 * now < before.per_second_milli)
    }

    fn has_doubled(&self, before: Throughput, elapsed: Millis) -> bool {
        self.throughput_since(elapsed).is_some_and(|now| now > 2 * before.per_second_milli)
    }

    /// Returns the latest answers per second in thousandths, once the count has been unchanged for long enough.
    fn throughput_since(&self, elapsed: Millis) -> Option<u64> {
        (elapsed >= self.window()).then(|| self.throughput(self.ready, self.window()).per_second_milli)
    }
}
