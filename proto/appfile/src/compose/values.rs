//! Booleans, numbers, sizes, durations and command lines as Compose writes them. All of them may be in quotes.

use super::findings::ComposeFindings;
use super::tree::{ComposeResult, Tree, TreeValue};

pub fn boolean(value: &Tree) -> ComposeResult<bool> {
    match value.scalar().map(str::to_lowercase).as_deref() {
        Some("true" | "yes" | "y" | "on") => Ok(true),
        Some("false" | "no" | "n" | "off") => Ok(false),
        _ => Err(value.expected("true or false")),
    }
}

pub fn is_set(block: &Tree, path: &str) -> ComposeResult<bool> {
    Ok(block.read(path, boolean)? == Some(true))
}

pub fn integer(value: &Tree) -> ComposeResult<i64> {
    value.scalar().and_then(|text| text.parse().ok()).ok_or_else(|| value.expected("a whole number"))
}

pub fn one_of<'t>(value: &'t Tree, known: &[&str]) -> ComposeResult<&'t str> {
    let text = value.text()?;
    if known.contains(&text) { Ok(text) } else { Err(value.unknown("value", text, known)) }
}

fn leading_number(text: &str) -> Option<(f64, &str)> {
    let (number, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    Some((number.parse().ok()?, rest))
}

pub fn cpu_milli(value: &Tree) -> ComposeResult<u64> {
    match leading_number(value.text()?) {
        Some((cpus, "")) => Ok((cpus * 1_000.0).round() as u64),
        _ => Err(value.expected("a number of CPUs, for example 0.5")),
    }
}

/// All units are powers of 1,024, also `MB`.
pub fn bytes(value: &Tree) -> ComposeResult<u64> {
    let text = value.text()?.to_lowercase();
    let bytes = leading_number(&text).and_then(|(number, unit)| {
        let prefix = unit.trim_start().trim_end_matches('b').trim_end_matches('i');
        let power = ["", "k", "m", "g", "t"].iter().position(|known| *known == prefix)?;
        Some((number * (1_u64 << (10 * power)) as f64) as u64)
    });
    bytes.ok_or_else(|| value.expected("a size, for example 512m"))
}

pub fn duration_ms(value: &Tree) -> ComposeResult<u64> {
    const UNITS: [(&str, f64); 8] =
        [("ns", 1e-6), ("us", 1e-3), ("ms", 1.0), ("s", 1e3), ("m", 6e4), ("h", 36e5), ("d", 864e5), ("w", 6048e5)];
    let mut rest = value.text()?;
    let mut total = 0.0;
    while !matches!(rest, "" | "0") {
        let part = leading_number(rest).and_then(|(number, after)| {
            UNITS.iter().find_map(|(unit, ms)| Some((number * ms, after.strip_prefix(unit)?)))
        });
        let (ms, after) = part.ok_or_else(|| value.expected("a duration, for example 1m30s"))?;
        total += ms;
        rest = after;
    }
    Ok(total.round() as u64)
}

/// Returns octal digits. A number without quotes and without a leading zero is decimal.
pub fn file_mode(value: &Tree) -> ComposeResult<String> {
    let is_decimal = matches!(&value.value, TreeValue::Plain(text) if !text.starts_with('0'));
    match u32::from_str_radix(value.text()?.trim_start_matches("0o"), if is_decimal { 10 } else { 8 }) {
        Ok(mode) => Ok(format!("{mode:04o}")),
        Err(_) => Err(value.expected("octal permissions, for example 0440")),
    }
}

/// Splits a command as Compose does: `#` begins no comment, and an operator of the shell ends the command.
pub fn words(value: &Tree, findings: &mut ComposeFindings) -> ComposeResult<Vec<String>> {
    let Some(line) = value.scalar() else {
        return value.list()?.iter().map(|word| word.text().map(str::to_owned)).collect();
    };
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None | Some('"'), '\\') => word.get_or_insert_default().extend(characters.next()),
            (Some(open), _) if open == character => quote = None,
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, ';' | '&' | '|' | '<' | '>') => {
                findings
                    .note(value, format!("ends before `{character}`, as under Docker; use sh -c '...' for a shell"));
                // In `2>file` the number belongs to the operator.
                word.take_if(|word| character == '>' && word.parse::<u8>().is_ok());
                break;
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    quote.map_or(Ok(words), |open| value.refuse(format!("has no closing {open}; add it")))
}
