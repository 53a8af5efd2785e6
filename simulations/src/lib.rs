//! Runs the decision code of controllers and agents in virtual time, on simulated networks, disks and servers that fail as a seed says.
//!
//! [`chaos`] simulates three controllers and fifty nodes for some hundred seconds of faults. It checks invariants after
//! every event, and at the end that the cluster has settled.
//!
//! [`elastic`] simulates a leader, its agents and a cloud without a network, for days or for a thousand nodes.
//!
//! A run depends on its options and its seed alone: no clock, no files, no sockets, no threads within a run.

pub mod chaos;
pub mod elastic;
mod random;
mod routes;
