//! The `bellows` executable: command-line client, controller, agent and container runtime in one.
//!
//! Reading order: [`cli`] (all commands), [`verbs`] (one module for each command), [`appfile`] (loads app files). [`bellows_cli`] has
//! what they share: the client of the controller, output and errors.
//!
//! Hidden commands and the OCI runtime are dispatched first: they fork or enter namespaces, which needs a process without threads.
//!
//! Without the default feature `server`, it is the client for Linux and macOS, and lacks the commands in `cli::server`.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]
// Shared modules have parts that only server commands use. The full build finds code that no command uses.
#![cfg_attr(not(feature = "server"), allow(dead_code))]

mod appfile;
mod backup_file;
mod builds;
mod cli;
mod client_only;
mod cluster_images;
#[cfg(feature = "server")]
mod demo;
#[cfg(feature = "server")]
mod dev;
#[cfg(feature = "server")]
mod ingress;
mod listing;
#[cfg(feature = "server")]
mod logging;
mod node_fit;
mod password;
#[cfg(feature = "server")]
mod service_manager;
mod tenant_scope;
mod verbs;
mod waiting;

use std::process::ExitCode;

use bellows_appfile::units;
use bellows_cli::{connection, execution, failure, globals, output, signals};

/// Under this name the executable is only the OCI runtime.
const OCI_RUNTIME_NAME: &str = "bellows-oci";

fn main() -> ExitCode {
    execution::exit_on_panic();
    #[cfg(feature = "server")]
    if let Some(code) = cli::server::run_before_parsing() {
        return code;
    }
    cli::run()
}
