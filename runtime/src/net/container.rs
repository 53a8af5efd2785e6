//! The network of one container. It is reused by later containers of the same slot.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use libc::NETLINK_SOCK_DIAG;

use super::connections::ConnectionListing;
use super::netlink::Netlink;
use super::{CallCapture, NetError};
use crate::kernel::{mount, namespace};

/// Files of `/proc/net` opened inside the namespace keep showing its values, wherever they are read.
#[derive(Debug)]
pub struct ContainerNetwork {
    pub address: Ipv4Addr,
    pub namespace: OwnedFd,
    /// Absent if its containers cannot call other apps.
    pub calls: Option<CallCapture>,
    /// `/proc/net/dev`.
    links: OpenedLater<File>,
    /// A detached, read-only `/sys` for containers. sysfs shows the network namespace of the process that mounts it. Mounting one for each container would
    /// cost more than everything else of its network.
    sys: OpenedLater<OwnedFd>,
    /// Contents of `links` before the first use.
    baseline: Option<String>,
    /// `/proc/net/snmp`.
    snmp: OpenedLater<File>,
    /// `/proc/net/sockstat`.
    sockstat: OpenedLater<File>,
    diag: OpenedLater<Mutex<Netlink>>,
    pub(super) last_listing: Mutex<Option<ConnectionListing>>,
}

/// Opened inside the namespace on first use, so that no launch waits for it.
type OpenedLater<T> = OnceLock<T>;

impl ContainerNetwork {
    pub(super) fn new(address: Ipv4Addr, namespace: OwnedFd, OpenedInside { links, sys }: OpenedInside) -> Self {
        let (snmp, sockstat, diag, last_listing) = Default::default();
        Self {
            address,
            calls: None,
            namespace,
            links: links.into(),
            sys: sys.into(),
            baseline: None,
            snmp,
            sockstat,
            diag,
            last_listing,
        }
    }

    /// Returns whether no packet was sent or received since the network was created, loopback included. Nothing outside then knows the address, and it can
    /// be reused at once.
    pub fn has_no_traffic(&self, host: BorrowedFd<'_>) -> bool {
        self.baseline.is_some() && self.counters(host).ok() == self.baseline
    }

    /// Makes [`Self::has_no_traffic`] count from now on.
    pub fn reset_traffic_baseline(&mut self, host: BorrowedFd<'_>) -> Result<(), NetError> {
        self.baseline = Some(self.counters(host)?);
        Ok(())
    }

    /// Fails if the text is cut off before the end of the line for `eth0`.
    fn counters(&self, host: BorrowedFd<'_>) -> Result<String, NetError> {
        let links = self.open_inside(&self.links, host, || open_proc_net(self.address, "dev"))?;
        let text = super::dial::read_page(links).and_then(|text| match text.split_once("eth0:") {
            Some((_, eth0)) if eth0.contains('\n') => Ok(text),
            _ => Err(io::ErrorKind::InvalidData.into()),
        });
        text.map_err(NetError::counters(self.address))
    }

    /// `host` is the host's network namespace, to which the calling thread returns.
    pub fn snmp(&self, host: BorrowedFd<'_>) -> Result<&File, NetError> {
        self.open_inside(&self.snmp, host, || open_proc_net(self.address, "snmp"))
    }

    pub fn sockstat(&self, host: BorrowedFd<'_>) -> Result<&File, NetError> {
        self.open_inside(&self.sockstat, host, || open_proc_net(self.address, "sockstat"))
    }

    /// Returns the mount for a container's `/sys`.
    pub fn sys(&self, host: BorrowedFd<'_>) -> Result<BorrowedFd<'_>, NetError> {
        self.open_inside(&self.sys, host, || mount_sys(self.address)).map(AsFd::as_fd)
    }

    /// Takes the mount of `/sys`, so that the caller can drop it. [`Self::sys`] mounts it again.
    ///
    /// When the kernel deletes a link, it looks for each of the link's files in every mounted sysfs. Deleting a thousand networks takes twelve seconds
    /// of CPU time that way, during which no link can be created. So unmount the sysfs of all networks before deleting the first.
    pub fn take_sys(&mut self) -> Option<OwnedFd> {
        self.sys.take()
    }

    /// A socket for socket diagnosis.
    pub fn diag(&self, host: BorrowedFd<'_>) -> Result<MutexGuard<'_, Netlink>, NetError> {
        let diag = self.open_inside(&self.diag, host, || Netlink::open(NETLINK_SOCK_DIAG).map(Mutex::new))?;
        Ok(diag.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Closes rarely used files, to save descriptors. They are reopened on demand.
    pub fn close_idle_files(&mut self) {
        self.links.take();
        self.sockstat.take();
        self.diag.take();
    }

    fn open_inside<'a, T>(
        &self,
        cell: &'a OpenedLater<T>,
        host: BorrowedFd<'_>,
        open: impl FnOnce() -> Result<T, NetError>,
    ) -> Result<&'a T, NetError> {
        if let Some(opened) = cell.get() {
            return Ok(opened);
        }
        let opened = namespace::run_in_network(host, self.namespace.as_fd(), open);
        let opened = opened.map_err(NetError::namespace(self.address, "enter"))??;
        Ok(cell.get_or_init(|| opened))
    }
}

/// What a [`ContainerNetwork`] needs from the start.
pub(super) struct OpenedInside {
    links: File,
    sys: OwnedFd,
}

impl OpenedInside {
    /// To be called inside the namespace.
    pub fn open(address: Ipv4Addr) -> Result<Self, NetError> {
        let sys = mount_sys(address)?;
        Ok(Self { links: open_proc_net(address, "dev")?, sys })
    }
}

fn mount_sys(address: Ipv4Addr) -> Result<OwnedFd, NetError> {
    mount::sysfs().map_err(NetError::configure(address, "create /sys"))
}

fn open_proc_net(address: Ipv4Addr, name: &str) -> Result<File, NetError> {
    File::open(format!("/proc/thread-self/net/{name}")).map_err(NetError::counters(address))
}
