//! Tests of the image store that need root or other programs.

#[macro_use]
extern crate bellows_testkit;

#[path = "../image_support/mod.rs"]
mod image_support;

mod maintenance;
mod sharing;
mod store;
mod tools;

bellows_testkit::main!();
