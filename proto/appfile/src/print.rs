//! Writes YAML. An empty text stands for a value that is left out.

use std::fmt::Display;

/// The texts before, between and after the fields of a block, or the items of a list.
#[derive(Clone, Copy)]
pub struct BlockStyle {
    open: &'static str,
    separator: &'static str,
    close: &'static str,
}

/// The top level of a file.
pub const DOCUMENT: BlockStyle = BlockStyle { open: "", separator: "\n", close: "\n" };
/// `{a: 1, b: 2}`.
pub const ONE_LINE: BlockStyle = BlockStyle { open: "{", separator: ", ", close: "}" };
/// One line for each field. Only for the value of a top-level field.
pub const LINES: BlockStyle = BlockStyle { open: "\n  ", separator: "\n  ", close: "" };
/// One line for each field. Only for an item of [`LIST_LINES`].
pub const ITEM_LINES: BlockStyle = BlockStyle { open: "", separator: "\n    ", close: "" };
/// `[a, b]`.
pub const LIST_ONE_LINE: BlockStyle = BlockStyle { open: "[", separator: ", ", close: "]" };
/// One line for each item. Only for the value of a top-level field.
pub const LIST_LINES: BlockStyle = BlockStyle { open: "\n  - ", separator: "\n  - ", close: "" };
/// One line for each item. Only for a field of [`ITEM_LINES`].
pub const ITEM_LIST_LINES: BlockStyle = BlockStyle { open: "\n      - ", separator: "\n      - ", close: "" };

/// Leaves out fields with an empty value.
pub fn block(style: BlockStyle, fields: impl IntoIterator<Item = (impl Display, String)>) -> String {
    let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
    join(style, fields.map(|(name, value)| format!("{name}:{}{value}", if value.starts_with('\n') { "" } else { " " })))
}

pub fn join(style: BlockStyle, parts: impl IntoIterator<Item = String>) -> String {
    let parts: Vec<String> = parts.into_iter().collect();
    if parts.is_empty() {
        String::new()
    } else {
        format!("{}{}{}", style.open, parts.join(style.separator), style.close)
    }
}

/// Formats a size without rounding.
pub fn size(bytes: u64) -> String {
    in_units(bytes, [(1 << 30, "Gi"), (1 << 20, "Mi"), (1 << 10, "Ki")], "")
}

/// Formats a duration without rounding.
pub fn duration(ms: u64) -> String {
    in_units(ms, [(3_600_000, "h"), (60_000, "m"), (1_000, "s")], "ms")
}

fn in_units(amount: u64, units: [(u64, &str); 3], smallest: &str) -> String {
    let (unit, name) = units.into_iter().find(|(unit, _)| amount.is_multiple_of(*unit)).unwrap_or((1, smallest));
    format!("{}{name}", amount / unit)
}

/// Quotes a text unless every YAML parser reads it as that text.
pub fn text(text: &str) -> String {
    const KEYWORDS: [&str; 12] =
        ["true", "false", "null", "yes", "no", "on", "off", "y", "n", "nan", "inf", "infinity"];
    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_word && !KEYWORDS.contains(&&*text.to_lowercase()) {
        text.to_owned()
    } else {
        let quoted = serde_json::Value::from(text).to_string();
        quoted.chars().map(|c| if needs_escape(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() }).collect()
    }
}

/// Whether a terminal acts on this character instead of showing it: C0 and C1 controls, and those that reorder text or break lines.
pub fn is_terminal_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// YAML or a terminal takes these characters only as escapes. JSON allows some of them as they are.
fn needs_escape(c: char) -> bool {
    is_terminal_control(c) || matches!(c, '\u{fffe}' | '\u{ffff}')
}

/// Writes a text line by line if YAML reads that as the same text. Only for a field of [`ITEM_LINES`].
pub fn text_lines(content: &str) -> String {
    match content.strip_suffix('\n').filter(|lines| {
        lines.trim() == *lines && !lines.is_empty() && !lines.contains(|c: char| needs_escape(c) && !"\n\t".contains(c))
    }) {
        Some(lines) => format!("|\n{lines}").replace('\n', "\n      "),
        None => text(content),
    }
}

/// Returns the top-level fields in which two printed app files differ.
pub fn changed_fields(before: &str, after: &str) -> Vec<String> {
    // One line for each top-level field.
    let fields =
        |file: &str| file.replace("\n ", " ").lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
    let lines = &fields(before) ^ &fields(after);
    let names = lines.iter().filter_map(|line| line.trim_start_matches("# ").split(':').next());
    let mut changed: Vec<String> = names.map(str::to_owned).collect();
    changed.dedup();
    changed
}
