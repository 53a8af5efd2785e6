//! What is wrong with a trace, where, and what to do.

#[derive(Debug, thiserror::Error)]
#[error("{file}{}: {reason}", line.map(|line| format!(":{line}")).unwrap_or_default())]
pub struct TraceError {
    pub file: String,
    /// Counts from 1. Absent if the reason concerns the whole file.
    pub line: Option<u64>,
    pub reason: String,
    pub advice: String,
}

/// A [`TraceError`] without the name of its file.
#[derive(Clone, Debug)]
pub(super) struct TraceProblem {
    line: Option<u64>,
    reason: String,
    advice: String,
}

impl TraceProblem {
    pub(super) fn new(reason: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { line: None, reason: reason.into(), advice: advice.into() }
    }

    pub(super) fn at_line(self, line: u64) -> Self {
        Self { line: Some(line), ..self }
    }

    /// Adds an alternative to the advice.
    pub(super) fn or_else(self, alternative: &str) -> Self {
        Self { advice: format!("{}; or {alternative}", self.advice), ..self }
    }

    pub(super) fn reason(&self) -> &str {
        &self.reason
    }

    pub(super) fn in_file(self, file: &str) -> TraceError {
        TraceError { file: file.to_owned(), line: self.line, reason: self.reason, advice: self.advice }
    }
}

/// Quotes the beginning of a text from the file, with control characters escaped.
pub(super) fn quote(text: &str) -> String {
    const MAX_CHARACTERS: usize = 60;
    match text.char_indices().nth(MAX_CHARACTERS) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}
