//! Reads a password without showing it.

use std::io::{self, IsTerminal, Read};

use crate::failure::Failure;

/// More than the controller accepts.
const MAX_BYTES: u64 = 64 << 10;

/// `what` is "password" or "passphrase", as in the name of the flag.
pub fn read(what: &str, from_stdin: bool) -> Result<String, Failure> {
    let password = match from_stdin {
        true => io::read_to_string(io::stdin().take(MAX_BYTES)),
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
