//! Replays recorded load in the simulator, beside models of other autoscalers.

pub mod benchmark;
mod draws;
pub mod trace;
