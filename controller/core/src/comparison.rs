//! Compares a new revision with the previous one by the results of their requests, and divides the requests of a canary.
//!
//! The planner acts on these answers, and the views show them.

use bellows_types::app::CanaryStep;
use bellows_types::{Millis, Permille};

use crate::context::ClusterView;
use crate::model::App;
use crate::model::rollout::RolloutPhase;
use crate::state::app::AppStatus;
use crate::state::outcomes::RECENT_PERIOD;

/// A new revision without canary steps gets requests for at least this long before it replaces the previous one.
pub const COMPARE_FOR: Millis = Millis(4_000);
/// A revision hangs if it has this many requests, and answers none while the previous revision would answer this many in turn.
const HANGING_REQUESTS: u32 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ComparisonResult {
    NotWorse,
    /// Its latest results are suspicious, or it has answered nothing yet.
    Undecided,
    /// With a sentence that has both error rates.
    Worse(String),
}

impl ClusterView<'_> {
    /// Returns why the newest revision's rollout was stopped.
    pub fn stop_reason<'s>(&'s self, declared: &'s App) -> Option<&'s str> {
        match &declared.rollout {
            RolloutPhase::Stopped(why) => Some(why),
            _ => self.state.apps.get(&declared.id)?.release.stopped.as_deref(),
        }
    }

    pub fn compare_revisions(&self, declared: &App) -> ComparisonResult {
        let Some((good, status)) = declared.fallback().zip(self.state.apps.get(&declared.id)) else {
            return ComparisonResult::NotWorse;
        };
        if declared.current.spec.release.ignores_errors {
            return ComparisonResult::NotWorse;
        }
        let (check, number) = (&status.release, declared.current.number);
        let previous = || match status.outcomes.of_good_revision.counts().failed_percent() {
            Some(percent) => format!("revision {} failed {percent} %", good.number),
            None => format!("revision {} has had no requests", good.number),
        };

        // Without further failures, old ones must not hold a rollout for ever.
        let has_failed_lately = check.failed_at.is_some_and(|at| self.now < at + RECENT_PERIOD);
        if has_failed_lately && check.evidence.is_conclusive() {
            let latest = check.latest.counts();
            return ComparisonResult::Worse(format!(
                "revision {number} failed {} % of its latest {} requests, and {}",
                latest.failed_percent().unwrap_or(0),
                latest.requests,
                previous()
            ));
        }
        let waiting = self.unanswered_requests(declared, status);
        let has_waited = check.compared_since.is_some_and(|since| self.now >= since + RECENT_PERIOD);
        if has_waited && waiting >= HANGING_REQUESTS.min(declared.current.spec.traffic.limit.unwrap_or(u32::MAX)) {
            let text = format!("revision {number} answered no request within {RECENT_PERIOD}, and {}", previous());
            return ComparisonResult::Worse(text);
        }
        if (has_failed_lately && check.evidence.is_suspicious()) || (waiting > 0 && !has_waited) {
            return ComparisonResult::Undecided;
        }
        ComparisonResult::NotWorse
    }

    /// Returns the requests in the newest revision, if it has answered none although the app's answers are quick.
    fn unanswered_requests(&self, declared: &App, status: &AppStatus) -> u32 {
        let usual = status.outcomes.of_good_revision.counts().mean_time();
        let is_quick = usual.is_some_and(|usual| usual.0.saturating_mul(HANGING_REQUESTS.into()) < RECENT_PERIOD.0);
        if status.release.has_answered || status.release.compared_since.is_none() || !is_quick {
            return 0;
        }
        let newest = self.replicas_of(declared.id).filter(|(_, replica)| declared.current.runs_like(replica.revision));
        newest.fold(0, |sum, (_, replica)| sum.saturating_add(replica.observed.requests))
    }

    /// Returns whether the newest revision has had requests for less than [`COMPARE_FOR`].
    pub fn is_comparison_young(&self, declared: &App) -> bool {
        let since = self.state.apps.get(&declared.id).and_then(|status| status.release.compared_since);
        since.is_some_and(|since| self.now < since + COMPARE_FOR) && !declared.current.spec.release.ignores_errors
    }

    fn canary_step(&self, declared: &App) -> Option<CanaryStep> {
        declared.canary_step().filter(|_| self.stop_reason(declared).is_none())
    }

    /// Returns how many replicas the revision on trial should have.
    pub fn wanted_trials(&self, declared: &App) -> u32 {
        if !self.needs_trial(declared) || self.is_paused(declared) {
            return 0;
        }
        self.canary_step(declared).map_or(1, |step| part_of(self.wanted(declared.id), step.share))
    }

    /// Returns how many replicas the serving revision should have. It shrinks only as far as canaries are ready, and keeps one replica.
    pub fn wanted_serving(&self, declared: &App) -> u32 {
        let wanted = self.wanted(declared.id);
        let Some(step) = self.canary_step(declared) else { return wanted };
        let counts = self.state.apps.get(&declared.id).map(|status| status.counts).unwrap_or_default();
        let for_share = part_of(wanted, Permille(1_000) - step.share);
        let for_missing_canaries = wanted.saturating_sub(counts.trial);
        let until_canaries_are_ready = wanted.saturating_sub(counts.canary_ready).min(counts.current);
        for_share.max(for_missing_canaries).max(until_canaries_are_ready).max(wanted.min(1))
    }

    /// Returns the share that ingresses send to the canaries. It is the step's share, as far as ready canaries can take it.
    pub fn routed_canary_share(&self, declared: &App) -> Option<Permille> {
        let share = self.canary_step(declared)?.share;
        let status = self.state.apps.get(&declared.id)?;
        if status.release.starts_from_zero || self.may_miss_replicas() {
            return Some(share);
        }
        let counts = status.counts;
        if counts.canary_ready == 0 {
            return Some(Permille(0));
        }
        // While both revisions lack replicas, the previous one cannot take more than its share either.
        let wanted = self.wanted(declared.id).max(1);
        let replicas = counts.canary_ready.max(wanted.saturating_sub(counts.current_ready + counts.outdated_ready));
        // One starting canary counts too. Otherwise the share would dip each time that the app grows, because the counts are rounded.
        let replicas = replicas + u32::from(counts.canary > counts.canary_ready);
        let capacity = (1_000 * u64::from(replicas)).div_ceil(wanted.into());
        Some(Permille(u32::try_from(capacity).map_or(share.0, |capacity| capacity.min(share.0))))
    }
}

/// Rounds up.
fn part_of(replicas: u32, share: Permille) -> u32 {
    u32::try_from((u64::from(replicas) * u64::from(share.0)).div_ceil(1_000)).unwrap_or(replicas)
}
