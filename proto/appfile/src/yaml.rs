//! Parses YAML to values with their line and column. Numbers keep their original text, so that an environment variable `1.10` does not become
//! `1.1`.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Error, Location, Spanned, Tagged};

use super::syntax_hints;

/// Line and column, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub line: u64,
    pub column: u64,
}

#[derive(Debug)]
pub struct YamlNode {
    pub position: Position,
    pub value: YamlValue,
    /// For example `!reset`.
    pub tag: Option<String>,
}

#[derive(Debug)]
pub enum YamlValue {
    /// An empty value, `~` or `null`.
    Null,
    /// A number or boolean without quotes, as written.
    Plain(String),
    Text(String),
    List(Vec<YamlNode>),
    /// Keys and values in the order of the file.
    Map(Vec<(YamlNode, YamlNode)>),
}

#[derive(Debug)]
pub struct SyntaxError {
    pub position: Position,
    pub message: String,
}

/// Allows as many values as a file of the maximum size can have. The limits stop aliases that multiply.
fn options(max_nodes: usize, max_text_bytes: usize) -> serde_saphyr::Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_documents: 100_000,
            max_nodes: max_nodes,
            max_total_scalar_bytes: max_text_bytes,
            max_events: 4_000_000,
            // Large stacks use one anchor in every service.
            enforce_alias_anchor_ratio: false,
        },
    }
}

/// Returns all documents except empty ones.
pub fn documents(text: &str) -> Result<Vec<YamlNode>, SyntaxError> {
    read(text, options(1_000_000, 64 << 20)).map_err(|error| syntax_error(&error, text))
}

/// As [`documents`], with limits that keep the work in proportion to the text.
pub fn received_documents(text: &str) -> Result<Vec<YamlNode>, SyntaxError> {
    let limits = options((1_000 + 2 * text.len()).min(100_000), (64 << 10) + 8 * text.len());
    read(text, limits).map_err(|error| {
        let mut found = syntax_error(&error, text);
        // Inside an alias, the parser keeps only the text of that error.
        if matches!(error.without_snippet(), Error::Budget { .. }) || found.message.contains("budget breached") {
            found.message =
                "this text has too many values, or aliases multiply it too often; use `bellows apply`".to_owned();
        }
        found
    })
}

fn read(text: &str, options: serde_saphyr::Options) -> Result<Vec<YamlNode>, Error> {
    let raw: Vec<RawNode> = serde_saphyr::from_multiple_with_options(text, options)?;
    Ok(raw.into_iter().map(|raw| node(raw, text)).collect())
}

fn syntax_error(error: &serde_saphyr::Error, text: &str) -> SyntaxError {
    let mut position = error.location().map_or(Position { line: 1, column: 1 }, position_of);
    let message = match error.without_snippet() {
        Error::DuplicateMappingKey { key: Some(key), .. } => {
            format!("the field \"{key}\" occurs twice; remove one of them")
        }
        Error::NonFiniteFloat { value, .. } => format!("expected a finite number, found {value}"),
        Error::UnknownAnchor { .. } => "this alias has no anchor; define it above with `&`".to_owned(),
        Error::Budget { .. } => {
            "this file has too many values (the limit is 1,000,000, in 100,000 apps); aliases inside aliases multiply"
                .to_owned()
        }
        other => {
            let rendered = other.to_string();
            let parser_message = first_sentence(&rendered);
            position = syntax_hints::tab_position(parser_message, text).unwrap_or(position);
            syntax_hints::explain(parser_message)
        }
    };
    SyntaxError { position, message }
}

/// Removes the position from the parser's message.
fn first_sentence(rendered: &str) -> &str {
    let line = rendered.lines().next().unwrap_or_default();
    let sentence = line.split(" at line ").next().unwrap_or(line);
    sentence.trim_start_matches("error: ").trim_end_matches([':', ',', ' '])
}

fn position_of(location: Location) -> Position {
    Position { line: location.line().max(1), column: location.column().max(1) }
}

fn node(raw: RawNode, text: &str) -> YamlNode {
    let Tagged(value, tag) = raw.value;
    let value = match value {
        Raw::Null => YamlValue::Null,
        Raw::Plain(shown) => YamlValue::Plain(original_text(raw.defined, text).unwrap_or(shown)),
        Raw::Text(text) => YamlValue::Text(text),
        Raw::List(items) => YamlValue::List(items.into_iter().map(|item| node(item, text)).collect()),
        Raw::Map(entries) => {
            YamlValue::Map(entries.into_iter().map(|(key, value)| (node(key, text), node(value, text))).collect())
        }
    };
    YamlNode { position: position_of(raw.referenced), value, tag }
}

/// Returns a scalar's text in the file.
fn original_text(location: Location, text: &str) -> Option<String> {
    let start = usize::try_from(location.span().byte_offset()?).ok()?;
    let length = usize::try_from(location.span().byte_len()?).ok()?;
    let original = text.get(start..start.checked_add(length)?)?.trim();
    (!original.is_empty()).then(|| original.to_owned())
}

type RawNode = Spanned<Tagged<Raw>>;

enum Raw {
    Null,
    Plain(String),
    Text(String),
    List(Vec<RawNode>),
    Map(Vec<(RawNode, RawNode)>),
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = Raw;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Raw, E> {
        Ok(Raw::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Raw, E> {
        Ok(Raw::Plain(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Raw, E> {
        Ok(Raw::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Raw, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            items.push(item);
        }
        Ok(Raw::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Raw, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(Raw::Map(entries))
    }
}

impl YamlNode {
    /// Describes the value in an error message.
    pub fn description(&self) -> String {
        match &self.value {
            YamlValue::Null => "nothing".to_owned(),
            YamlValue::Plain(text) => shorten(text),
            YamlValue::Text(text) => format!("\"{}\"", shorten(text)),
            YamlValue::List(_) => "a list".to_owned(),
            YamlValue::Map(_) => "a block of fields".to_owned(),
        }
    }
}

/// Returns at most 60 characters, without line breaks.
pub fn shorten(text: &str) -> String {
    const MAX: usize = 60;
    let clean: String =
        text.chars().take(MAX).map(|c| if c.is_control() { c.escape_debug().to_string() } else { c.into() }).collect();
    if text.chars().count() > MAX { format!("{clean}...") } else { clean }
}
