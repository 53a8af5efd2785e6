//! Errors of commands: an exit code for scripts, a message that says what failed on which object, and hints on what to do.

use std::error::Error;
use std::fmt;
use std::process::ExitCode;

pub use bellows_appfile::Problem;
use bellows_types::error_chain;
pub use bellows_views::FailureKind;
use bellows_views::{ErrorCode, ErrorDocument, ErrorView};

use crate::escape;

/// For each file. More would scroll the first ones, which often cause the others, off the screen.
const MAX_PRINTED_PROBLEMS: usize = 20;

#[derive(Debug)]
pub struct Failure {
    kind: FailureKind,
    message: String,
    hints: Vec<String>,
    problems: Vec<Problem>,
    /// Prints nothing.
    quiet: bool,
    /// Replaces the kind's exit code.
    exit_code: Option<u8>,
    /// Set if the cluster's state or a quota does not allow the request.
    pub(crate) code: Option<ErrorCode>,
    /// The credential is valid, but lacks the permission.
    pub is_denied: bool,
}

impl Failure {
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            hints: Vec::new(),
            problems: Vec::new(),
            quiet: false,
            exit_code: None,
            code: None,
            is_denied: false,
        }
    }

    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Failed, message)
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Usage, message)
    }

    pub fn from_clap(error: &clap::Error) -> Self {
        Self::usage(error.to_string().trim().trim_start_matches("error: "))
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(FailureKind::NotFound, message)
    }

    /// Uses the error and all its causes as the message.
    pub fn from_error(error: &(dyn Error + 'static)) -> Self {
        Self::failed(error_chain(error))
    }

    /// Adds a line on what to do.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Puts what was attempted before the message.
    pub fn context(mut self, context: &str) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }

    pub fn problems(mut self, problems: Vec<Problem>) -> Self {
        self.problems = problems;
        self
    }

    pub fn with_exit_code(mut self, code: u8) -> Self {
        self.exit_code = Some(code);
        self
    }

    /// Passes on the exit code of a program that ran for the user. Prints nothing.
    pub fn of_program(code: u8) -> Self {
        Self { quiet: true, ..Self::failed(format!("the program exited with code {code}")) }.with_exit_code(code)
    }

    fn exit_code(&self) -> u8 {
        self.exit_code.unwrap_or(self.kind as u8)
    }

    /// A closed pipe on stdout, as with `bellows ... | head`, is a success.
    fn stdout_closed() -> Self {
        Self { quiet: true, ..Self::failed("the reader of the output has exited") }
    }

    pub fn kind(&self) -> FailureKind {
        self.kind
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn hints(&self) -> &[String] {
        &self.hints
    }

    /// Prints the error to stderr and returns the exit code.
    pub fn report(&self, json: bool) -> ExitCode {
        if self.quiet {
            return ExitCode::from(self.exit_code.unwrap_or(0));
        }
        let text = if json { self.as_json().to_string() } else { self.to_string() };
        escape::to_stderr(text.trim_end_matches('\n'));
        ExitCode::from(self.exit_code())
    }

    fn as_json(&self) -> serde_json::Value {
        let error = ErrorView {
            kind: self.kind.name(),
            code: self.code,
            exit_code: self.exit_code(),
            message: self.message.clone(),
            mend: self.hints.clone(),
            problems: self.problems.clone(),
        };
        serde_json::json!(ErrorDocument { error })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "error: {}", self.message)?;
        for of_file in self.problems.chunk_by(|one, next| one.file == next.file) {
            let (shown, omitted) = of_file.split_at(of_file.len().min(MAX_PRINTED_PROBLEMS));
            for problem in shown {
                writeln!(f, "  {}:{}:{}: {}", problem.file, problem.line, problem.column, problem.message)?;
            }
            if let Some(first) = omitted.first() {
                writeln!(f, "  and {} more in {}; --output json lists all", omitted.len(), first.file)?;
            }
        }
        // The same name as in JSON errors.
        self.hints.iter().try_for_each(|hint| writeln!(f, " hint: {hint}"))
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Self::stdout_closed(),
            _ => Self::failed(format!("input or output failed: {error}")),
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::from_error(error.as_ref())
    }
}
