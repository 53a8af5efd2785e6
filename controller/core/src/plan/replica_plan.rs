//! Computes how many replicas to start, unpark and retire. Pure arithmetic on counts.

use crate::state::placement::StartReason;
use crate::state::replica::ReplicaCounts;
use bellows_types::app::DisruptionBudget;
use bellows_types::units::Permille;

#[derive(Clone, Copy, Debug, Default)]
pub struct PlanInput {
    /// Replicas that the app should have.
    pub wanted: u32,
    pub observed: ReplicaCounts,
    /// Replicas that may run on nodes that have not reported to this leader yet.
    pub assumed: u32,
    /// Parked as surplus; available again without a start.
    pub unparkable: u32,
    /// Crashed or rejected; their replacements wait for the back-off.
    pub backing_off: u32,
    /// Replicas allowed above `wanted` during a rollout, unless the app has a budget.
    pub surge: Permille,
    pub budget: Option<DisruptionBudget>,
    /// Replicas that are ending do not count for the budget. See `workers::is_drain_urgent`.
    pub is_drain_urgent: bool,
    /// Outdated replicas whose servers shut down. Their replacements start in addition to the surge or the budget.
    pub shutting_down: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaPlan {
    pub unpark: u32,
    /// Replacements for lost replicas. Subject to the replacement rate limit.
    pub replace: u32,
    /// Starts for growth or for a rollout.
    pub start: u32,
    pub start_reason: StartReason,
    /// Surplus replicas of the current revision.
    pub retire_current: u32,
    /// Replicas of older revisions that are no longer needed.
    pub retire_outdated: u32,
}

impl ReplicaPlan {
    /// Starts nothing until all other replicas have ended.
    pub fn stopping_first(input: &PlanInput) -> Self {
        let (plan, observed) = (Self::compute(input), input.observed);
        match observed.trial + observed.leaving() {
            0 => plan,
            _ => Self { replace: 0, start: 0, retire_outdated: observed.outdated, ..plan },
        }
    }

    /// Starts new replicas before it retires outdated ones, so that `wanted` replicas keep serving.
    pub fn compute(input: &PlanInput) -> Self {
        let PlanInput { wanted, observed, assumed, unparkable, backing_off, .. } = *input;
        let current = observed.current + observed.held;
        let missing = wanted.saturating_sub(current);

        let rollout = observed.outdated > 0;
        let limit = if rollout { wanted + surge(input) + input.shutting_down } else { wanted };
        let room = limit.saturating_sub(current + observed.outdated);

        let unpark = missing.min(unparkable).min(room);
        // A replica on a silent node may still serve: do not start its replacement yet. That includes the successor of one that ends.
        let unseen = assumed.min(wanted).saturating_sub(current + observed.outdated);
        let starts = (missing - unpark).min(room - unpark).saturating_sub(unseen).saturating_sub(backing_off);
        let replace = starts.min(observed.lost);

        Self {
            unpark,
            replace,
            start: starts - replace,
            start_reason: if rollout { StartReason::Rollout } else { StartReason::Growth },
            retire_current: observed.current.saturating_sub(wanted),
            retire_outdated: (observed.current_ready + observed.outdated).saturating_sub(wanted).min(observed.outdated),
        }
    }
}

/// Returns how many replicas may run above the wanted count. A declared budget also counts the old ones that have not ended yet.
fn surge(input: &PlanInput) -> u32 {
    match input.budget {
        Some(budget) if input.is_drain_urgent => budget.of(input.wanted),
        Some(budget) => budget.of(input.wanted).saturating_sub(input.observed.retiring + input.observed.stopping),
        None => DisruptionBudget::Share(input.surge).of(input.wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_follow_from_counts() {
        let counts = |current, current_ready, outdated| ReplicaCounts {
            current,
            current_ready,
            outdated,
            outdated_ready: outdated,
            ..ReplicaCounts::default()
        };
        let lost = |lost| ReplicaCounts { lost, ..counts(2, 2, 0) };
        let plan = |start, start_reason| ReplicaPlan { start, start_reason, ..ReplicaPlan::default() };
        let (growth, rollout) = (StartReason::Growth, StartReason::Rollout);
        // What happens, wanted, observed, the plan.
        let cases = [
            ("nothing to do", 3, counts(3, 3, 0), plan(0, growth)),
            ("growth", 3, counts(1, 1, 0), plan(2, growth)),
            ("shrinking", 1, counts(3, 3, 0), ReplicaPlan { retire_current: 2, ..plan(0, growth) }),
            ("a lost node", 3, lost(1), ReplicaPlan { replace: 1, ..plan(0, growth) }),
            ("a rollout begins", 4, counts(0, 0, 4), plan(1, rollout)),
            ("a new replica is not ready", 4, counts(1, 0, 4), plan(0, rollout)),
            ("a new replica is ready", 4, counts(1, 1, 4), ReplicaPlan { retire_outdated: 1, ..plan(0, rollout) }),
        ];
        for (what, wanted, observed, expected) in cases {
            let input = PlanInput { wanted, observed, surge: Permille(250), ..PlanInput::default() };
            assert_eq!(ReplicaPlan::compute(&input), expected, "{what}");
        }
    }
}
