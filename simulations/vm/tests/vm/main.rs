//! Tests in a virtual machine.

#[macro_use]
extern crate bellows_testkit;

mod arm;
mod boot;
mod built;
mod executable;
mod suites;

bellows_testkit::main!();
