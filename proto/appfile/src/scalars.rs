//! Reads single values: texts, names, numbers and quantities. An invalid value is reported and returns `None`.

use bellows_types::app::bounds::{is_label_key, is_name};

use super::block::{Field, Problems, join};
use super::limits::{MAX_ITEMS, MAX_WORD_BYTES, ValueRange};
use super::yaml::{YamlNode, YamlValue, shorten};
use crate::units::{self, suggestions};

/// Names of apps, tenants and ports.
const NAME: &str = "lower-case letters, digits and dashes, at most 63, starting and ending with a letter or digit";
const LABEL: &str = "letters, digits, dashes, dots, underscores and slashes, at most 63";

/// Accepts numbers and booleans too, as written.
pub fn text(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    match &field.node.value {
        YamlValue::Text(text) | YamlValue::Plain(text) if text.contains('\0') => {
            field.reject(problems, "contains a NUL character")
        }
        YamlValue::Text(text) | YamlValue::Plain(text) => Some(text.clone()),
        _ => field.expected(problems, "text"),
    }
}

/// Rejects unquoted numbers and booleans, which are rarely meant as names.
fn text_not_number(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    match &field.node.value {
        YamlValue::Plain(written) => {
            let written = shorten(written);
            field.reject(
                problems,
                format!("expected text, found {written}; if that is the name, write it in quotes: \"{written}\""),
            )
        }
        _ => text(field, problems),
    }
}

pub fn non_empty_text(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let text = text_not_number(field, problems)?;
    if text.trim().is_empty() { field.reject(problems, "is empty") } else { Some(text) }
}

/// Reads the name of an app, tenant or port.
pub fn name(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let text = text_not_number(field, problems)?;
    if is_name(&text) {
        Some(text)
    } else {
        field.reject(problems, format!("\"{}\" is not a valid name; expected {NAME}, for example web", shorten(&text)))
    }
}

/// Reads the key of a node label.
pub fn label_key(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let text = text_not_number(field, problems)?;
    if is_label_key(&text) {
        Some(text)
    } else {
        field.reject(
            problems,
            format!("\"{}\" is not a valid label; expected {LABEL}, for example zone", shorten(&text)),
        )
    }
}

pub fn boolean(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<bool> {
    match &field.node.value {
        YamlValue::Plain(text) if text.eq_ignore_ascii_case("true") => Some(true),
        YamlValue::Plain(text) if text.eq_ignore_ascii_case("false") => Some(false),
        _ => field.expected(problems, "true or false"),
    }
}

/// Reads one of several keywords.
pub fn keyword<T: Copy>(field: &Field<'_>, keywords: &[(&str, T)], problems: &mut Problems<'_>) -> Option<T> {
    let text = match &field.node.value {
        YamlValue::Text(text) | YamlValue::Plain(text) => Some(text.as_str()),
        _ => None,
    };
    let known: Vec<&str> = keywords.iter().map(|(keyword, _)| *keyword).collect();
    match keywords.iter().find(|(keyword, _)| text == Some(keyword)) {
        Some((_, value)) => Some(*value),
        None => field.expected(problems, &known.join(" or ")),
    }
}

/// Reads a whole number.
pub fn integer(range: &'static ValueRange) -> impl Fn(&Field<'_>, &mut Problems<'_>) -> Option<u64> {
    move |field, problems| {
        let expected = || format!("a whole number from {} to {}, for example {}", range.min, range.max, range.example);
        let YamlValue::Plain(text) = &field.node.value else { return field.expected(problems, &expected()) };
        match text.replace('_', "").parse::<u64>() {
            Ok(number) if (range.min..=range.max).contains(&number) => Some(number),
            _ => field.expected(problems, &expected()),
        }
    }
}

/// Reads a whole number whose limit is below 2^32.
pub fn integer_32(range: &'static ValueRange) -> impl Fn(&Field<'_>, &mut Problems<'_>) -> Option<u32> {
    move |field, problems| u32::try_from(integer(range)(field, problems)?).ok()
}

/// Reads a duration in milliseconds.
pub fn duration(range: &'static ValueRange) -> impl Fn(&Field<'_>, &mut Problems<'_>) -> Option<u64> {
    quantity(range, "a duration", units::duration_ms, units::show_ms, suggestions::duration)
}

/// Reads a size in bytes.
pub fn size(range: &'static ValueRange) -> impl Fn(&Field<'_>, &mut Problems<'_>) -> Option<u64> {
    quantity(range, "a size", units::bytes, units::show_bytes, suggestions::size)
}

/// Reads an amount of CPU in thousandths.
pub fn cpu(range: &'static ValueRange) -> impl Fn(&Field<'_>, &mut Problems<'_>) -> Option<u64> {
    quantity(range, "an amount of CPU", units::cpu_milli, units::show_cpu, suggestions::cpu)
}

/// Reads a percentage in permille.
pub fn percent(range: &'static ValueRange) -> impl Fn(&Field<'_>, &mut Problems<'_>) -> Option<u64> {
    quantity(range, "a percentage", units::permille, units::show_permille, suggestions::percentage)
}

fn quantity(
    range: &'static ValueRange,
    kind: &'static str,
    parse: fn(&str) -> Result<u64, String>,
    show: fn(u64) -> String,
    suggest: fn(&str) -> Option<String>,
) -> impl Fn(&Field<'_>, &mut Problems<'_>) -> Option<u64> {
    move |field, problems| {
        let text = match &field.node.value {
            YamlValue::Text(text) | YamlValue::Plain(text) => text.as_str(),
            _ => "",
        };
        let is_valid = |amount: &u64| (range.min..=range.max).contains(amount);
        if let Some(amount) = parse(text).ok().filter(is_valid) {
            return Some(amount);
        }
        let expected = format!("{kind} from {} to {}, for example {}", show(range.min), show(range.max), range.example);
        let suggestion = suggest(text).filter(|text| parse(text).is_ok_and(|amount| is_valid(&amount)));
        match suggestion {
            Some(suggestion) => {
                let found = field.node.description();
                field.reject(problems, format!("expected {expected}, found {found}; did you mean {suggestion}?"))
            }
            None => field.expected(problems, &expected),
        }
    }
}

/// Reads a list whose items `read` accepts.
pub fn list<'n, T>(
    expected: &'static str,
    read: impl Fn(&Field<'n>, &mut Problems<'_>) -> Option<T>,
) -> impl FnOnce(&Field<'n>, &mut Problems<'_>) -> Option<Vec<T>> {
    move |field, problems| {
        let YamlValue::List(items) = &field.node.value else { return field.expected(problems, expected) };
        check_count(field, items.len(), problems)?;
        let item = |(index, node): (usize, &'n YamlNode)| {
            read(&Field { node, path: format!("{}[{index}]", field.path) }, problems)
        };
        // Reads all items before it returns `None`, so that all mistakes are reported.
        let read: Vec<Option<T>> = items.iter().enumerate().map(item).collect();
        read.into_iter().collect()
    }
}

pub fn check_count(field: &Field<'_>, count: usize, problems: &mut Problems<'_>) -> Option<()> {
    match count <= MAX_ITEMS {
        true => Some(()),
        false => field.reject(problems, format!("has {count} elements; the limit is {MAX_ITEMS}")),
    }
}

/// Reads an argument of a program.
pub fn word(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    let text = text(field, problems)?;
    check_length(field, text.len(), problems);
    Some(text)
}

/// Linux does not start a program with a longer argument or variable.
fn check_length(field: &Field<'_>, bytes: usize, problems: &mut Problems<'_>) {
    if bytes > MAX_WORD_BYTES {
        let message = format!(
            "has {bytes} bytes; the limit of Linux is {MAX_WORD_BYTES}. Put long values into a file of the image"
        );
        field.reject::<()>(problems, message);
    }
}

/// Reads a mapping from names to texts.
pub fn text_map<'n>(field: &Field<'n>, problems: &mut Problems<'_>) -> Option<Vec<(String, String)>> {
    let YamlValue::Map(entries) = &field.node.value else {
        return field.expected(problems, "names and values, for example `LOG_LEVEL: debug`");
    };
    check_count(field, entries.len(), problems)?;
    let mut pairs = Vec::new();
    for (key, value) in entries {
        let key_field = Field { node: key, path: field.path.clone() };
        let Some(name) = text(&key_field, problems) else { continue };
        if name.is_empty() || name.contains('=') {
            key_field.reject::<()>(
                problems,
                format!("\"{name}\" is not a valid variable name: it must not be empty or contain `=`"),
            );
        }
        let value = Field { node: value, path: join(&field.path, &name) };
        if let Some(text) = map_value(&value, problems) {
            check_length(&value, name.len() + 1 + text.len(), problems);
            pairs.push((name, text));
        }
    }
    Some(pairs)
}

pub fn map_value(value: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    match value.node.value {
        YamlValue::Null => value.reject(problems, "has no value; write \"\" for an empty text"),
        _ => text(value, problems),
    }
}
