//! Puts placement decisions into words.

use crate::context::ClusterView;
use crate::state::allowance::ALLOWANCE;
use crate::state::placement::{PlacementDecision, StartReason};
use crate::state::replica::{PlacementRecord, Replica};
use bellows_types::reason::{BORROWED_CPU, Reason, TRIAL, TRIAL_ON_BORROWED_CPU};
use bellows_types::units::{Millis, Permille};

/// Returns why a replica runs on its node.
pub fn placement_reason(view: &ClusterView<'_>, replica: &Replica) -> Reason {
    match &replica.placement {
        PlacementRecord::Decided(decision) => decision_reason(view, decision),
        PlacementRecord::Reported(reason) => reason.as_ref().clone(),
    }
}

/// Built without `format!`: a burst makes 100,000 of these, and formatting took longer than choosing.
fn decision_reason(view: &ClusterView<'_>, decision: &PlacementDecision) -> Reason {
    let (code, cause) = match decision.reason {
        StartReason::Growth => ("least_loaded", "more replicas were wanted"),
        StartReason::Replacement => ("replacement", "replaces a replica on a lost node"),
        StartReason::Rollout => ("take_over", "replaces an outdated replica"),
        StartReason::Rebalance => ("rebalance", "replaces a replica that is moved to even out the cluster"),
        StartReason::Trial => (TRIAL, "tries the new revision"),
        StartReason::Allowance => (ALLOWANCE, "wakes the app on a node that may start a replica without the leader"),
        StartReason::BorrowedCpu => {
            (BORROWED_CPU, "it is a first replica, so it borrows CPU that others have reserved")
        }
        StartReason::TrialOnBorrowedCpu => (TRIAL_ON_BORROWED_CPU, "tries the new revision on borrowed CPU"),
        StartReason::Standby => ("standby", "started in the background for the standby"),
    };
    let PlacementDecision { rank, load, load_age, runner_up, .. } = decision;
    let name = view.node_name(rank.node);
    let mut text = String::with_capacity(128 + name.len());
    text.push_str(cause);
    text.push_str("; ");
    text.push_str(&name);
    text.push_str(" had load ");
    push_percent(&mut text, *load);
    text.push_str(" (measured ");
    push_millis(&mut text, *load_age);
    text.push_str(" ago)");
    if rank.same_app > 0 {
        text.push_str(" and ");
        push_number(&mut text, u64::from(rank.same_app));
        text.push_str(if rank.same_app == 1 { " replica of this app" } else { " replicas of this app" });
    }
    match runner_up {
        Some((node, load)) => {
            text.push_str(", next best ");
            text.push_str(&view.node_name(*node));
            text.push_str(" with load ");
            push_percent(&mut text, *load);
            if decision.is_runner_up_overloaded {
                text.push_str(" (overloaded)");
            } else if decision.is_runner_up_unneeded {
                text.push_str(" (its pool will drain it)");
            }
        }
        None if matches!(decision.reason, StartReason::Allowance | StartReason::Rebalance) => {}
        None => text.push_str(", no other node had capacity"),
    }
    if decision.for_image {
        text.push_str(" but without the image");
    }
    if rank.skew > 0 {
        text.push_str("; this exceeds the spread by ");
        push_number(&mut text, u64::from(rank.skew));
        text.push_str(" (`when_full: relax`)");
    }
    Reason::new(code, text)
}

fn push_number(text: &mut String, number: u64) {
    if number >= 10 {
        push_number(text, number / 10);
    }
    text.push(char::from(b'0' + (number % 10) as u8));
}

fn push_percent(text: &mut String, share: Permille) {
    push_number(text, u64::from(share.0 / 10));
    if let tenth @ 1.. = share.0 % 10 {
        text.push('.');
        push_number(text, u64::from(tenth));
    }
    text.push_str(" %");
}

fn push_millis(text: &mut String, length: Millis) {
    match length.0 {
        // Most measurements are younger than a second.
        millis @ 0..1_000 => {
            push_number(text, millis);
            text.push_str(" ms");
        }
        _ => text.push_str(&length.to_string()),
    }
}
