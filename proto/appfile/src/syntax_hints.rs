//! Explains YAML syntax errors. The parser describes what it found; these hints describe what it expected.

use super::yaml::Position;

/// A part of the parser's message, and what was expected. The first match counts.
const HINTS: [(&str, &str); 17] = [
    ("found a tab", "spaces: YAML does not allow tabs for indentation"),
    ("tabs disallowed", "spaces: YAML does not allow tabs for indentation"),
    ("start with a tab", "spaces: YAML does not allow tabs for indentation"),
    ("unclosed quote", "a closing quote"),
    ("unclosed bracket", "a closing bracket"),
    ("illegal placement of ':'", "a closing bracket or quote before this line"),
    (
        "mapping values are not allowed",
        "all fields of a block in the same column; a text that contains `: ` needs quotes",
    ),
    ("mapping keys are not allowed", "all fields of a block in the same column"),
    ("block sequence entries are not allowed", "a list on its own lines, each starting with `- `"),
    ("did not find expected key", "a field name in the same column as the fields above"),
    ("expected ':'", "`name: value`"),
    ("expected ',' or", "a comma or a closing bracket"),
    ("eof", "more text: the file ends inside a value"),
    ("recursion limit", "fewer levels of lists and blocks inside each other"),
    ("budget", "fewer values; aliases inside aliases multiply"),
    ("recursive references", "another value: this alias refers to the block that contains it"),
    ("unexpected character", "UTF-8 text; check that this is an app file"),
];

/// Returns the message for an error that the parser describes with `parser_message`.
pub fn explain(parser_message: &str) -> String {
    let folded = parser_message.to_lowercase();
    match HINTS.iter().find(|(part, _)| folded.contains(part)) {
        Some((_, expected)) => format!("invalid YAML: {parser_message}; expected {expected}"),
        None => format!("invalid YAML: {parser_message}"),
    }
}

/// Returns the first tab in an indentation if the error is about tabs. The parser may report the line above.
pub fn tab_position(parser_message: &str, text: &str) -> Option<Position> {
    if !parser_message.contains("tab") {
        return None;
    }
    let tab = |line: &str| line.chars().take_while(|c| c.is_whitespace()).position(|c| c == '\t');
    let mut lines = text.lines().zip(1..);
    lines.find_map(|(line, number)| Some(Position { line: number, column: tab(line)? as u64 + 1 }))
}

/// Finds a space that YAML does not count as one, in an indentation or after a field's name. Text copied from web pages has them.
pub fn unusual_space(text: &str) -> Option<(Position, String)> {
    text.lines().zip(1..).find_map(|(line, number)| {
        let (offset, space) = line.char_indices().find(|(_, c)| c.is_whitespace() && !c.is_ascii())?;
        let before = line[..offset].trim_start_matches([' ', '-']);
        let is_syntax = before.is_empty() || before.ends_with(':') && !before.contains([' ', '#']);
        let position = Position { line: number, column: line[..offset].chars().count() as u64 + 1 };
        let message =
            format!("U+{:04X} looks like a space but is none in YAML; replace it with a space", u32::from(space));
        is_syntax.then_some((position, message))
    })
}
