//! Logs of controllers and agents, written to stderr. `$BELLOWS_LOG` takes the filter syntax of the `tracing` crate.

use std::io::IsTerminal;
use std::sync::OnceLock;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

use crate::output::escape;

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

#[expect(clippy::disallowed_methods, reason = "escapes the fields of log entries")]
fn start_with(default_filter: &str) {
    let filter = EnvFilter::try_from_env("BELLOWS_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    FILTER.get_or_init(|| filter.to_string());
    // Reporting that a line cannot be written would panic, because the report cannot be written either.
    let subscriber = tracing_subscriber::fmt().log_internal_errors(false).fmt_fields(EscapedFields);
    let subscriber = subscriber.with_env_filter(filter).with_writer(std::io::stderr);
    // Fails only when this process already has a logger.
    let _ = subscriber.with_ansi(std::io::stderr().is_terminal()).try_init();
}

/// Fields quote apps, registries and clients. Line ends are replaced too, so that such text cannot pass for another entry.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::one_line(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_one_line_without_control_characters() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let subscriber = tracing_subscriber::fmt().fmt_fields(EscapedFields).with_ansi(false);
        let subscriber = subscriber.with_writer(file.reopen().expect("the file opens")).finish();
        let reply = "a\x1b[2J\u{9b}\u{202e}\nb";
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn_span!("pull", %reply).in_scope(|| tracing::warn!(%reply, "failed: {reply}"));
        });
        let log = std::fs::read_to_string(file.path()).expect("the log is text");
        assert!(log.ends_with("reply=a\\u001b[2J\\u009b\\u202e b\n"), "{log:?}");
        assert!(!log.trim_end().contains(bellows_appfile::is_terminal_control), "{log:?}");
    }
}
