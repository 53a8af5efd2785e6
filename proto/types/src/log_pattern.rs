//! The pattern of `bellows logs --grep`. The controller checks it, and the agents apply it.

use regex::bytes::{Regex, RegexBuilder};

pub const MAX_PATTERN_BYTES: usize = 1_024;
/// Matching takes time in proportion to this size and to the text.
const MAX_COMPILED_BYTES: usize = 1 << 20;

/// Returns `None` for the empty pattern, which selects every line. `$` also matches before the carriage return of a line end.
pub fn compile(pattern: &str) -> Result<Option<Regex>, regex::Error> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(regex::Error::Syntax(format!("it is longer than {MAX_PATTERN_BYTES} bytes")));
    }
    (!pattern.is_empty())
        .then(|| RegexBuilder::new(pattern).multi_line(true).crlf(true).size_limit(MAX_COMPILED_BYTES).build())
        .transpose()
}
