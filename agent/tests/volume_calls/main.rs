//! The agent's volumes, with real files, loop devices and containers.

#[macro_use]
extern crate bellows_testkit;

mod files;
mod full_disk;
mod leader;
#[path = "../support/mod.rs"]
mod support;
mod transfers;

bellows_testkit::main!();
