//! What the commands of the executable and its benchmarks share.
//!
//! Reading order: [`failure`] (exit codes and error messages), [`globals`] (flags of every command), [`connection`] (client of the
//! controller), [`requests`] and [`log_stream`] (use it), [`output`] (tables and JSON), [`escape`] (control characters in them),
//! [`execution`] and [`signals`] (the process).

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod app_log_stream;
pub mod connection;
pub mod escape;
pub mod execution;
pub mod failure;
pub mod globals;
pub mod log_stream;
pub mod output;
pub mod requests;
pub mod signals;
