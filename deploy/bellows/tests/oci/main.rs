//! Tests of the OCI runtime with the real executable, bundles, and podman. They need root.

#[macro_use]
extern crate bellows_testkit;

mod cases;
mod fixture;
mod hooks;
mod lifecycle;
mod links;
mod podman;
mod validation;

bellows_testkit::main!();
