//! Allowances: replicas that agents may start without an order. `plan::allowances` decides who gets one.

pub use bellows_types::Allowance;
use serde::Serialize;

use crate::ids::NodeId;

/// Reason code of replicas that an agent started under an allowance.
pub const ALLOWANCE: &str = "allowance";

/// An allowance that a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct GrantedAllowance {
    pub allowance: Allowance,
    pub node: NodeId,
    /// Withdrawn. It ends when the agent confirms this version of its allowances.
    pub withdrawn_in: Option<u64>,
}
