//! Scales up at once, and down only after the idle grace. Missing data never scales down.

use crate::limits::Limits;
use crate::state::scaling::{DemandReading, ScalingState};
use bellows_types::app::Autoscaling;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

impl ScalingState {
    /// Takes a reading and updates the wanted count. Returns whether it changed.
    pub fn decide(&mut self, now: Timestamp, bounds: &Autoscaling, reading: DemandReading, limits: &Limits) -> bool {
        let before = self.wanted;
        let required = reading.required(bounds.spare).clamp(bounds.min, bounds.max);
        self.reading = reading;
        if !self.reading.incomplete {
            // What cannot be read may be busy: its absence from the sums must not look like idleness.
            let noted = if self.reading.unreadable > 0 { required.max(before) } else { required };
            self.history.note(now, noted, bounds.idle_grace, limits.history_buckets);
        }
        if required > before {
            self.scale_up(now, bounds, required);
        } else if !self.reading.incomplete && self.history.is_full(now, bounds.idle_grace.max(limits.min_observation)) {
            self.scale_down(now, bounds);
        }
        if self.wanted != before {
            self.decided_at = now;
        }
        self.update_surplus(now, bounds, limits);
        self.wanted != before
    }

    /// A third of the idle grace shows that replicas are not needed, and leaves two thirds to let them become idle.
    fn update_surplus(&mut self, now: Timestamp, bounds: &Autoscaling, limits: &Limits) {
        let third = Millis(bounds.idle_grace.0 / 3).max(limits.min_observation);
        let recent = self.history.recent(now, third, bounds.idle_grace, limits.history_buckets);
        self.surplus = recent.map_or(0, |recent| self.wanted.saturating_sub(recent));
    }

    /// Accepts a replica that an agent started under an allowance before the counts of its requests arrived.
    pub fn accept_started(&mut self, now: Timestamp, bounds: &Autoscaling, running: u32, limits: &Limits) -> bool {
        let (before, required) = (self.wanted, running.min(bounds.max));
        if required <= before {
            return false;
        }
        self.history.note(now, required, bounds.idle_grace, limits.history_buckets);
        self.up.note(now, required - before);
        (self.wanted, self.decided_at) = (required, now);
        let text =
            format!("an agent started a replica for waiting requests under its allowance: {before} -> {required}");
        self.reason = Reason::new("allowance_used", text);
        true
    }

    fn scale_up(&mut self, now: Timestamp, bounds: &Autoscaling, required: u32) {
        let before = self.wanted;
        let most = before.saturating_add(self.up.allowed(now, bounds.up));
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
        let (before, largest, grace) = (self.wanted, self.history.largest(), bounds.idle_grace);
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
        format!("{}, spare {}, between {} and {}", texts.join("; "), bounds.spare, bounds.min, bounds.max)
    }
}
