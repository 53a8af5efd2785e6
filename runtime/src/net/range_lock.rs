//! Prevents two processes from using the same address range in one network namespace.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with};

use super::NetError;
use super::subnet::Ipv4Subnet;

/// A listening abstract Unix socket. Its name is unique in a network namespace, and disappears when its process ends.
#[derive(Debug)]
pub struct RangeLock(#[allow(dead_code, reason = "held open")] Option<OwnedFd>);

impl RangeLock {
    pub fn acquire(subnet: Ipv4Subnet, table: &str) -> Result<Self, NetError> {
        let failed = |source| NetError::LockRange { subnet, source };
        let name = SocketAddrUnix::new_abstract_name(table.as_bytes()).map_err(|errno| failed(errno.into()))?;
        let socket = new_socket().map_err(failed)?;
        match bind(&socket, &name) {
            Ok(()) => listen(&socket, 1).map_err(|errno| failed(errno.into()))?,
            Err(Errno::ADDRINUSE) => return Self::check_owner(subnet, &name),
            Err(errno) => return Err(failed(errno.into())),
        }
        Ok(Self(Some(socket)))
    }

    /// Any user can take the name. Only a process of root can be another agent.
    fn check_owner(subnet: Ipv4Subnet, name: &SocketAddrUnix) -> Result<Self, NetError> {
        let owner = new_socket().and_then(|socket| {
            connect(&socket, name)?;
            Ok(socket_peercred(&socket)?)
        });
        match owner {
            Ok(owner) if !owner.uid.is_root() => {
                let pid = owner.pid.as_raw_nonzero();
                tracing::warn!(%subnet, %pid, "an unprivileged process prevents checking whether the address range is in use");
                Ok(Self(None))
            }
            Ok(owner) => Err(NetError::RangeInUse { subnet, user: format!("process {}", owner.pid.as_raw_nonzero()) }),
            Err(_) => Err(NetError::RangeInUse { subnet, user: "another process".to_owned() }),
        }
    }
}

fn new_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}
