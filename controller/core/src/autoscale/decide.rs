//! Scales up at once, and down only after the idle grace. Missing data never scales down.

use super::idle_grace;
use crate::limits::Limits;
use crate::state::burst_gaps::BurstGaps;
use crate::state::max_shortage::MaxShortage;
use crate::state::scaling::{DemandReading, ScalingState};
use bellows_types::app::Autoscaling;
use bellows_types::capacity::RESTS_FOR;
use bellows_types::reason::{Reason, count};
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

/// Who started a replica that this leader did not order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnorderedStart {
    Allowance,
    EarlierLeader,
    /// A request has woken a standby replica.
    Wake,
}

/// An automatic grace may grow at any time.
fn history_length(bounds: &Autoscaling) -> Millis {
    if bounds.auto_idle_grace { idle_grace::LONGEST } else { bounds.idle_grace }
}

impl ScalingState {
    /// Takes a reading and updates the wanted count. Returns whether it changed.
    pub fn decide(&mut self, now: Timestamp, bounds: &Autoscaling, reading: DemandReading, limits: &Limits) -> bool {
        let before = self.wanted;
        let required = reading.required_within(bounds);
        self.reading = reading;
        self.has_auto_grace = bounds.auto_idle_grace;
        self.note_required(now, bounds, required);
        if let Some(count) = self.growth.taken_back_to().filter(|_| self.growth.since == now) {
            let count = count.saturating_add(bounds.spare).max(required);
            self.lower_early(now, count, "growth_undone", "more replicas did not raise the throughput");
        }
        if required > self.wanted {
            self.scale_up(now, bounds, required);
        } else if self.history.is_full(now, self.idle_grace.max(limits.min_observation)) {
            self.scale_down(now, bounds);
        }
        if self.wanted != before {
            self.decided_at = now;
        }
        self.update_surplus(now, bounds, limits);
        self.max_shortage = MaxShortage::next(self.max_shortage, now, self.required_above(bounds.max));
        self.wanted != before
    }

    fn note_required(&mut self, now: Timestamp, bounds: &Autoscaling, required: u32) {
        let DemandReading { unreadable, incomplete, overloaded, filled, ready, start_time, .. } = self.reading;
        if bounds.auto_idle_grace {
            let for_backlog = self.reading.demand.replicas_for_backlog.min(self.reading.required(0).saturating_sub(1));
            let steady = self.reading.required(bounds.spare) - for_backlog;
            let steady = steady.clamp(bounds.min, bounds.max);
            self.idle_grace = idle_grace::for_start(start_time);
            self.gaps.note(now, steady - bounds.min, (self.idle_grace, idle_grace::longest_gap(&self.reading)));
            if self.reading.demand.is_sudden {
                self.gaps.sudden_at = Some(now);
            }
            if let Some(mean) = self.burst_mean.add(now, steady) {
                self.bursts.note(now, mean, idle_grace::LONGEST);
            }
        } else {
            self.gaps = BurstGaps::default();
            self.idle_grace = bounds.idle_grace;
        }
        // What cannot be read may be busy: its absence from the sums must not look like idleness.
        let is_unknown = unreadable > 0 || incomplete || !self.reading.missing_metrics.is_empty();
        let busy = if overloaded { self.wanted } else { filled.min(self.wanted) };
        let kept = if is_unknown { self.wanted } else { busy };
        self.history.note(now, required.max(kept), history_length(bounds));
        // Replicas that requests keep busy are not surplus, whatever the estimate says.
        self.measured.note(now, required.max(busy.min(ready)), RESTS_FOR);
        self.inherited.take_if(|(_, since)| !bounds.auto_idle_grace || now >= *since + idle_grace::LONGEST);
    }

    /// Returns the most replicas that were required during the last `length`, or that `idle_grace: auto` keeps for longer.
    pub fn largest_required(&self, now: Timestamp, length: Millis) -> u32 {
        let (for_all, for_steady) = self.kept_for(length);
        let steady = for_steady.map_or(0, |length| self.bursts.largest(now, length));
        self.history.largest(now, for_all).max(steady).max(self.inherited.map_or(0, |(count, _)| count))
    }

    /// Returns for how long the values of `history` and of `bursts` count, given an idle grace.
    pub fn kept_for(&self, grace: Millis) -> (Millis, Option<Millis>) {
        if !self.has_auto_grace {
            return (grace, None);
        }
        let for_bursts = idle_grace::for_bursts(&self.reading, &self.gaps).unwrap_or_default();
        (grace.min(idle_grace::for_backlog(self.reading.start_time)), Some(grace.max(for_bursts)))
    }

    /// A third of the idle grace shows that replicas are not needed, and leaves two thirds to let them become idle.
    fn update_surplus(&mut self, now: Timestamp, bounds: &Autoscaling, limits: &Limits) {
        let third = Millis(self.idle_grace.0 / 3).max(limits.min_observation);
        let recent = self.largest_required(now, third.min(history_length(bounds)));
        self.surplus = if self.history.is_full(now, third) { self.wanted.saturating_sub(recent) } else { 0 };
    }

    /// Accepts replicas that run although this leader has not seen the demand for them.
    pub fn accept_running(
        &mut self,
        now: Timestamp,
        bounds: &Autoscaling,
        running: u32,
        origin: UnorderedStart,
    ) -> bool {
        let (before, required) = (self.wanted, running.min(bounds.max));
        if origin == UnorderedStart::EarlierLeader {
            self.inherited = Some((required.max(before), now));
        }
        if required <= before {
            return false;
        }
        self.history.note(now, required, history_length(bounds));
        (self.wanted, self.decided_at) = (required, now);
        let (code, what) = match origin {
            UnorderedStart::Allowance => {
                self.up.note(now, required - before);
                ("allowance_used", "a node started a replica by itself, because requests were queued")
            }
            UnorderedStart::Wake => ("woken", "a request woke a standby replica"),
            UnorderedStart::EarlierLeader => ("inherited", "an earlier leader started replicas after its last record"),
        };
        self.reason = Reason::new(code, format!("{what}: {before} -> {required}"));
        true
    }

    /// Lowers the count before the idle grace has ended. Returns whether it changed.
    pub fn yield_room(&mut self, now: Timestamp, count: u32, why: &str) -> bool {
        self.lower_early(now, count, "room", why)
    }

    fn lower_early(&mut self, now: Timestamp, count: u32, code: &str, why: &str) -> bool {
        let before = self.wanted;
        if count >= before {
            return false;
        }
        self.history.limit_to(count);
        self.measured.limit_to(count);
        self.bursts.limit_to(count);
        self.inherited = self.inherited.map(|(inherited, since)| (inherited.min(count), since));
        (self.wanted, self.decided_at) = (count, now);
        self.reason = Reason::new(code, format!("{why}: {before} -> {count}"));
        true
    }

    fn scale_up(&mut self, now: Timestamp, bounds: &Autoscaling, required: u32) {
        let before = self.wanted;
        // The limit never keeps an app at zero.
        let most = before.saturating_add(self.up.allowed(now, bounds.up)).max(1);
        self.wanted = required.min(most);
        if self.wanted == before {
            return;
        }
        self.up.note(now, self.wanted - before);
        let (figures, wanted) = (self.figures(bounds), self.wanted);
        let text = match wanted == required {
            true => format!("{figures}: {before} -> {required}"),
            false => format!("{figures}: {before} -> {wanted}, limited by policy.up on the way to {required}"),
        };
        self.reason = Reason::new("demand_rose", text);
    }

    fn scale_down(&mut self, now: Timestamp, bounds: &Autoscaling) {
        let (before, grace) = (self.wanted, self.idle_grace);
        let largest = self.largest_required(now, grace).max(bounds.min);
        if largest >= before {
            return;
        }
        let least = before.saturating_sub(self.down.allowed(now, bounds.down));
        self.wanted = largest.max(least);
        if self.wanted == before {
            return;
        }
        self.down.note(now, before - self.wanted);
        let limited = if self.wanted > largest { ", limited by policy.down" } else { "" };
        let (figures, wanted) = (self.figures(bounds), self.wanted);
        let text = format!("{figures}: at most {largest} required for {grace}, {before} -> {wanted}{limited}");
        self.reason = Reason::new("demand_fell", text);
    }

    fn figures(&self, bounds: &Autoscaling) -> String {
        let texts: Vec<&str> = self.reading.policies.iter().map(|policy| policy.text.as_str()).collect();
        let overdue = match self.reading.overdue_starts {
            0 => String::new(),
            starts => format!(", {} from the standby not getting ready", count(starts, "replica", "replicas")),
        };
        let demand = if texts.is_empty() { "no target".to_owned() } else { texts.join("; ") };
        let callers = if self.reading.is_required_by_callers { ", 1 for an app that calls it" } else { "" };
        format!("{demand}{callers}{overdue}, spare {}, between {} and {}", bounds.spare, bounds.min, bounds.max)
    }
}
