//! Reads a password without showing it.

use std::io::{self, IsTerminal, Read};

use crate::failure::Failure;

/// More than the controller accepts.
const MAX_BYTES: u64 = 64 << 10;

pub fn read(from_stdin: bool) -> Result<String, Failure> {
    let password = match from_stdin {
        true => io::read_to_string(io::stdin().take(MAX_BYTES)),
        false if io::stdin().is_terminal() => rpassword::prompt_password("Password: "),
        false => {
            return Err(
                Failure::usage("cannot ask for the password without a terminal").hint("pass it with --password-stdin")
            );
        }
    };
    let password = password.map_err(|error| Failure::usage(format!("cannot read the password: {error}")))?;
    match password.trim_end_matches(['\r', '\n']) {
        "" => Err(Failure::usage("the password is empty")),
        password => Ok(password.to_owned()),
    }
}
