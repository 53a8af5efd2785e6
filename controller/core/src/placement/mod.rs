//! Chooses nodes for new replicas: filter, then rank.

pub mod choose;
pub mod classes;
pub mod filters;
pub mod layers;
pub mod measured;
pub mod rank;
pub mod reason;
pub mod rejections;
pub mod spread;
pub mod succession;
