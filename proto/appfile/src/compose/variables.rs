//! Replaces `${NAME}`, and reads `.env` files. Messages never contain values, which may be passwords.

use super::findings::ComposeFindings;
use super::tree::{ComposeResult, Tree, TreeValue, Variables};

const MAX_NESTING: usize = 32;
/// A value can double with each line of a `.env` file.
const MAX_INSERTED_BYTES: usize = 16 << 20;

/// The replacements in one file.
pub struct Interpolation<'a> {
    outer: &'a Variables,
    /// The earlier lines of a `.env` file. `outer` has precedence.
    defined: Variables,
    inserted_bytes: usize,
    findings: &'a mut ComposeFindings,
}

impl<'a> Interpolation<'a> {
    pub fn new(outer: &'a Variables, findings: &'a mut ComposeFindings) -> Self {
        Self { outer, defined: Variables::new(), inserted_bytes: 0, findings }
    }

    /// Replaces the variables in all values. Keys stay as they are.
    pub fn apply(&mut self, tree: &mut Tree) {
        if let Some(text) = tree.scalar().filter(|text| text.contains('$')) {
            let expanded = self.expand(text, tree, 0);
            let Some(text) = self.findings.record(expanded) else { return };
            // App fields such as `policy.max` take no quoted numbers.
            let is_plain =
                text.parse::<i32>().is_ok_and(|number| number.to_string() == text) || text.parse::<bool>().is_ok();
            tree.value = if is_plain { TreeValue::Plain(text) } else { TreeValue::Text(text) };
        }
        tree.children_mut().into_iter().for_each(|child| self.apply(child));
    }

    fn expand(&mut self, mut rest: &str, place: &Tree, depth: usize) -> ComposeResult<String> {
        let mut result = String::new();
        while let Some((before, after)) = rest.split_once('$') {
            result.push_str(before);
            let expression;
            if let Some(braced) = after.strip_prefix('{') {
                let unclosed = || place.problem("has `${` without `}`; write $$ for a dollar sign");
                (expression, rest) = split_at_closing_brace(braced).ok_or_else(unclosed)?;
            } else {
                (expression, rest) = split_name(after);
                if expression.is_empty() {
                    result.push('$');
                    rest = after.strip_prefix('$').unwrap_or(after);
                    continue;
                }
            }
            if depth > MAX_NESTING || self.inserted_bytes > MAX_INSERTED_BYTES {
                return place.refuse("variables are nested too deeply, or expand to more than 16 MiB; simplify them");
            }
            let value = self.evaluate(expression, place, depth + 1)?;
            self.inserted_bytes += value.len();
            result.push_str(&value);
        }
        Ok(result + rest)
    }

    fn evaluate(&mut self, expression: &str, place: &Tree, depth: usize) -> ComposeResult<String> {
        const INVALID: &str = "has an invalid variable; write ${NAME} or ${NAME:-default}, or $$ for a dollar sign";
        let (name, modifier) = split_name(expression);
        let value = self.outer.get(name).or(self.defined.get(name)).cloned();
        let value = value.filter(|value| !(value.is_empty() && modifier.starts_with(':')));
        match (modifier.strip_prefix(':').unwrap_or(modifier).split_at_checked(1), value) {
            _ if name.is_empty() => place.refuse(INVALID),
            (_, value) if modifier.is_empty() => Ok(value.unwrap_or_else(|| {
                self.findings.note(place, format!("the variable {name} is not set, so it is empty"));
                String::new()
            })),
            (Some(("-" | "?", _)), Some(value)) => Ok(value),
            (Some(("-", other)), None) | (Some(("+", other)), Some(_)) => self.expand(other, place, depth),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", reason)), None) => {
                let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
                place.refuse(format!("the variable {name} needs a value{reason}; set it, or add it to .env"))
            }
            _ => place.refuse(INVALID),
        }
    }

    /// Reads a `.env` file that begins at `place`. With `is_raw`, quotes, comments and variables in values stay as they are.
    pub fn read_env_file(&mut self, text: &str, mut place: Tree, is_raw: bool) -> ComposeResult {
        let mut lines = text.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            place.position.line = number;
            let line = line.trim_start();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let line = line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t'])).unwrap_or(line);
            let assignment = line.split_once(['=', ':']);
            let name = assignment.map_or(line, |(name, _)| name).trim();
            if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
                return place.refuse("expected NAME=VALUE; begin a comment with #");
            }
            let value = match assignment {
                None => self.outer.get(name).cloned(),
                Some((_, value)) if is_raw => Some(value.to_owned()),
                Some((_, value)) => {
                    Some(self.env_value(value.trim_start(), lines.by_ref().map(|(line, _)| line), &place)?)
                }
            };
            self.defined.extend(value.map(|value| (name.to_owned(), value)));
        }
        Ok(())
    }

    /// A value in quotes may continue on the `following` lines.
    fn env_value<'t>(
        &mut self,
        first: &str,
        following: impl Iterator<Item = &'t str>,
        place: &Tree,
    ) -> ComposeResult<String> {
        let Some(quote) = first.chars().next().filter(|c| matches!(c, '"' | '\'')) else {
            return self.expand(first.split_once(" #").map_or(first, |(value, _)| value).trim_end(), place, 0);
        };
        let mut characters = first[1..].chars().chain(following.flat_map(|line| "\n".chars().chain(line.chars())));
        let mut value = String::new();
        while let Some(character) = characters.next() {
            match character {
                '\'' if quote == character => return Ok(value),
                '"' if quote == character => return self.expand(&value, place, 0),
                '\\' => value.extend(characters.next().map(|escaped| unescape(quote, escaped))),
                _ => value.push(character),
            }
        }
        place.refuse(format!("this value has no closing {quote}; add it"))
    }

    /// Returns the variables of all `.env` files that were read.
    pub fn into_defined(self) -> Variables {
        self.defined
    }
}

fn unescape(quote: char, escaped: char) -> String {
    match (quote, escaped) {
        _ if quote == escaped => quote.into(),
        ('"', 'n') => "\n".into(),
        ('"', 'r') => "\r".into(),
        ('"', 't') => "\t".into(),
        ('"', '\\') => "\\".into(),
        ('"', '$') => "$$".into(),
        _ => format!("\\{escaped}"),
    }
}

fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    text.split_at(if text.starts_with(|c: char| c.is_ascii_digit()) { 0 } else { end })
}

fn split_at_closing_brace(text: &str) -> Option<(&str, &str)> {
    let mut open = 1;
    let balanced = text.split_once(|c| {
        open += i32::from(c == '{') - i32::from(c == '}');
        open == 0
    });
    balanced.or_else(|| text.rsplit_once('}'))
}
