//! Helpers for conversions from protobuf messages. Each rejection names the field with its full path.

/// A field of a received message that cannot be converted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct InvalidField {
    field: String,
    problem: String,
}

type Result<T> = std::result::Result<T, InvalidField>;

/// Limit of texts that are only shown to people, such as reasons and error messages.
const MAX_TEXT_BYTES: usize = 4 << 10;

impl InvalidField {
    pub fn new(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self { field: field.into(), problem: problem.into() }
    }

    /// Reports an enum value that this version does not know.
    pub fn unknown_value(field: &str, value: i32) -> Self {
        Self::new(field, format!("value {value} is unknown to this version; the sender may be newer"))
    }

    /// Prefixes the path with the enclosing field.
    pub fn within(self, outer: impl std::fmt::Display) -> Self {
        let separator = if self.field.starts_with('[') { "" } else { "." };
        Self { field: format!("{outer}{separator}{}", self.field), problem: self.problem }
    }
}

/// Returns the value of a field that must be present.
pub fn required<T>(field: &str, value: Option<T>) -> Result<T> {
    value.ok_or_else(|| InvalidField::new(field, "is missing"))
}

/// Converts a field that must be present.
pub fn convert_required<M, T>(field: &str, message: Option<M>) -> Result<T>
where
    T: TryFrom<M>,
    InvalidField: From<T::Error>,
{
    T::try_from(required(field, message)?).map_err(|error| InvalidField::from(error).within(field))
}

/// Converts every element of a list.
pub fn convert_all<M, T>(field: &str, messages: Vec<M>) -> Result<Vec<T>>
where
    T: TryFrom<M>,
    InvalidField: From<T::Error>,
{
    convert_each(field, messages, |message| Ok(T::try_from(message)?))
}

/// Converts every element with `convert`; a rejection names the element's index.
pub fn convert_each<M, T>(field: &str, messages: Vec<M>, convert: impl Fn(M) -> Result<T>) -> Result<Vec<T>> {
    let convert = |(index, message)| convert(message).map_err(|error| error.within(format!("{field}[{index}]")));
    messages.into_iter().enumerate().map(convert).collect()
}

impl From<InvalidField> for tonic::Status {
    fn from(error: InvalidField) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

impl From<std::convert::Infallible> for InvalidField {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}

/// Rejects text that is too long for logs and tables, or that contains control characters.
pub fn check_text(field: &str, text: &str, max_bytes: usize) -> Result<()> {
    check_length(field, text, max_bytes)?;
    if text.chars().any(char::is_control) {
        return Err(InvalidField::new(field, "contains control characters; remove them"));
    }
    Ok(())
}

/// Rejects lists that are too long, before their elements are converted.
pub fn check_count(field: &str, count: usize, max: usize) -> Result<()> {
    match count <= max {
        true => Ok(()),
        false => Err(InvalidField::new(field, format!("has {count} elements; the limit is {max}"))),
    }
}

/// Converts a port number. Zero passes: some fields use it for "none".
pub fn port_number(field: &str, number: u32) -> Result<u16> {
    u16::try_from(number).map_err(|_| InvalidField::new(field, format!("{number} is not a port; ports are 1 to 65535")))
}

/// Cuts a text for people at [`MAX_TEXT_BYTES`], on a character boundary.
pub fn truncated(mut text: String) -> String {
    text.truncate(start_of(&text, MAX_TEXT_BYTES).len());
    text
}

/// Returns the whole characters within the first `max_bytes`.
pub fn start_of(text: &str, max_bytes: usize) -> &str {
    &text[..(0..=text.len().min(max_bytes)).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0)]
}

/// Checks text that may have several lines.
pub fn check_length(field: &str, text: &str, max_bytes: usize) -> Result<()> {
    match text.len() {
        length if length > max_bytes => {
            Err(InvalidField::new(field, format!("has {length} bytes; the limit is {max_bytes}")))
        }
        _ => Ok(()),
    }
}
