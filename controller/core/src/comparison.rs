//! Compares a new revision with the previous one by the results of their requests, and divides the requests of a
//! canary.
//!
//! The planner acts on these answers, and the views show them.

use bellows_types::app::CanaryStep;
use bellows_types::outcomes::OutcomeCounts;
use bellows_types::reason::count;
use bellows_types::{Millis, Permille, Timestamp};

use crate::context::ClusterView;
use crate::model::App;
use crate::model::rollout::RolloutPhase;
use crate::state::app::AppStatus;
use crate::state::outcomes::RECENT_PERIOD;
use crate::state::release_check::ReleaseCheck;

/// A new revision without canary steps gets requests for at least this long before it replaces the previous one.
pub const COMPARE_FOR: Millis = Millis(4_000);
/// A revision does not work if it has had this many requests, and has answered none.
const UNANSWERED_REQUESTS: u64 = 3;
/// Values of [`lasting_excess`]: 4.5 and 3 standard deviations.
const CONCLUSIVE_EXCESS: u128 = 20;
const SUSPICIOUS_EXCESS: u128 = 9;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ComparisonResult {
    NotWorse,
    /// Its latest results are suspicious, or it needs a success.
    Undecided,
    /// With a sentence that has both error rates.
    Worse(String),
}

/// The requests that an app's replicas work on, by revision.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestsByRevision {
    pub newest: u64,
    pub earlier: u64,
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
        let status = self.state.apps.get(&declared.id).filter(|_| !declared.current.spec.release.ignores_errors);
        let Some((status, previous)) = status.and_then(|status| Some((status, status.release.previous?))) else {
            return ComparisonResult::NotWorse;
        };
        let check = &status.release;
        let baseline = status.outcomes.of_good_revision.counts();
        let worse = |new: OutcomeCounts, old: OutcomeCounts| {
            let new = match new.failed_percent() {
                Some(percent) => {
                    format!("failed {percent} % of its latest {}", count(new.requests, "request", "requests"))
                }
                None => format!("answered no request within {}", answer_timeout(status)),
            };
            let old =
                old.failed_percent().map_or("has had no requests".to_owned(), |percent| format!("failed {percent} %"));
            ComparisonResult::Worse(format!(
                "revision {} {new}, and revision {previous} {old}",
                declared.current.number
            ))
        };

        // Without further failures, old ones must not hold a rollout for ever.
        let has_failed_lately = check.failed_at.is_some_and(|at| self.now < at + RECENT_PERIOD);
        let excess = lasting_excess(check);
        if has_failed_lately && check.evidence.is_conclusive() {
            return worse(check.latest.counts(), baseline);
        }
        if has_failed_lately && excess >= CONCLUSIVE_EXCESS {
            return worse(check.totals, check.of_previous);
        }

        let needs_success = self.needs_success(declared);
        if needs_success && self.fails_alone(declared, status) {
            return worse(check.totals, baseline);
        }
        let is_suspicious = has_failed_lately && (check.evidence.is_suspicious() || excess >= SUSPICIOUS_EXCESS);
        if needs_success || is_suspicious { ComparisonResult::Undecided } else { ComparisonResult::NotWorse }
    }

    /// Returns whether the newest revision has had no success, although it has got requests or the app still gets some.
    /// It never passes meanwhile, whatever the results of the previous revision are.
    pub fn needs_success(&self, declared: &App) -> bool {
        let Some(status) = self.state.apps.get(&declared.id) else { return false };
        let check = &status.release;
        if !check.lacks_success() {
            return false;
        }
        // Requests that ended before the comparison must not delay the release for long.
        let silence = if check.of_previous.requests > 0 { RECENT_PERIOD } else { COMPARE_FOR };
        // Without any result so far, no success is to be expected.
        let Some(expected_until) = status.outcomes.expected_until(silence) else { return false };
        check.totals.failed > 0 || check.busy_since.is_some() || self.now < expected_until
    }

    /// Returns whether a revision without a success has had enough requests and time, while the previous one worked.
    fn fails_alone(&self, declared: &App, status: &AppStatus) -> bool {
        let check = &status.release;
        let is_over = |since: Option<Timestamp>| since.is_some_and(|since| self.now >= since + answer_timeout(status));
        if !is_over(check.compared_since) {
            return false;
        }

        let open = self.open_requests(declared);
        let overdue = if is_over(check.busy_since) { open.newest } else { 0 };
        let is_full = declared.current.spec.traffic.limit.is_some_and(|limit| overdue >= limit.into());
        let has_had_enough = is_full || check.totals.failed.saturating_add(overdue) >= UNANSWERED_REQUESTS;

        // In an outage of a shared database, the requests of the previous revision fail or hang too.
        has_had_enough && check.of_previous.failed.saturating_add(open.earlier) <= check.of_previous.successes()
    }

    pub fn open_requests(&self, declared: &App) -> RequestsByRevision {
        let mut open = RequestsByRevision::default();
        for (_, replica) in self.replicas_of(declared.id) {
            let sum = if declared.current.runs_like(replica.revision) { &mut open.newest } else { &mut open.earlier };
            *sum += u64::from(replica.observed.requests);
        }
        open
    }

    /// Returns whether the newest revision has had requests for less than [`COMPARE_FOR`].
    fn is_comparison_young(&self, declared: &App) -> bool {
        let since = self.state.apps.get(&declared.id).and_then(|status| status.release.compared_since);
        since.is_some_and(|since| self.now < since + COMPARE_FOR) && !declared.current.spec.release.ignores_errors
    }

    /// Returns whether the newest revision has been compared for long enough, and has not done worse.
    pub fn has_passed_comparison(&self, declared: &App) -> bool {
        !self.is_comparison_young(declared) && self.compare_revisions(declared) == ComparisonResult::NotWorse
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

    /// Returns how many replicas the serving revision should have. It shrinks only as far as canaries are ready, and
    /// keeps one replica.
    pub fn wanted_serving(&self, declared: &App) -> u32 {
        let wanted = self.wanted(declared.id);
        let Some(step) = self.canary_step(declared) else { return wanted };
        let counts = self.state.apps.get(&declared.id).map(|status| status.counts).unwrap_or_default();
        let for_share = part_of(wanted, Permille(1_000) - step.share);
        let for_missing_canaries = wanted.saturating_sub(counts.trial);
        let until_canaries_are_ready = wanted.saturating_sub(counts.canary_ready).min(counts.current);
        for_share.max(for_missing_canaries).max(until_canaries_are_ready).max(wanted.min(1))
    }

    /// Returns the share that ingresses send to the canaries. It is the step's share, as far as ready canaries can take
    /// it.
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
        // One starting canary counts too. Otherwise the share would dip each time that the app grows, because the
        // counts are rounded.
        let replicas = replicas + u32::from(counts.canary > counts.canary_ready);
        let capacity = (1_000 * u64::from(replicas)).div_ceil(wanted.into());
        Some(Permille(u32::try_from(capacity).map_or(share.0, |capacity| capacity.min(share.0))))
    }
}

/// Returns how long a new revision may take for its first success: three times the usual duration, and at least
/// `RECENT_PERIOD`. A program that listens before it has loaded gets twice as long as its first answers have taken.
fn answer_timeout(status: &AppStatus) -> Millis {
    let usual = status.outcomes.of_good_revision.counts().mean_time().unwrap_or_default();
    let first = status.requests.first_answer_time.slowest();
    RECENT_PERIOD.max(Millis(usual.0.saturating_mul(3))).max(first + first)
}

/// Returns the chi-squared statistic of all failures of both revisions. Over many requests it finds rates that
/// `ErrorEvidence` ignores.
///
/// It is 0 unless the new revision has ten failures, and its rate is one percentage point above twice that of the
/// previous revision.
fn lasting_excess(check: &ReleaseCheck) -> u128 {
    // This keeps the products below in range.
    let scale = 1 + check.totals.requests.max(check.of_previous.requests) / 1_000_000;
    let scaled = |failed: u64, all: u64| (u128::from(failed.min(all) / scale), u128::from(all / scale));
    let (new_failed, new) = scaled(check.compared_failures, check.totals.requests);
    let (old_failed, old) = scaled(check.of_previous.failed, check.of_previous.requests);
    if new_failed < 10 || 100 * new_failed * old <= (200 * old_failed + old) * new {
        return 0;
    }
    let (failed, all) = (new_failed + old_failed, new + old);
    let difference = new_failed * old - old_failed * new;
    (all * difference * difference).checked_div(new * old * failed * (all - failed)).unwrap_or(0)
}

/// Rounds up.
fn part_of(replicas: u32, share: Permille) -> u32 {
    u32::try_from((u64::from(replicas) * u64::from(share.0)).div_ceil(1_000)).unwrap_or(replicas)
}
