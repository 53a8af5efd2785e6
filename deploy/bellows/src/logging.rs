//! Logs of controllers and agents, written to stderr. `$BELLOWS_LOG` takes the filter syntax of the `tracing` crate.

use std::io::IsTerminal;
use std::sync::OnceLock;

use tracing_subscriber::EnvFilter;

const SERVER_FILTER: &str = "warn,bellows=info,bellows_controller=info,bellows_agent=info,bellows_ingress=info,bellows_member=info,bellows_runtime=info";

static FILTER: OnceLock<String> = OnceLock::new();

/// Returns the filter of this process, for those that it starts.
pub fn filter() -> String {
    FILTER.get().map_or(SERVER_FILTER, String::as_str).to_owned()
}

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
    FILTER.get_or_init(|| filter.to_string());
    // Reporting that a line cannot be written would panic, because the report cannot be written either.
    let subscriber = tracing_subscriber::fmt().log_internal_errors(false);
    let subscriber = subscriber.with_env_filter(filter).with_writer(std::io::stderr);
    // Fails only when this process already has a logger.
    let _ = subscriber.with_ansi(std::io::stderr().is_terminal()).try_init();
}
