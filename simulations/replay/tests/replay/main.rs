//! Recorded load: reading it, and the decisions of Bellows and of the models.

mod access_logs;
mod demand;
mod durations;
mod models;
mod scaling;
mod traces;
