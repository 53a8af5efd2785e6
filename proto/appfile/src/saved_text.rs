//! Reads text as editors and shells save it: with a byte order mark, in UTF-16, or with the line ends of Windows.

use encoding_rs::{Encoding, UTF_8};

/// Returns the text without a byte order mark, which UTF-16 must have. `None` for binary data and for other encodings.
pub fn decode(bytes: &[u8]) -> Option<String> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    (!is_malformed && !text.contains('\0')).then(|| text.into_owned())
}

/// As [`decode`], but replaces invalid bytes. For formats such as PEM, whose comments may be in any encoding.
pub fn decode_lossy(bytes: &[u8]) -> String {
    UTF_8.decode(bytes).0.into_owned()
}

/// Drops the line ends after a single line, which is a password. Longer texts, such as keys, need theirs.
pub fn secret_value(text: &str) -> &str {
    let line = text.trim_end_matches(['\r', '\n']);
    if line.contains('\n') { text } else { line }
}

/// Returns whether [`for_replica`] can change a file that begins with `start`.
pub fn may_change(start: &[u8], path: &str) -> bool {
    Encoding::for_bom(start).is_some() || is_script(start, path)
}

/// Shells and cron take a carriage return for a part of the command. Other files keep theirs, because some formats require it.
pub fn is_script(start: &[u8], path: &str) -> bool {
    let start = start.strip_prefix("\u{feff}".as_bytes()).unwrap_or(start);
    is_for_cron(path) || start.starts_with(b"#!") || path.ends_with(".sh") || path.ends_with(".env")
}

fn is_for_cron(path: &str) -> bool {
    ["/etc/cron", "/var/spool/cron/"].iter().any(|place| path.starts_with(place))
}

/// Returns the bytes for a file at `path` in a replica.
pub fn for_replica(bytes: Vec<u8>, path: &str) -> Vec<u8> {
    let Some(mut text) = decode(&bytes) else { return bytes };
    // An XML file names its encoding itself.
    if text.starts_with("<?xml") {
        return bytes;
    }
    if is_script(text.as_bytes(), path) {
        text = text.replace("\r\n", "\n");
    }
    // Debian's cron ignores a file whose last line has no end.
    if is_for_cron(path) && !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    text.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_same_from_every_editor() {
        let saved: [&[u8]; 6] =
            [b"a b", b"a b\n\n", b"a b\r", b"\xEF\xBB\xBFa b\r\n", b"\xFF\xFEa\0 \0b\0\r\0\n\0", b"\xFE\xFF\0a\0 \0b"];
        for bytes in saved {
            assert_eq!(decode(bytes).as_deref().map(secret_value), Some("a b"), "{bytes:?}");
        }
        assert_eq!(secret_value("first\nsecond\n"), "first\nsecond\n");
    }

    #[test]
    fn invalid_bytes_are_refused() {
        let invalid: [&[u8]; 5] = [b"caf\xE9", b"\xEF\xBB\xBF\xE9", b"\xFF\xFEa\0b", b"\xFF\xFE\0\xD8", b"a\0b\0"];
        for bytes in invalid {
            assert_eq!(decode(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn only_what_would_break_a_file_is_changed() {
        let cases: [(&str, &[u8], &[u8]); 6] = [
            ("/start", b"\xEF\xBB\xBF#!/bin/sh\r\ntrue\r\n", b"#!/bin/sh\ntrue\n"),
            ("/etc/cron.d/nightly", b"a\r\nb", b"a\nb\n"),
            ("/etc/app.conf", b"\xFF\xFEa\0", b"a"),
            ("/errors/503.http", b"HTTP/1.0 503\r\n\r\n", b"HTTP/1.0 503\r\n\r\n"),
            ("/latin.txt", b"caf\xE9\r\n", b"caf\xE9\r\n"),
            ("/installer.sh", b"#!/bin/sh\n\0\r\n", b"#!/bin/sh\n\0\r\n"),
        ];
        for (path, saved, expected) in cases {
            assert_eq!(for_replica(saved.to_vec(), path), expected, "{path}");
        }
    }
}
