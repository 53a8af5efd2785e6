//! Tests of the OCI runtime with the real executable, bundles, and podman if installed. They need root and print why they skip.

mod cases;
mod fixture;
mod hooks;
mod lifecycle;
mod links;
mod podman;
mod validation;
