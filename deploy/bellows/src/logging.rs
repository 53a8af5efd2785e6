//! Logs of controllers and agents, written to stderr. `$BELLOWS_LOG` takes the filter syntax of the `tracing` crate.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

const SERVER_FILTER: &str = "warn,bellows=info,bellows_controller=info,bellows_agent=info,bellows_ingress=info,bellows_member=info,bellows_runtime=info";

/// Starts logging for a server process.
pub fn start() {
    start_with(SERVER_FILTER);
}

/// Logs warnings and errors only, for commands whose terminal shows other output.
pub fn start_quiet() {
    start_with("warn,raft_engine=error");
}

fn start_with(default_filter: &str) {
    let filter = EnvFilter::try_from_env("BELLOWS_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // Fails only when this process already has a logger.
    let _ = subscriber.with_ansi(std::io::stderr().is_terminal()).try_init();
}
