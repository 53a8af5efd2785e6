//! Allowances: replicas that agents may start without an order. `plan::allowances` decides who gets one.

pub use bellows_types::Allowance;
use serde::Serialize;

use crate::ids::NodeId;
use bellows_types::units::Resources;

/// Reason code of replicas that an agent started under an allowance.
pub const ALLOWANCE: &str = "allowance";

/// An allowance with the room that is reserved for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Reservation {
    pub allowance: Allowance,
    pub node: NodeId,
    pub resources: Resources,
    /// Withdrawn. The room is released when the agent confirms this version of its allowances.
    pub withdrawn_in: Option<u64>,
}
