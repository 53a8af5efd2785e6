//! Tests of an agent with the real runtime.

#[macro_use]
extern crate bellows_testkit;

#[path = "../support/mod.rs"]
mod support;

mod real_containers;
mod volume_calls;

bellows_testkit::main!();
