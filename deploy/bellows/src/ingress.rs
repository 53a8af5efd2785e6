//! The hidden commands with which an agent starts its ingress.

use std::process::ExitCode;

use bellows_agent::IngressCommand;
use bellows_ingress::process::IngressProcessError;
use bellows_types::error_chain;

use crate::logging;

/// Starts the ingress from the running executable, even after an upgrade has replaced the file.
pub fn command() -> IngressCommand {
    IngressCommand { program: "/proc/self/exe".into(), log_filter: logging::filter() }
}

/// Calls `run` with the user id that follows the command.
pub fn main(run: fn(u32) -> Result<(), IngressProcessError>) -> ExitCode {
    logging::start();
    let user = std::env::args_os().nth(2).and_then(|id| id.to_str()?.parse().ok());
    match user.filter(|id| (1..u32::MAX).contains(id)).map(run) {
        Some(Ok(())) => return ExitCode::SUCCESS,
        Some(Err(error)) => tracing::error!(error = error_chain(&error), "a process of the ingress has failed"),
        None => tracing::error!("the ingress needs a user id other than root: only `bellows agent` can start it"),
    }
    ExitCode::FAILURE
}
