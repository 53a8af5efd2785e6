//! What the services do for systemd.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::Command;
use std::time::Duration;

use crate::failure::Failure;

/// Tells systemd that the service is ready, so that `systemctl start` returns. Does nothing if systemd does not wait for this process.
pub fn notify_ready() {
    notify("READY=1");
}

/// Asks systemd for this much time from now on, beyond the unit's time limit for a start or a stop.
pub fn extend_timeout(time: Duration) {
    notify(&format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()));
}

/// Returns whether the whole system powers off or reboots, and not only a service stops.
pub fn is_system_stopping() -> Result<bool, Failure> {
    // Its exit code is 1 in every state except `running`.
    let output = Command::new("systemctl").arg("is-system-running").output().map_err(|error| {
        Failure::failed(format!("cannot run `systemctl is-system-running`: {error}"))
            .hint("without systemd, leave out --if-system-stops")
    })?;
    Ok(output.stdout.trim_ascii() == b"stopping")
}

fn notify(message: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let notified = address(path.as_bytes()).and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.send_to_addr(message.as_bytes(), &address)
    });
    if let Err(error) = notified {
        tracing::warn!(%error, state = message, "cannot notify systemd");
    }
}

/// A path that starts with `@` is the name of an abstract socket.
fn address(path: &[u8]) -> io::Result<SocketAddr> {
    match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_sockets_are_reached() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("socket");
        let name = format!("@bellows-test-{}", std::process::id());
        for path in [path.as_os_str().as_bytes(), name.as_bytes()] {
            let address = address(path).expect("a valid address");
            let socket = UnixDatagram::bind_addr(&address).expect("the address is free");
            UnixDatagram::unbound().and_then(|sender| sender.send_to_addr(b"READY=1", &address)).expect("it listens");
            let mut buffer = [0; 16];
            let length = socket.recv(&mut buffer).expect("a datagram");
            assert_eq!(&buffer[..length], b"READY=1");
        }
    }
}
