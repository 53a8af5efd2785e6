//! Tests in a virtual machine.

#[macro_use]
extern crate bellows_testkit;

mod arm;
mod boot;
mod built;
mod executable;
mod kernels;
mod package;
mod suites;

bellows_testkit::main!();
