//! Tests with real containers. They are one program, which links once and runs them side by side.
//!
//! A test that mounts on the host must run alone, because the others count those mounts.

#[macro_use]
extern crate bellows_testkit;

#[path = "../../image/tests/image_support/mod.rs"]
mod image_support;
#[path = "../support/remote_runtime.rs"]
mod remote_runtime;
#[path = "../support/mod.rs"]
mod support;

mod adoption;
mod check;
mod containers;
mod endurance;
mod escape;
mod execute;
mod faults;
mod firewall;
mod hierarchy;
mod limits;
mod oom_scores;
mod released_records;
mod reproducible;
mod roots;
mod settings;
mod shortages;
mod signals;
mod stacks;
mod standby;
mod volume_files;
mod volume_hosts;

bellows_testkit::main!();
