//! Shows control characters as text, so that an app, a file or a server cannot act on the user's terminal.
//!
//! They are written as `\u001b`. That means the same character in a JSON string and in a quoted YAML text, so both stay exact.

use std::borrow::Cow;

use bellows_appfile::is_terminal_control;

/// Escapes all control characters except tabs and line ends. A carriage return alone is escaped, because it would overwrite its line.
pub fn text(text: &str) -> Cow<'_, str> {
    let is_escaped = |&(at, c): &(usize, char)| {
        is_terminal_control(c) && !matches!(c, '\n' | '\t') && !text[at..].starts_with("\r\n")
    };
    let mut escaped = String::new();
    let mut copied = 0;
    for (at, c) in text.char_indices().filter(is_escaped) {
        escaped += &text[copied..at];
        escaped += &format!("\\u{:04x}", u32::from(c));
        copied = at + c.len_utf8();
    }
    if copied == 0 { Cow::Borrowed(text) } else { Cow::Owned(escaped + &text[copied..]) }
}

/// As [`text`], with spaces for tabs and line ends.
pub fn one_line(line: &str) -> String {
    text(&line.replace(['\t', '\n', '\r'], " ")).into_owned()
}

/// Prints the escaped text and a line end to stderr.
#[expect(clippy::print_stderr, reason = "escapes for all others")]
pub fn to_stderr(message: &str) {
    eprintln!("{}", text(message));
}

/// Escapes a program's output, whose chunks may end inside a character or a line end. Invalid UTF-8 becomes U+FFFD.
#[derive(Default)]
pub struct StreamEscaper {
    /// The end of the last chunk, whose meaning depends on the next one.
    pending: Vec<u8>,
}

impl StreamEscaper {
    /// Returns the text that is complete with this chunk.
    pub fn push(&mut self, chunk: &[u8]) -> String {
        self.pending.extend_from_slice(chunk);
        let undecided = match self.pending.last() {
            Some(b'\r') => 1,
            _ => self.pending.utf8_chunks().last().map_or(0, |last| last.invalid().len()),
        };
        let rest = self.pending.split_off(self.pending.len() - undecided);
        let complete = self.finish();
        self.pending = rest;
        complete
    }

    /// Returns what is left at the end of the stream.
    pub fn finish(&mut self) -> String {
        text(&String::from_utf8_lossy(&std::mem::take(&mut self.pending))).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_text() {
        for (raw, shown) in [
            ("a\x1b[2Jb", "a\\u001b[2Jb"),
            ("\x07\x08\x7f\u{9b}", "\\u0007\\u0008\\u007f\\u009b"),
            ("\u{202e}txt\u{2066}", "\\u202etxt\\u2066"),
            ("good\rbad", "good\\u000dbad"),
            ("a\tb\r\nü שלום 👩\u{200d}💻\n", "a\tb\r\nü שלום 👩\u{200d}💻\n"),
        ] {
            assert_eq!(text(raw), shown);
        }
        assert_eq!(one_line("a\r\nb\t\x1b"), "a  b \\u001b");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let all: String = ('\0'..'\u{2100}').flat_map(|c| ['\\', c]).collect();
        let printed = text(&serde_json::json!(all).to_string()).into_owned();
        assert!(!printed.contains(is_terminal_control));
        assert_eq!(serde_json::from_str::<String>(&printed).expect("valid JSON"), all);
    }

    #[test]
    fn a_stream_reads_the_same_however_it_is_split() {
        let bytes = ["ü\u{9b}\r\n\u{202e}👩\r".as_bytes(), b"\x9b\xe2\x80"].concat();
        for size in 1..=bytes.len() {
            let mut escaper = StreamEscaper::default();
            let shown: String = bytes.chunks(size).map(|chunk| escaper.push(chunk)).collect();
            assert_eq!(shown + &escaper.finish(), "ü\\u009b\r\n\\u202e👩\\u000d\u{fffd}\u{fffd}", "{size}");
        }
    }
}
