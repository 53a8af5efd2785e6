//! Why a replica was started on a node: the figures of the decision.

use serde::Serialize;

use crate::ids::NodeId;
use bellows_types::units::{Millis, Permille};

/// How well a node suits a new replica; smaller is better. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct NodeRank {
    /// By how much the spread would be exceeded (only for `when_full: relax`).
    pub skew: u32,
    /// Crashes of this app on the node, and recent losses of the node.
    pub distrust: u32,
    pub overloaded: bool,
    /// Its pool expects to drain it. A new replica would have to move again, or would keep the server.
    pub unneeded: bool,
    /// Load, with a penalty for replicas of the same app, in steps of `Limits::load_step`: nodes within one step are equal.
    pub load_step: u32,
    /// Replicas of the same app there, so that a lost server takes few of them.
    pub same_app: u32,
    /// Pseudo-random choice among equals.
    pub draw: u32,
    pub node: NodeId,
}

impl NodeRank {
    pub fn worst(node: NodeId) -> Self {
        Self {
            skew: u32::MAX,
            distrust: u32::MAX,
            overloaded: true,
            unneeded: true,
            load_step: u32::MAX,
            same_app: u32::MAX,
            draw: u32::MAX,
            node,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum StartReason {
    #[default]
    Growth,
    /// Replaces a replica on a lost node.
    Replacement,
    /// Replaces a replica of an older revision or on a draining node.
    Rollout,
    /// Tries a new revision.
    Trial,
    /// Wakes an app on a node that has an allowance.
    Allowance,
    /// Starts in the background, to be kept in standby.
    Standby,
    /// Replaces a replica that rebalancing moves.
    Rebalance,
    /// The first replica of an app, on a node whose CPU is reserved.
    BorrowedCpu,
    TrialOnBorrowedCpu,
}

impl StartReason {
    pub fn is_trial(self) -> bool {
        matches!(self, Self::Trial | Self::TrialOnBorrowedCpu)
    }
}

/// The chosen node with the figures that decided. `placement::reason` puts it into words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PlacementDecision {
    pub rank: NodeRank,
    pub reason: StartReason,
    /// Preferred to the runner-up because it has the image.
    pub for_image: bool,
    pub load: Permille,
    /// Age of the load's measurement.
    pub load_age: Millis,
    /// The second best node and its load.
    pub runner_up: Option<(NodeId, Permille)>,
    /// Its load does not show this when other programs on its machine are the cause.
    pub is_runner_up_overloaded: bool,
    pub is_runner_up_unneeded: bool,
}
