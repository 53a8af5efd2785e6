//! Reads the fields of a YAML mapping. Fields that no reader asked for are reported as unknown, with the closest known name.

use std::path::Path;

use super::foreign;
use super::yaml::{Position, YamlNode, YamlValue};

/// Further problems of a received text get no suggestions. Each takes a comparison with all known names.
const MAX_SUGGESTIONS: usize = 100;

/// A mistake in an input file.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, schemars::JsonSchema)]
pub struct Problem {
    /// The path as given on the command line, "stdin", or "body" in the HTTP API.
    pub file: String,
    /// Counted from 1.
    pub line: u64,
    /// Counted from 1.
    pub column: u64,
    /// Path inside the document, for example `policy.cpu.target`.
    pub field: String,
    pub message: String,
}

/// Collects the problems of a file.
pub struct Problems<'f> {
    file: &'f str,
    problems: Vec<Problem>,
    /// The text came over the network, so its paths must not be read here.
    pub is_received: bool,
}

impl<'f> Problems<'f> {
    pub fn new(file: &'f str) -> Self {
        Self { file, problems: Vec::new(), is_received: false }
    }

    /// Returns the folder of the app file.
    pub fn folder(&self) -> &'f Path {
        Path::new(self.file).parent().unwrap_or(Path::new(""))
    }

    pub fn takes_suggestions(&self) -> bool {
        !self.is_received || self.problems.len() < MAX_SUGGESTIONS
    }

    pub fn add(&mut self, position: Position, field: &str, message: impl Into<String>) {
        let Position { line, column } = position;
        self.problems.push(Problem {
            file: self.file.to_owned(),
            line,
            column,
            field: field.to_owned(),
            message: message.into(),
        });
    }

    /// Returns the problems in the order of their positions, if there are any.
    pub fn finish(mut self) -> Result<(), Vec<Problem>> {
        self.problems.sort_by_key(|problem| (problem.line, problem.column));
        if self.problems.is_empty() { Ok(()) } else { Err(self.problems) }
    }
}

/// The value of a field and its path, for example `policy.cpu.target`.
pub struct Field<'n> {
    pub node: &'n YamlNode,
    pub path: String,
}

impl Field<'_> {
    /// Reports a problem with this value. Returns `None` for the caller to return.
    pub fn reject<T>(&self, problems: &mut Problems<'_>, message: impl Into<String>) -> Option<T> {
        let message = message.into();
        let message = if self.path.is_empty() { message } else { format!("{}: {message}", self.path) };
        problems.add(self.node.position, &self.path, message);
        None
    }

    /// Reports that another kind of value was expected.
    pub fn expected<T>(&self, problems: &mut Problems<'_>, expected: &str) -> Option<T> {
        self.reject(problems, format!("expected {expected}, found {}", self.node.description()))
    }
}

/// A YAML mapping, and the names of the fields that were read from it.
pub struct Block<'n> {
    node: &'n YamlNode,
    path: String,
    entries: &'n [(YamlNode, YamlNode)],
    known: Vec<&'static str>,
}

impl<'n> Block<'n> {
    /// Reports a problem if the value is not a mapping.
    pub fn open(field: &Field<'n>, expected: &str, problems: &mut Problems<'_>) -> Option<Self> {
        match &field.node.value {
            YamlValue::Map(entries) => {
                Some(Self { node: field.node, path: field.path.clone(), entries, known: Vec::new() })
            }
            _ => field.expected(problems, expected),
        }
    }

    /// Reads a field if it is present.
    pub fn optional<T>(
        &mut self,
        name: &'static str,
        problems: &mut Problems<'_>,
        read: impl FnOnce(&Field<'n>, &mut Problems<'_>) -> Option<T>,
    ) -> Option<T> {
        self.known.push(name);
        let (_, node) = self.entries.iter().find(|(key, _)| key_text(key) == Some(name))?;
        let field = Field { node, path: join(&self.path, name) };
        match node.value {
            YamlValue::Null => field.reject(problems, "has no value; add one or remove the line"),
            _ => read(&field, problems),
        }
    }

    /// Reads a field and reports a problem if it is missing.
    pub fn required<T>(
        &mut self,
        name: &'static str,
        example: &str,
        problems: &mut Problems<'_>,
        read: impl FnOnce(&Field<'n>, &mut Problems<'_>) -> Option<T>,
    ) -> Option<T> {
        self.report_if_missing(name, example, problems);
        self.optional(name, problems, read)
    }

    pub fn report_if_missing(&self, name: &str, example: &str, problems: &mut Problems<'_>) {
        // A misspelled name is reported as unknown: one mistake, one message.
        let is_misspelled =
            || self.entries.iter().filter_map(|(key, _)| key_text(key)).any(|key| closest(key, &[name]).is_some());
        if !self.has(name) && !is_misspelled() {
            let path = join(&self.path, name);
            problems.add(self.node.position, &path, format!("{path} is missing; add for example `{name}: {example}`"));
        }
    }

    pub fn has(&self, name: &str) -> bool {
        self.entries.iter().any(|(key, _)| key_text(key) == Some(name))
    }

    /// Returns whether a field is present and not an empty list.
    pub fn has_elements(&self, name: &str) -> bool {
        self.entries.iter().any(|(key, value)| {
            key_text(key) == Some(name) && !matches!(&value.value, YamlValue::List(items) if items.is_empty())
        })
    }

    /// Returns how many of these fields the block has.
    pub fn count(&self, names: &[&str]) -> usize {
        names.iter().filter(|name| self.has(name)).count()
    }

    /// Returns the position of a field's name, or of the block if the field is absent.
    pub fn position_of(&self, name: &str) -> Position {
        let key = self.entries.iter().map(|(key, _)| key).find(|key| key_text(key) == Some(name));
        key.map_or(self.node.position, |key| key.position)
    }

    pub fn path_of(&self, name: &str) -> String {
        join(&self.path, name)
    }

    /// Reports a problem with the whole block. Returns `None` for the caller to return.
    pub fn reject<T>(&self, problems: &mut Problems<'_>, message: impl Into<String>) -> Option<T> {
        Field { node: self.node, path: self.path.clone() }.reject(problems, message)
    }

    /// Returns an empty block at the same position.
    pub fn without_fields(&self) -> Self {
        Self { node: self.node, path: self.path.clone(), entries: &[], known: Vec::new() }
    }

    /// Reports all fields that were not read.
    pub fn report_unknown_fields(&self, problems: &mut Problems<'_>) {
        for (key, _) in self.entries {
            match key_text(key) {
                Some(name) if self.known.contains(&name) => {}
                Some(name) if !problems.takes_suggestions() => {
                    problems.add(key.position, &join(&self.path, name), format!("unknown field \"{name}\""));
                }
                Some(name) => {
                    problems.add(key.position, &join(&self.path, name), unknown_field(name, &self.path, &self.known));
                }
                None => problems.add(
                    key.position,
                    &self.path,
                    format!("expected a field name, found {}", key.description()),
                ),
            }
        }
    }
}

fn key_text(key: &YamlNode) -> Option<&str> {
    match &key.value {
        YamlValue::Text(text) | YamlValue::Plain(text) => Some(text),
        _ => None,
    }
}

/// Joins `policy` and `min` to `policy.min`.
pub fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

fn unknown_field(name: &str, path: &str, known: &[&str]) -> String {
    let block = if path.is_empty() { String::new() } else { format!(" in {path}") };
    if (path, name) == ("concurrency", "target") {
        return "concurrency.target is no longer a field; remove it, or set `policy.concurrency.target` to scale by requests"
            .to_owned();
    }
    let advice = foreign::field_advice(name);
    match closest(name, known) {
        // Inside a block, a similar field of the same block is the better advice.
        Some(known) if advice.is_none() || !path.is_empty() => {
            format!("unknown field \"{name}\"{block}; did you mean \"{known}\"?")
        }
        _ => match advice {
            Some(advice) => format!("unknown field \"{name}\"{block}; {advice}"),
            None => format!("unknown field \"{name}\"{block}; known fields: {}", known.join(", ")),
        },
    }
}

/// Returns the known name that differs in at most a third of its letters, or that starts like `name`.
pub fn closest<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    let folded = name.to_lowercase().replace('-', "_");
    let distance = |known: &&&str| strsim::damerau_levenshtein(&folded, known);
    // The distance takes time in proportion to both lengths, and is at least their difference.
    let letters = folded.chars().count();
    let near = known.iter().filter(|known| letters <= 2 * known.len());
    let best = near.min_by_key(distance).filter(|best| distance(best) <= best.len().div_ceil(3));
    let same_start =
        || known.iter().find(|known| known.len() > 2 && (known.starts_with(&folded) || folded.starts_with(**known)));
    best.or_else(same_start).copied()
}
