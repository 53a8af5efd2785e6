//! Archives and layers as tools write them, damaged ones, and hostile ones.

#[path = "../image_support/mod.rs"]
mod image_support;

mod docker;
mod fuzz;
mod tricks;
mod whiteouts;
