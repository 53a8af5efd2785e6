//! Reads a password without showing it.

use std::io::{self, IsTerminal, Read};

use bellows_appfile::saved_text;

use crate::failure::Failure;

/// More than the controller accepts.
const MAX_BYTES: u64 = 64 << 10;

/// `what` is "password" or "passphrase", as in the name of the flag.
pub fn read(what: &str, from_stdin: bool) -> Result<String, Failure> {
    let password = match from_stdin {
        true => read_text(),
        false if io::stdin().is_terminal() => rpassword::prompt_password(format!("Enter the {what}: ")),
        false => {
            return Err(Failure::usage(format!("cannot ask for the {what} without a terminal"))
                .hint(format!("pass it with --{what}-stdin")));
        }
    };
    let password = password.map_err(|error| Failure::usage(format!("cannot read the {what}: {error}")))?;
    match password.trim_end_matches(['\r', '\n']) {
        "" => Err(Failure::usage(format!("the {what} is empty"))),
        password => Ok(password.to_owned()),
    }
}

fn read_text() -> io::Result<String> {
    let mut bytes = Vec::new();
    io::stdin().take(MAX_BYTES).read_to_end(&mut bytes)?;
    saved_text::decode(&bytes).ok_or_else(|| io::Error::other("it is not text in UTF-8; convert it"))
}
