//! The fields that tell an app about its client: `X-Forwarded-For`, `X-Forwarded-Proto`, `X-Forwarded-Host` and `Forwarded` (RFC 7239).

use std::io::Write;
use std::net::IpAddr;

use super::request::{ClientInfo, is_valid_host};
use crate::calls::callers::CallerIdentity;

/// Which of these fields the ingress accepts from the sender of a request. It always keeps `X-Forwarded-For`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderTrust {
    Untrusted,
    /// An app of the called app's tenant: `X-Forwarded-Proto` and `X-Forwarded-Host`. `Forwarded` is replaced, because it names the caller.
    SameTenant,
    /// A trusted proxy: all of them.
    Proxy,
}

/// Tells whether [`ForwardedFields`] writes this field.
pub(super) fn is_forwarded_field(name: &[u8]) -> bool {
    match name.len() {
        9 => name.eq_ignore_ascii_case(b"forwarded"),
        15 => name.eq_ignore_ascii_case(b"x-forwarded-for"),
        16 => name.eq_ignore_ascii_case(b"x-forwarded-host"),
        17 => name.eq_ignore_ascii_case(b"x-forwarded-proto"),
        _ => false,
    }
}

pub(super) struct ForwardedFields<'b, F> {
    /// Names and values of all fields of the received request.
    pub(super) received: F,
    pub(super) host: &'b [u8],
    pub(super) client: ClientInfo,
}

/// What a client asked for.
#[derive(Clone, Copy)]
pub(super) struct RequestOrigin<'b> {
    pub(super) proto: &'b [u8],
    host: &'b [u8],
}

impl<'b, F: Iterator<Item = (&'b [u8], &'b [u8])> + Clone> ForwardedFields<'b, F> {
    pub(super) fn write(&self, caller: Option<&CallerIdentity>, into: &mut Vec<u8>) {
        into.extend_from_slice(b"X-Forwarded-For: ");
        write_earlier(self.values(b"x-forwarded-for"), into);
        write_address(self.client.address, into);
        into.extend_from_slice(b"\r\n");
        if self.client.trust == SenderTrust::Untrusted {
            let RequestOrigin { proto, host } = self.own_origin();
            for part in [b"X-Forwarded-Proto: ", proto, b"\r\nX-Forwarded-Host: ", host, b"\r\nForwarded: "] {
                into.extend_from_slice(part);
            }
            self.write_element(caller, self.own_origin(), into);
        } else {
            self.write_trusted(caller, into);
        }
    }

    /// Most proxies write only one of the two forms, and most frameworks read only one. So a missing form gets the values of the other.
    fn write_trusted(&self, caller: Option<&CallerIdentity>, into: &mut Vec<u8>) {
        let origin = self.origin();
        self.write_kept(b"X-Forwarded-Proto", origin.proto, into);
        self.write_kept(b"X-Forwarded-Host", origin.host, into);
        into.extend_from_slice(b"Forwarded: ");
        write_earlier(self.earlier_elements(), into);
        let is_first = self.earlier_elements().next().is_none();
        self.write_element(caller, if is_first { origin } else { self.own_origin() }, into);
    }

    /// Writes the received values of a field as one list, or `default` if there are none.
    fn write_kept(&self, name: &'static [u8], default: &[u8], into: &mut Vec<u8>) {
        let mut values = self.values(name);
        for part in [name, b": ", values.next().unwrap_or(default)] {
            into.extend_from_slice(part);
        }
        for value in values {
            into.extend_from_slice(b", ");
            into.extend_from_slice(value);
        }
        into.extend_from_slice(b"\r\n");
    }

    /// Writes this ingress's element of `Forwarded`, and ends the field.
    fn write_element(&self, caller: Option<&CallerIdentity>, origin: RequestOrigin<'_>, into: &mut Vec<u8>) {
        into.extend_from_slice(b"for=");
        match (caller, self.client.address) {
            // RFC 7239 allows names that begin with an underscore.
            (Some(caller), _) => {
                ["_", &caller.name, ".", &caller.tenant].iter().for_each(|part| into.extend_from_slice(part.as_bytes()))
            }
            (None, address @ IpAddr::V4(_)) => write_address(address, into),
            (None, address @ IpAddr::V6(_)) => {
                into.extend_from_slice(b"\"[");
                write_address(address, into);
                into.extend_from_slice(b"]\"");
            }
        }
        for part in [b";proto=", origin.proto, b";host=\"", origin.host, b"\"\r\n"] {
            into.extend_from_slice(part);
        }
    }

    fn own_origin(&self) -> RequestOrigin<'b> {
        RequestOrigin { proto: if self.client.tls { b"https" } else { b"http" }, host: self.host }
    }

    /// Returns what the first proxy was asked for, as far as the sender is trusted. The values need no escaping in `Forwarded`.
    pub(super) fn origin(&self) -> RequestOrigin<'b> {
        let own = self.own_origin();
        if self.client.trust == SenderTrust::Untrusted {
            return own;
        }
        let first = |name: &'static [u8], parameter: &[u8]| {
            let listed = self.values(name).next().map(first_item);
            listed.or_else(|| parameter_value(first_item(self.earlier_elements().next()?), parameter))
        };
        let proto = first(b"x-forwarded-proto", b"proto").filter(|proto| is_scheme(proto));
        let host = first(b"x-forwarded-host", b"host").filter(|host| !host.is_empty() && is_valid_host(host));
        RequestOrigin { proto: proto.unwrap_or(own.proto), host: host.unwrap_or(own.host) }
    }

    /// Returns the values of `Forwarded` that are kept. One with an open quote is not, because it would swallow the appended element.
    fn earlier_elements(&self) -> impl Iterator<Item = &'b [u8]> {
        let is_kept = self.client.trust == SenderTrust::Proxy;
        self.values(b"forwarded").filter(move |value| is_kept && has_closed_quotes(value))
    }

    fn values(&self, wanted: &'static [u8]) -> impl Iterator<Item = &'b [u8]> {
        let named = self.received.clone().filter(move |(name, _)| name.eq_ignore_ascii_case(wanted));
        named.map(|(_, value)| value).filter(|value| !value.is_empty())
    }
}

/// Writes the start of a list, which may have been spread over several fields.
fn write_earlier<'b>(values: impl Iterator<Item = &'b [u8]>, into: &mut Vec<u8>) {
    for value in values {
        into.extend_from_slice(value);
        into.extend_from_slice(b", ");
    }
}

fn write_address(address: IpAddr, into: &mut Vec<u8>) {
    write!(into, "{address}").expect("writing to a vector does not fail");
}

fn first_item(list: &[u8]) -> &[u8] {
    list[..memchr::memchr(b',', list).unwrap_or(list.len())].trim_ascii()
}

/// Returns a parameter of an element of `Forwarded`, without its quotes.
fn parameter_value<'b>(element: &'b [u8], wanted: &[u8]) -> Option<&'b [u8]> {
    let value = element.split(|byte| *byte == b';').find_map(|pair| {
        let (name, rest) = pair.trim_ascii().split_at_checked(wanted.len())?;
        rest.strip_prefix(b"=").filter(|_| name.eq_ignore_ascii_case(wanted))
    })?;
    Some(value.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(value))
}

fn is_scheme(text: &[u8]) -> bool {
    !text.is_empty() && text.iter().all(u8::is_ascii_alphabetic)
}

fn has_closed_quotes(value: &[u8]) -> bool {
    let mut quoted = false;
    let mut bytes = value.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => quoted = !quoted,
            b'\\' if quoted => drop(bytes.next()),
            _ => {}
        }
    }
    !quoted
}
