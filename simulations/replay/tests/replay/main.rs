//! Recorded load: reading it, and the decisions of Bellows and of the models.

mod demand;
mod models;
mod scaling;
mod traces;
