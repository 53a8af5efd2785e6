//! The headers that an agent sends to a source over HTTP.

use serde::{Deserialize, Serialize};

use super::{MAX_SOURCE_TEXT_BYTES, SourceOptions};
use crate::app::health::is_header;

const MAX_HEADERS: usize = 16;
const MAX_NAME_BYTES: usize = 128;
/// These change how the request or its answer is framed or encoded.
const RESERVED: [&str; 9] = [
    "accept-encoding",
    "connection",
    "content-length",
    "expect",
    "range",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceHeader {
    pub name: String,
    pub value: HeaderContent,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeaderContent {
    Text(String),
    /// The name of the secret that holds the value.
    Secret(String),
}

impl SourceHeader {
    pub fn secret(&self) -> Option<&str> {
        match &self.value {
            HeaderContent::Text(_) => None,
            HeaderContent::Secret(name) => Some(name),
        }
    }
}

/// Returns what is wrong with the headers, and what to do. Values may be credentials, so the texts repeat none.
pub fn header_problem(options: &SourceOptions) -> Option<(String, &'static str)> {
    if options.headers.len() > MAX_HEADERS {
        return Some((format!("has more than {MAX_HEADERS} headers"), "remove some"));
    }
    (0..options.headers.len()).find_map(|index| problem_at(options, index))
}

fn problem_at(options: &SourceOptions, index: usize) -> Option<(String, &'static str)> {
    let SourceHeader { name, value } = &options.headers[index];
    // An invalid name may be a whole header line, with its value.
    if !is_header(name, "") || name.len() > MAX_NAME_BYTES {
        let problem = format!("has an invalid name in header number {}", index + 1);
        return Some((problem, "use up to 128 letters, digits and dashes"));
    }

    let is_named = |other: &str| name.eq_ignore_ascii_case(other);
    let has_credentials =
        options.username.is_some() || options.password_secret.is_some() || options.token_secret.is_some();
    let (problem, advice) = match value {
        _ if RESERVED.into_iter().any(is_named) => (", which Bellows controls", "remove it"),
        _ if options.headers[..index].iter().any(|earlier| is_named(&earlier.name)) => (" twice", "remove one"),
        _ if has_credentials && is_named("authorization") => {
            (" beside `username`, `password` or `token`", "remove one")
        }
        HeaderContent::Text(text) if !is_header(name, text) || text.len() > MAX_SOURCE_TEXT_BYTES => {
            (" with an invalid value", "use one line of at most 4 KiB of visible ASCII characters")
        }
        _ => return None,
    };
    Some((format!("has header {name}{problem}"), advice))
}
