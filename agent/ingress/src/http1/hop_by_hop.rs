//! Header fields that belong to one connection and are not forwarded (RFC 9110, section 7.6.1).

use std::ops::Range;

/// The content of all `Connection` fields of a message.
#[derive(Debug, Default)]
pub(crate) struct ConnectionOptions {
    pub(crate) close: bool,
    pub(crate) keep_alive: bool,
    pub(crate) upgrade: bool,
    /// Positions of values that name other fields.
    named: Vec<Range<u32>>,
}

impl ConnectionOptions {
    /// Adds the value of a `Connection` field. `position` is its place in the bytes of the message.
    pub(crate) fn add(&mut self, value: &[u8], position: Range<u32>) {
        for option in list_items(value) {
            match option {
                option if option.eq_ignore_ascii_case(b"close") => self.close = true,
                option if option.eq_ignore_ascii_case(b"keep-alive") => self.keep_alive = true,
                option if option.eq_ignore_ascii_case(b"upgrade") => self.upgrade = true,
                _ => {
                    if self.named.last() != Some(&position) {
                        self.named.push(position.clone());
                    }
                }
            }
        }
    }

    /// Tells whether the connection stays open after the message.
    pub(crate) fn keeps_alive(&self, http10: bool) -> bool {
        !self.close && (!http10 || self.keep_alive)
    }

    /// Tells whether the sender limited a field to its connection. `Content-Length` cannot be removed this way, because it frames the body.
    pub(crate) fn names(&self, name: &[u8], message: &[u8]) -> bool {
        let value = |position: &Range<u32>| &message[position.start as usize..position.end as usize];
        let named = |position| list_items(value(position)).any(|option| option.eq_ignore_ascii_case(name));
        !self.named.is_empty() && !name.eq_ignore_ascii_case(b"content-length") && self.named.iter().any(named)
    }
}

fn list_items(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii).filter(|item| !item.is_empty())
}

/// Tells whether a field always belongs to one connection. Compares the length first, because this runs for each field.
pub(crate) fn is_hop_by_hop(name: &[u8]) -> bool {
    match name.len() {
        2 => name.eq_ignore_ascii_case(b"te"),
        7 => name.eq_ignore_ascii_case(b"upgrade"),
        10 => name.eq_ignore_ascii_case(b"connection") || name.eq_ignore_ascii_case(b"keep-alive"),
        14 => name.eq_ignore_ascii_case(b"http2-settings"),
        16 => name.eq_ignore_ascii_case(b"proxy-connection"),
        17 => name.eq_ignore_ascii_case(b"transfer-encoding"),
        18 => name.eq_ignore_ascii_case(b"proxy-authenticate"),
        19 => name.eq_ignore_ascii_case(b"proxy-authorization"),
        _ => false,
    }
}
