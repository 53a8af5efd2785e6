//! Each workload runs up to 40 seeds and all that once failed. `deploy/test --slow` runs more.

#[macro_use]
extern crate bellows_testkit;

mod capacity;
mod chaos;
mod data;
mod elastic;
mod errors;
mod releases;
mod restored;
mod standby;
mod traffic;

bellows_testkit::main!();
