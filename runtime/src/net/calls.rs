//! Gives what a container sends to the virtual addresses of apps to two sockets, which the ingress serves.
//!
//! The range is local in the container's namespace, and an `sk_lookup` program selects the sockets. The program is pinned: without it, a
//! container would reach its own listeners under any app's name while this process restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};

use super::subnet::{Ipv4Subnet, netmask};
use crate::kernel::sk_lookup;

pub const BPF_ROOT: &str = "/sys/fs/bpf";
const PINS: &str = "/sys/fs/bpf/bellows";
/// The sockets must be bound, and their port is then not available to the container.
const PORT: u16 = 1;

/// Both are non-blocking.
#[derive(Debug)]
pub struct CallSockets {
    /// The local address of an accepted connection is the one that the container called.
    pub connections: TcpListener,
    pub dns: UdpSocket,
    /// Its first usable address is the name server's.
    pub range: Ipv4Subnet,
}

impl CallSockets {
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { connections: self.connections.try_clone()?, dns: self.dns.try_clone()?, range: self.range })
    }
}

/// Sockets that have outlived an earlier runtime in another process, by the inode of their network namespace.
pub type InheritedCallSockets = BTreeMap<u64, CallSockets>;

/// The virtual addresses of apps, and those of their ports to which connections fail at once.
#[derive(Debug)]
pub struct AppAddresses {
    pub range: Ipv4Subnet,
    refused_map: OwnedFd,
    /// The contents of the map.
    refused: Mutex<BTreeSet<SocketAddrV4>>,
}

impl AppAddresses {
    pub fn new(range: Ipv4Subnet) -> io::Result<Self> {
        Ok(Self { range, refused_map: sk_lookup::create_refused_map()?, refused: Mutex::default() })
    }

    /// Adds the new ports first, so that none is open for a moment. Removes the others also if the map is full.
    pub fn set_refused(&self, address: Ipv4Addr, ports: &[u16]) -> io::Result<()> {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        let at = |port| SocketAddrV4::new(address, port);
        let added = ports.iter().try_for_each(|port| {
            sk_lookup::set_refused(&self.refused_map, at(*port), true)?;
            refused.insert(at(*port));
            Ok(())
        });
        let opened: Vec<_> =
            refused.range(at(0)..=at(u16::MAX)).filter(|one| !ports.contains(&one.port())).copied().collect();
        for target in opened {
            sk_lookup::set_refused(&self.refused_map, target, false)?;
            refused.remove(&target);
        }
        added
    }
}

#[derive(Debug)]
pub struct CallCapture {
    pub range: Ipv4Subnet,
    map: OwnedFd,
    /// The pin, or the link itself where pinning is not possible.
    link: Result<PathBuf, OwnedFd>,
    generation: u32,
    /// A container runs, and needs the pin after this process has ended.
    in_use: bool,
    /// Those of the running container.
    pub sockets: Option<CallSockets>,
}

impl CallCapture {
    pub fn attach(namespace: BorrowedFd<'_>, apps: &AppAddresses) -> io::Result<Self> {
        let range = apps.range;
        let (map, link) =
            sk_lookup::attach(namespace, &apps.refused_map, range.first().into(), netmask(range.prefix()))?;
        let path = Path::new(PINS).join(sk_lookup::id_and_namespace(&link)?.0.to_string());
        let link = sk_lookup::pin(&link, &path).map(|()| path).map_err(|_| link);
        Ok(Self { range, map, link, generation: 0, in_use: false, sockets: None })
    }

    /// Runs inside the namespace. The sockets of the previous container may still be open; they get nothing more.
    pub fn open_sockets(&mut self) -> io::Result<()> {
        self.generation = (self.generation + 1) % self.range.room();
        let address =
            SocketAddrV4::new(self.range.address(self.generation).ok_or(io::ErrorKind::AddrNotAvailable)?, PORT);
        let bound = |kind| {
            let socket = socket_with(AddressFamily::INET, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
            // Accepted connections inherit it, so the container can listen on a port number that it also calls.
            sockopt::set_socket_reuseaddr(&socket, true)?;
            rustix::net::bind(&socket, &address).map(|()| socket)
        };
        let (connections, dns) = (bound(SocketType::STREAM)?, bound(SocketType::DGRAM)?);
        rustix::net::listen(&connections, 4096)?;
        self.select(CallSockets { connections: connections.into(), dns: dns.into(), range: self.range })
    }

    /// Uses the sockets that the running container has had until now, so that no waiting call is lost.
    pub fn reuse_sockets(&mut self, sockets: CallSockets) -> io::Result<()> {
        let SocketAddr::V4(bound) = sockets.connections.local_addr()? else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        // The next container gets the next address.
        self.generation = u32::from(*bound.ip()).wrapping_sub(self.name_server().into()) % self.range.room();
        self.select(sockets)
    }

    fn select(&mut self, sockets: CallSockets) -> io::Result<()> {
        sk_lookup::set_sockets(&self.map, [sockets.connections.as_fd(), sockets.dns.as_fd()])?;
        self.sockets = Some(sockets);
        self.in_use = true;
        Ok(())
    }

    pub fn release(&mut self) {
        (self.sockets, self.in_use) = (None, false);
    }

    pub fn name_server(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.range.first()) + 1)
    }
}

impl Drop for CallCapture {
    fn drop(&mut self) {
        self.link.iter().filter(|_| !self.in_use).for_each(|path| unpin(path));
    }
}

pub fn unpin(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove a pinned BPF link");
    }
}

/// Removes the pins of namespaces that have ended, and returns the others by the inode of their namespace.
pub fn prepare_pins() -> io::Result<BTreeMap<u64, PathBuf>> {
    static MOUNTING: Mutex<()> = Mutex::new(());
    let _one_at_a_time = MOUNTING.lock();
    if rustix::fs::statfs(BPF_ROOT)?.f_type != libc::BPF_FS_MAGIC {
        rustix::mount::mount("bpf", BPF_ROOT, "bpf", rustix::mount::MountFlags::empty(), c"mode=700")?;
    }
    fs::create_dir_all(PINS)?;
    let mut pins = BTreeMap::new();
    for path in fs::read_dir(PINS)?.flatten().map(|entry| entry.path()) {
        match sk_lookup::open_pinned(&path).and_then(|link| sk_lookup::id_and_namespace(&link)) {
            Ok((_, 0)) => unpin(&path),
            Ok((_, namespace)) => drop(pins.insert(namespace.into(), path)),
            Err(error) => tracing::debug!(%error, "another agent has just removed a pinned link"),
        }
    }
    Ok(pins)
}
