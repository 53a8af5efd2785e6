//! Output of commands: tables for people, JSON for programs.
//!
//! All text passes through [`escape`] here, so that callers need not know which parts come from apps, files or servers.
//! `clippy.toml` refuses other ways to print.

mod table;

use std::io::{IsTerminal, Write};

use serde::Serialize;

use crate::failure::Failure;

pub use bellows_views as views;
pub use table::Table;

pub use crate::{escape, message};

/// Prints a line to stderr, as `eprintln!` does, with control characters escaped.
#[macro_export]
macro_rules! message {
    ($($format:tt)*) => {
        $crate::output::escape::to_stderr(&format!($($format)*))
    };
}

/// Prints an indented JSON document.
pub fn json(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string_pretty(value).map_err(|error| Failure::from_error(&error))?;
    line(&text)
}

/// Prints the result of a command in the selected format.
pub fn result(globals: &crate::globals::Globals, value: &impl Serialize, text: &str) -> Result<(), Failure> {
    if globals.json() { json(value) } else { line(text) }
}

/// Prints a JSON document on one line.
pub fn json_line(value: &impl Serialize) -> Result<(), Failure> {
    line(&serde_json::to_string(value).map_err(|error| Failure::from_error(&error))?)
}

/// Prints a line and flushes, so that a reader behind a pipe sees it at once.
pub fn line(text: &str) -> Result<(), Failure> {
    self::text(&format!("{text}\n"))
}

/// Prints text that has its own line ends.
#[expect(clippy::disallowed_methods, reason = "escapes for all others")]
pub fn text(text: &str) -> Result<(), Failure> {
    bytes(escape::text(text).as_bytes())
}

/// Returns whether stdout is a terminal.
#[expect(clippy::disallowed_methods, reason = "prints nothing")]
pub fn is_terminal() -> bool {
    std::io::stdout().is_terminal()
}

#[expect(clippy::disallowed_methods, reason = "prints nothing")]
pub fn stderr_is_terminal() -> bool {
    std::io::stderr().is_terminal()
}

/// Clears a terminal, or prints an empty line elsewhere.
#[expect(clippy::disallowed_methods, reason = "the control sequence is a constant")]
pub fn next_screen() -> Result<(), Failure> {
    bytes(if is_terminal() { b"\x1b[H\x1b[2J" } else { b"\n" })
}

/// Prints bytes unchanged. Only for terminal sessions, and for data that goes to a pipe or a file.
#[expect(clippy::disallowed_methods, reason = "the one place that writes to stdout")]
pub fn bytes(data: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(data)?;
    Ok(out.flush()?)
}

/// Returns a bar on stderr. It is hidden with JSON output and without a terminal.
pub fn progress_bar(json: bool) -> indicatif::ProgressBar {
    if json || !stderr_is_terminal() { indicatif::ProgressBar::hidden() } else { indicatif::ProgressBar::new(0) }
}

#[expect(clippy::disallowed_methods, reason = "escapes for all others")]
pub fn set_bar_prefix(bar: &indicatif::ProgressBar, text: &str) {
    bar.set_prefix(escape::one_line(text));
}

#[expect(clippy::disallowed_methods, reason = "escapes for all others")]
pub fn set_bar_message(bar: &indicatif::ProgressBar, text: &str) {
    bar.set_message(escape::one_line(text));
}

pub fn local_time(unix_ms: u64) -> String {
    let timestamp = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    match timestamp {
        Some(time) => {
            time.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S%.3f").to_string()
        }
        None => format!("{unix_ms}"),
    }
}

pub fn now_unix_ms() -> u64 {
    jiff::Timestamp::now().as_millisecond().unsigned_abs()
}
