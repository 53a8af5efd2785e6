//! Compares Bellows with the models on a fixed list of loads.

pub mod loads;
