//! Raw mode of the local terminal while a remote program uses it.

use std::io::IsTerminal;

use bellows_proto::types::Window;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

use crate::failure::Failure;

/// Restores the terminal's settings when dropped.
pub struct RawTerminal(Termios);

impl RawTerminal {
    /// Sends every key to the program. Returns nothing if standard input is not a terminal.
    pub fn enable() -> Result<Option<Self>, Failure> {
        let stdin = std::io::stdin();
        if !stdin.is_terminal() {
            return Ok(None);
        }
        let failed = |error| Failure::failed(format!("cannot switch the terminal to raw mode: {error}"));
        let before = tcgetattr(&stdin).map_err(failed)?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(&stdin, OptionalActions::Now, &raw).map_err(failed)?;
        Ok(Some(Self(before)))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // Fails only if the terminal was closed.
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Returns the terminal's size, or 80 x 24 without a terminal.
#[expect(clippy::disallowed_methods, reason = "prints nothing")]
pub fn window() -> Window {
    let sizes = [tcgetwinsize(std::io::stdout()), tcgetwinsize(std::io::stdin()), tcgetwinsize(std::io::stderr())];
    let size = sizes.into_iter().flatten().find(|size| size.ws_col > 0 && size.ws_row > 0);
    size.map_or(Window { columns: 80, rows: 24 }, |size| Window {
        columns: size.ws_col.into(),
        rows: size.ws_row.into(),
    })
}
