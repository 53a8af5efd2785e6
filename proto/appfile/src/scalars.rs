//! Formats of single values: texts, names, keywords, numbers and quantities.

use bellows_types::app::bounds::{self, Bounds, is_label_key, is_name};
use bellows_types::pool::HourlyPrice;
use serde_json::{Value, json};

use super::block::{Field, Problems};
use super::units::{self, suggestions};
use super::value_format::ValueFormat;
use super::yaml::{YamlValue, shorten};
use super::{print, schema};

pub fn read_text(field: &Field<'_>, problems: &mut Problems<'_>) -> Option<String> {
    match &field.node.value {
        YamlValue::Text(text) | YamlValue::Plain(text) if text.contains('\0') => {
            field.reject(problems, "contains a NUL character")
        }
        YamlValue::Text(text) | YamlValue::Plain(text) => Some(text.clone()),
        _ => field.expected(problems, "text"),
    }
}

/// Accepts numbers and booleans too, as written.
pub fn scalar() -> ValueFormat<String> {
    ValueFormat::new(read_text, |text| print::text(text), scalar_schema(json!({ "type": "string" })))
        .named("Scalar", "Text, a number or a boolean, used as written")
}

/// Returns a schema that accepts numbers, booleans, and the texts of `text`.
pub fn scalar_schema(text: Value) -> Value {
    json!({ "anyOf": [text, { "type": "number", "format": "double" }, { "type": "boolean" }] })
}

/// Accepts any text. `pattern` is only for the schema: the caller adds a check that is as strict and has a helpful message.
pub fn text(pattern: &str) -> ValueFormat<String> {
    ValueFormat::new(read_text, |text| print::text(text), json!({ "type": "string", "pattern": pattern }))
}

/// As [`text`], but rejects unquoted numbers and booleans, which are rarely meant as names.
fn text_not_number(pattern: &str) -> ValueFormat<String> {
    text(pattern).check(|text, field, problems| match &field.node.value {
        YamlValue::Plain(_) => {
            let written = shorten(&text);
            field.reject(
                problems,
                format!("expected text, found {written}; if that is the name, write it in quotes: \"{written}\""),
            )
        }
        _ => Some(text),
    })
}

/// The pattern of a [`non_empty_text`] without further checks.
pub const NOT_BLANK: &str = r"\S";

/// As [`text`], but rejects blank texts, unquoted numbers and booleans.
pub fn non_empty_text(pattern: &str) -> ValueFormat<String> {
    text_not_number(pattern).check(|text, field, problems| match text.trim().is_empty() {
        true => field.reject(problems, "is empty"),
        false => Some(text),
    })
}

impl ValueFormat<String> {
    /// Rejects texts for which `parse` fails. Its error completes a sentence that begins with the field's name.
    pub fn parsed_by<T: 'static>(self, parse: fn(&str) -> Result<T, String>) -> Self {
        self.check(move |text, field, problems| match parse(&text) {
            Ok(_) => Some(text),
            Err(problem) => field.reject(problems, problem),
        })
    }

    /// Rejects other texts with the message `"TEXT" {complaint}`.
    pub fn only(self, is_valid: fn(&str) -> bool, complaint: &'static str) -> Self {
        self.check(move |text, field, problems| match is_valid(&text) {
            true => Some(text),
            false => field.reject(problems, format!("\"{}\" {complaint}", shorten(&text))),
        })
    }
}

/// The name of an app, tenant or port.
pub fn name() -> ValueFormat<String> {
    text_not_number("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$").only(
        is_name,
        "is not a valid name; expected lower-case letters, digits and dashes, at most 63, starting and ending with a letter or digit, \
         for example web",
    )
}

pub fn project_name() -> ValueFormat<String> {
    text_not_number("^[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?$").only(
        bellows_types::app::names::is_project_name,
        "is not a valid name; expected at most 63 lower-case letters and digits, with dashes and underscores between them",
    )
}

/// The key of a node label.
pub fn label_key() -> ValueFormat<String> {
    text_not_number("^[A-Za-z0-9._/-]{1,63}$").only(
        is_label_key,
        "is not a valid label; expected letters, digits, dashes, dots, underscores and slashes, at most 63, for example zone",
    )
}

/// Returns a check for [`ValueFormat::check`] that rejects other texts with the message `expected {expected}, found ...`.
pub fn expect(
    is_valid: fn(&str) -> bool,
    expected: &'static str,
) -> impl Fn(String, &Field<'_>, &mut Problems<'_>) -> Option<String> {
    move |text, field, problems| if is_valid(&text) { Some(text) } else { field.expected(problems, expected) }
}

pub fn boolean() -> ValueFormat<bool> {
    ValueFormat::new(
        |field, problems| match &field.node.value {
            YamlValue::Plain(text) if text.eq_ignore_ascii_case("true") => Some(true),
            YamlValue::Plain(text) if text.eq_ignore_ascii_case("false") => Some(false),
            _ => field.expected(problems, "true or false"),
        },
        bool::to_string,
        json!({ "type": "boolean" }),
    )
}

/// One of several keywords, each with the value that it stands for.
pub fn keyword<V: Clone + PartialEq + 'static>(keywords: &[(&'static str, V)]) -> ValueFormat<V> {
    let names: Vec<&str> = keywords.iter().map(|(name, _)| *name).collect();
    let expected = names.join(" or ");
    let readable = keywords.to_vec();
    let printable = keywords.to_vec();
    ValueFormat::new(
        move |field, problems| {
            let found = match &field.node.value {
                YamlValue::Text(text) | YamlValue::Plain(text) => readable.iter().find(|(name, _)| name == text),
                _ => None,
            };
            found.map(|(_, value)| value.clone()).or_else(|| field.expected(problems, &expected))
        },
        move |value| {
            printable.iter().find(|(_, known)| known == value).map_or("unspecified", |(name, _)| name).to_owned()
        },
        json!({ "type": "string", "enum": names }),
    )
}

/// As [`keyword`], with a description of each keyword for the schema.
pub fn described_keyword<V: Clone + PartialEq + 'static>(keywords: &[(&'static str, V, &str)]) -> ValueFormat<V> {
    let values: Vec<_> = keywords.iter().map(|(name, value, _)| (*name, value.clone())).collect();
    let forms: Vec<_> = keywords.iter().map(|(name, _, description)| keyword_schema(name, description)).collect();
    keyword(&values).map_schema(move |_| json!({ "oneOf": forms }))
}

pub fn keyword_schema(keyword: &str, description: &str) -> Value {
    schema::described(description, json!({ "type": "string", "const": keyword }))
}

/// `u32` or `u64`.
pub trait Unsigned: Copy + Into<u64> + TryFrom<u64> + 'static {}

impl Unsigned for u32 {}
impl Unsigned for u64 {}

/// A whole number. `example` is for error messages, as in all formats with bounds.
pub fn integer<V: Unsigned>(bounds: Bounds, example: &'static str) -> ValueFormat<V> {
    let Bounds { min, max } = bounds;
    ValueFormat::new(
        move |field, problems| {
            let number = match &field.node.value {
                YamlValue::Plain(text) => text.replace('_', "").parse().ok(),
                _ => None,
            };
            number.and_then(|number| within(bounds, number)).or_else(|| {
                field.expected(problems, &format!("a whole number from {min} to {max}, for example {example}"))
            })
        },
        |number: &V| (*number).into().to_string(),
        json!({ "type": "integer", "format": format!("uint{}", size_of::<V>() * 8), "minimum": min, "maximum": max }),
    )
}

fn within<V: Unsigned>(bounds: Bounds, number: u64) -> Option<V> {
    V::try_from(number).ok().filter(|_| bounds.contains(number))
}

pub fn port_number() -> ValueFormat<u32> {
    integer(bounds::PORT, "8080").with_schema(json!({ "format": "uint16" }))
}

/// A duration in milliseconds.
pub fn duration(bounds: Bounds, example: &'static str) -> ValueFormat<u64> {
    const DURATION: Quantity = Quantity {
        kind: "a duration",
        parse: units::duration_ms,
        suggest: suggestions::duration,
        show: units::show_ms,
        print: print::duration,
    };
    DURATION.format(bounds, example, json!({ "type": "string", "pattern": "^([0-9]+(ms|s|m|min|h|d))+$" }))
}

/// A size in bytes.
pub fn size(bounds: Bounds, example: &'static str) -> ValueFormat<u64> {
    const SIZE: Quantity = Quantity {
        kind: "a size",
        parse: units::bytes,
        suggest: suggestions::size,
        show: units::show_bytes,
        print: print::size,
    };
    let text = json!({ "type": "string", "pattern": r"^[0-9]+(\.[0-9]+)?(B|[kKMGT]B?|[KMGT]iB?)?$" });
    let number = json!({ "type": "integer", "format": "uint64", "minimum": 0 });
    SIZE.format(bounds, example, json!({ "anyOf": [text, number] })).named("Size", "A size in bytes")
}

/// An amount of CPU in thousandths.
pub fn cpu() -> ValueFormat<u64> {
    const CPU: Quantity = Quantity {
        kind: "an amount of CPU",
        parse: units::cpu_milli,
        suggest: suggestions::cpu,
        show: units::show_cpu,
        print: |milli| format!("{milli}m"),
    };
    let Bounds { min, max } = bounds::CPU_MILLI;
    let text = json!({ "type": "string", "pattern": r"^([0-9]+m|[0-9]+(\.[0-9]+)?)$" });
    let number =
        json!({ "type": "number", "format": "double", "minimum": min as f64 / 1_000.0, "maximum": max / 1_000 });
    CPU.format(bounds::CPU_MILLI, "250m", json!({ "anyOf": [text, number] })).named("Cpu", "An amount of CPU")
}

/// A percentage in permille.
pub fn percent(bounds: Bounds, example: &'static str) -> ValueFormat<u32> {
    const PERCENTAGE: Quantity = Quantity {
        kind: "a percentage",
        parse: units::permille,
        suggest: suggestions::percentage,
        show: units::show_permille,
        print: units::show_permille,
    };
    PERCENTAGE.format(bounds, example, json!({ "type": "string", "pattern": r"^[0-9]+(\.[0-9]+)?%$" }))
}

/// A price for one hour, without a currency.
pub fn hourly_price() -> ValueFormat<HourlyPrice> {
    const PRICE: Quantity = Quantity {
        kind: "the price of one hour as a number",
        parse: units::price_millionths,
        suggest: |text| {
            Some(text.trim_matches(|symbol: char| !symbol.is_ascii_digit() && symbol != '.').replace(',', "."))
        },
        show: |millionths| HourlyPrice(millionths).to_string(),
        print: |millionths| HourlyPrice(millionths).to_string(),
    };
    let bounds = Bounds { min: 1, max: 1_000_000 * HourlyPrice::UNIT };
    let millionths = PRICE.format::<u64>(bounds, "0.05", json!({ "type": "number", "exclusiveMinimum": 0 }));
    millionths.convert(HourlyPrice, |price| price.0)
}

/// A number with a unit.
#[derive(Clone, Copy)]
struct Quantity {
    kind: &'static str,
    parse: fn(&str) -> Result<u64, String>,
    /// Corrects a text that `parse` rejects.
    suggest: fn(&str) -> Option<String>,
    /// Formats for messages, and may round.
    show: fn(u64) -> String,
    /// Formats exactly.
    print: fn(u64) -> String,
}

impl Quantity {
    fn format<V: Unsigned>(self, bounds: Bounds, example: &'static str, schema: Value) -> ValueFormat<V> {
        ValueFormat::new(
            move |field, problems| self.read(bounds, example, field, problems),
            move |amount: &V| (self.print)((*amount).into()),
            schema,
        )
    }

    fn read<V: Unsigned>(
        self,
        bounds: Bounds,
        example: &str,
        field: &Field<'_>,
        problems: &mut Problems<'_>,
    ) -> Option<V> {
        let Self { kind, parse, suggest, show, .. } = self;
        let text = match &field.node.value {
            YamlValue::Text(text) | YamlValue::Plain(text) => text.as_str(),
            _ => "",
        };
        let valid_amount = |text: &str| within::<V>(bounds, parse(text).ok()?);
        if let Some(amount) = valid_amount(text) {
            return Some(amount);
        }
        let expected = format!("{kind} from {} to {}, for example {example}", show(bounds.min), show(bounds.max));
        match suggest(text).filter(|text| valid_amount(text).is_some()) {
            Some(suggestion) => {
                let found = field.node.description();
                field.reject(problems, format!("expected {expected}, found {found}; did you mean {suggestion}?"))
            }
            None => field.expected(problems, &expected),
        }
    }
}
