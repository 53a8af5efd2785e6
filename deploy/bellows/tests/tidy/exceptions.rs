//! Public types with one name and several definitions.

/// The same concept, once in the controller and once in the agent.
pub const PAIRS: &[&str] = &[
    "Caller",
    "Clock",
    "Config",
    "Driver",
    "Effect",
    "Input",
    "JoinToken",
    "RouteTable",
    "StartError",
    "StateDir",
    "VictimAudit",
];
