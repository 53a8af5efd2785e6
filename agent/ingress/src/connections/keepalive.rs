//! TCP keepalive: detects peers that vanished without closing their connection, such as a computer that lost its power or network.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};

/// Time without traffic before the first probe.
const IDLE: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(15);
/// The connection fails when so many probes are not answered: two minutes after the last sign of life.
const PROBES: u32 = 4;

pub(crate) fn enable_keepalive(socket: &impl AsFd) -> io::Result<()> {
    set_socket_keepalive(socket, true)?;
    set_tcp_keepidle(socket, IDLE)?;
    set_tcp_keepintvl(socket, INTERVAL)?;
    set_tcp_keepcnt(socket, PROBES)?;
    Ok(())
}
