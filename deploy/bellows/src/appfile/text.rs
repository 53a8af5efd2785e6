//! Reads app files as text: UTF-8, or UTF-16 as some Windows editors write it.

use std::io::Read;
use std::path::Path;

use bellows_appfile::saved_text;

use crate::failure::{Failure, FailureKind};

/// Holds some 20,000 apps.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// Reads a file; `-` is standard input. `name` is for error messages.
pub fn read(path: &Path, name: &str) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = match path.to_str() {
        Some("-") => std::io::stdin().lock().take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes),
        _ => std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)),
    };
    read.map_err(|error| unreadable(name, &error))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(Failure::usage(format!("{name} is too large: an app file has at most {MAX_FILE_BYTES} bytes"))
            .hint("check the path, or split the file"));
    }
    saved_text::decode(&bytes).ok_or_else(|| not_text(name, &bytes))
}

fn unreadable(name: &str, error: &std::io::Error) -> Failure {
    let kind = match error.kind() {
        std::io::ErrorKind::NotFound => FailureKind::NotFound,
        _ => FailureKind::Usage,
    };
    Failure::new(kind, format!("cannot read {name}: {error}")).hint("check the path; `-f -` reads standard input")
}

fn not_text(name: &str, bytes: &[u8]) -> Failure {
    let place = |at: usize| {
        let line = bytes[..at].iter().filter(|byte| **byte == b'\n').count() + 1;
        let column = bytes[..at].iter().rev().take_while(|byte| **byte != b'\n').count() + 1;
        format!("line {line}, column {column} has the byte 0x{:02x}", bytes[at])
    };
    if let Some(at) = bytes.iter().position(|byte| *byte == 0) {
        let cause = "a binary file, or UTF-16 that is damaged or has no byte order mark";
        return Failure::usage(format!("{name} is {cause}: {}", place(at)))
            .hint("save the file as UTF-8, or check the path; `bellows image load` loads images");
    }
    let at = str::from_utf8(bytes).err().map_or(0, |error| error.valid_up_to());
    Failure::usage(format!("{name} is not in UTF-8: {}", place(at)))
        .hint(format!("save the file as UTF-8 in your editor, or convert it: iconv -f WINDOWS-1252 -t UTF-8 {name}"))
}
