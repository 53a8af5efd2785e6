//! Replays recorded load in the simulator, beside models of other autoscalers.
//!
//! Reading order: [`trace`] (files to arrival times), [`models`] (the rules of HPA and Knative), [`comparison`] (runs Bellows and the
//! models), [`measures`] (lateness and cost), [`summary`] and [`page`] (output), [`benchmark`] (the comparison on fixed loads).

pub mod benchmark;
pub mod comparison;
mod draws;
pub mod measures;
pub mod models;
pub mod page;
pub mod summary;
pub mod trace;
