//! Runs the `bellows` executable against a mock controller or a real one, and checks exit codes, messages and JSON.

#[macro_use]
extern crate bellows_testkit;

mod authority;
mod commands;
mod compose;
mod connection;
mod escapes;
mod executable;
mod failed_starts;
mod full_disk;
mod help;
#[path = "../../../../runtime/image/tests/image_support/mod.rs"]
mod image_support;
mod install;
mod invalid_app_files;
mod invalid_images;
mod mock_controller;
mod monitoring;
mod newcomers;
mod replay;
mod servers;
mod usage_errors;

bellows_testkit::main!(tests_per_cpu = 2);
