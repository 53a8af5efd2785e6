//! Creates container networks and holds the host's side of them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use libc::NETLINK_ROUTE;
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::calls::{self, AppAddresses, CallCapture, InheritedCallSockets};
use super::container::{ContainerNetwork, OpenedInside};
use super::firewall::Firewall;
use super::netlink::Netlink;
use super::rules::link_name;
use super::subnet::Ipv4Subnet;
use super::sysctl::Sysctls;
use super::{NetError, messages, migrate};
use crate::kernel::namespace;
use crate::spec::EgressTarget;

/// Allows IPv6 only on the loopback device, and allows all users low ports and ping. Containers have no capabilities over the namespace that could allow it
/// otherwise. With `tcp_tw_reuse`, many short connections to one port stay fast: the default allows it on the loopback device only.
const SYSCTLS: [(&str, &str); 5] = [
    ("ipv6/conf/default/disable_ipv6", "1"),
    ("ipv6/conf/lo/disable_ipv6", "0"),
    ("ipv4/tcp_tw_reuse", "1"),
    ("ipv4/ip_unprivileged_port_start", "0"),
    ("ipv4/ping_group_range", "0 2147483647"),
];

/// Serializes the creation of networks. The kernel has one lock for all networks of the machine, on which waiting threads spin. Waiting here, they sleep.
static CREATING: Mutex<()> = Mutex::new(());

#[derive(Debug)]
pub struct NetworkManager {
    routes: Mutex<Netlink>,
    host: OwnedFd,
    sysctls: Sysctls,
    firewall: Firewall,
    /// Part of link names, see [`link_name`].
    generation: AtomicU16,
    apps: Option<AppAddresses>,
    /// Why [`Self::capture_calls`] has failed.
    calls_problem: Option<String>,
    /// Pins of earlier processes, by the inode of their namespace.
    earlier_pins: BTreeMap<u64, PathBuf>,
    /// Until their containers are adopted.
    inherited: Mutex<InheritedCallSockets>,
}

impl NetworkManager {
    /// Takes the calling thread's network namespace as the host's, and loads the firewall rules.
    pub fn open(subnet: Ipv4Subnet) -> Result<Self, NetError> {
        let firewall = Firewall::open(subnet)?;
        let routes = Mutex::new(Netlink::open(NETLINK_ROUTE)?);
        let host = namespace::current_network().map_err(|source| NetError::Open { protocol: NETLINK_ROUTE, source })?;
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let generation = AtomicU16::new((since.as_millis() >> 4) as u16);
        Ok(Self {
            routes,
            host,
            sysctls: Sysctls::default(),
            firewall,
            generation,
            apps: None,
            calls_problem: None,
            earlier_pins: BTreeMap::new(),
            inherited: Mutex::default(),
        })
    }

    /// Lets containers call the virtual addresses of apps, if the kernel can do it.
    pub fn capture_calls(&mut self, range: Ipv4Subnet) {
        match calls::prepare_pins() {
            Ok(pins) => self.earlier_pins = pins,
            Err(error) => {
                tracing::warn!(%error, "cannot use /sys/fs/bpf; while the agent is stopped, a replica that calls another app may reach itself")
            }
        }
        let probe = self.new_namespace(range.first()).map_err(std::io::Error::other);
        let attach = |(namespace, _): (OwnedFd, _)| {
            let apps = AppAddresses::new(range)?;
            CallCapture::attach(namespace.as_fd(), &apps).map(|_| apps)
        };
        match probe.and_then(attach) {
            Ok(apps) => self.apps = Some(apps),
            Err(error) => {
                tracing::error!(%error, "replicas on this node cannot call other apps: the kernel needs BPF with sk_lookup and sockmap");
                self.calls_problem = Some(format!("cannot attach the BPF program: {error}"));
            }
        }
    }

    pub fn calls_problem(&self) -> Option<&str> {
        self.calls_problem.as_deref()
    }

    pub fn set_refused_ports(&self, address_number: u32, ports: &[u16]) -> Result<(), NetError> {
        let Some(apps) = &self.apps else { return Ok(()) };
        let Some(address) = apps.range.address(address_number) else { return Ok(()) };
        apps.set_refused(address, ports).map_err(NetError::configure(address, "set the refused ports"))
    }

    pub fn egress_problem(&self) -> Option<String> {
        self.firewall.egress_problem()
    }

    /// Sets the sockets that adopted containers keep. Closes those that were set before and are not used.
    pub fn inherit_call_sockets(&self, sockets: InheritedCallSockets) {
        *self.inherited.lock().unwrap_or_else(PoisonError::into_inner) = sockets;
    }

    /// Gives the network with this inode the call sockets that it has had, or else new ones.
    fn adopt_call_sockets(&self, network: &mut ContainerNetwork, inode: u64) -> Result<(), NetError> {
        let inherited = self.inherited.lock().unwrap_or_else(PoisonError::into_inner).remove(&inode);
        match (&mut network.calls, inherited) {
            (Some(calls), Some(sockets)) if sockets.range == calls.range => calls
                .reuse_sockets(sockets)
                .map_err(NetError::configure(network.address, "keep the sockets for calls to other apps")),
            _ => self.open_call_sockets(network),
        }
    }

    /// Opens new call sockets for the network's next container.
    pub fn open_call_sockets(&self, network: &mut ContainerNetwork) -> Result<(), NetError> {
        let Some(calls) = &mut network.calls else { return Ok(()) };
        let opened = namespace::run_in_network(self.host.as_fd(), network.namespace.as_fd(), || calls.open_sockets());
        opened.flatten().map_err(NetError::configure(network.address, "open the sockets for calls to other apps"))
    }

    fn attach_capture(&self, network: &mut ContainerNetwork) -> Result<(), NetError> {
        let capture = self.apps.as_ref().map(|apps| CallCapture::attach(network.namespace.as_fd(), apps)).transpose();
        network.calls =
            capture.map_err(NetError::configure(network.address, "attach the BPF program for calls to other apps"))?;
        Ok(())
    }

    pub fn host_namespace(&self) -> BorrowedFd<'_> {
        self.host.as_fd()
    }

    /// Removes the firewall rules. Call it only when no container is left.
    pub fn close(&self) -> Result<(), NetError> {
        self.firewall.remove()
    }

    #[cfg(feature = "weakened-launcher")]
    pub fn stop_restoring_firewall(&self) {
        self.firewall.stop_restoring();
    }

    /// Allows or forbids a container to reach destinations beyond the node. Cheap if nothing changes.
    pub fn set_egress(
        &self,
        network: &ContainerNetwork,
        allowed: bool,
        targets: &[EgressTarget],
    ) -> Result<(), NetError> {
        self.firewall.set_egress_targets(network.address, targets)?;
        self.firewall.set_egress(network.address, allowed)
    }

    /// As [`Self::set_egress`], for the addresses of adopted containers.
    pub fn restore_egress(
        &self,
        addresses: &[Ipv4Addr],
        allowed: bool,
        targets: &[EgressTarget],
    ) -> Result<(), NetError> {
        self.firewall.set_egress_of_all(addresses, allowed, targets)?;
        if !allowed && targets.is_empty() {
            addresses.iter().for_each(|address| self.firewall.end_earlier_connections(*address));
        }
        Ok(())
    }

    /// Closes all TCP connections in a network without a container.
    pub fn close_connections(&self, network: &ContainerNetwork) -> Result<(), NetError> {
        super::sockets::close_all(network, self.host_namespace())
    }

    /// Returns whether no socket of an earlier container is left. Returns false if unknown.
    pub fn has_no_sockets(&self, network: &ContainerNetwork) -> bool {
        super::sockets::none_left(network, self.host_namespace()).unwrap_or(false)
    }

    /// Creates a namespace with loopback, address and routes, reachable from the host.
    pub fn create(&self, address: Ipv4Addr) -> Result<ContainerNetwork, NetError> {
        let one_at_a_time = CREATING.lock().unwrap_or_else(PoisonError::into_inner);
        let (namespace, (inner_routes, opened)) = self.new_namespace(address)?;
        let link = link_name(address, self.generation.fetch_add(1, Ordering::Relaxed));
        let new_link = messages::new_link(address, link.clone(), namespace.as_fd());
        self.routes().request(vec![new_link]).map_err(NetError::configure(address, "create a link"))?;
        configure_container_side(address, &inner_routes)?;
        self.configure_host_side(address, &link)?;
        let mut network = ContainerNetwork::new(address, namespace, opened);
        if let Some(AppAddresses { range, .. }) = &self.apps {
            inner_routes
                .request(vec![messages::local_route(range.first(), range.prefix(), address)])
                .map_err(NetError::configure(address, "add the route to other apps"))?;
        }
        // Loading a BPF program takes a fifth of the time, and does not need the kernel's lock for networks.
        drop(one_at_a_time);
        self.attach_capture(&mut network)?;
        self.set_egress(&network, false, &[])?;
        self.firewall.end_earlier_connections(address);
        network.reset_traffic_baseline(self.host.as_fd())?;
        Ok(network)
    }

    /// Takes over the network of a container that an earlier process started.
    pub fn adopt(&self, address: Ipv4Addr, namespace: OwnedFd) -> Result<ContainerNetwork, NetError> {
        let opened = namespace::run_in_network(self.host.as_fd(), namespace.as_fd(), || adopt_inside(address));
        let opened = opened.map_err(NetError::namespace(address, "enter"))??;
        let found = rustix::fs::fstat(&namespace)
            .map_err(std::io::Error::from)
            .map_err(NetError::namespace(address, "inspect"))?;
        let earlier_pin = self.earlier_pins.get(&found.st_ino);
        let mut network = ContainerNetwork::new(address, namespace, opened);
        self.attach_capture(&mut network)?;
        // The sockets cannot be bound in a namespace without the route to the addresses of apps.
        match self.adopt_call_sockets(&mut network, found.st_ino) {
            Ok(()) => earlier_pin.into_iter().for_each(|path| calls::unpin(path)),
            Err(error) => {
                tracing::info!(error = &error as &dyn std::error::Error, "an adopted container cannot call other apps");
                network.calls = None;
            }
        }
        Ok(network)
    }

    fn new_namespace(&self, address: Ipv4Addr) -> Result<(OwnedFd, (Netlink, OpenedInside)), NetError> {
        // SAFETY: changes only this thread's network namespace, and `run_in_network` below changes it back.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }
            .map_err(|error| NetError::namespace(address, "create")(error.into()))?;
        let entered = namespace::current_network().and_then(|namespace| {
            // The thread is already inside. Entering again guarantees its return.
            let prepared = namespace::run_in_network(self.host.as_fd(), namespace.as_fd(), || {
                prepare_inside(address, &self.sysctls)
            })?;
            Ok((namespace, prepared))
        });
        match entered {
            Ok((namespace, prepared)) => prepared.map(|prepared| (namespace, prepared)),
            Err(source) => {
                let returned = namespace::run_in_network(self.host.as_fd(), self.host.as_fd(), || ());
                returned.map_err(NetError::namespace(address, "leave"))?;
                Err(NetError::namespace(address, "open")(source))
            }
        }
    }

    fn configure_host_side(&self, address: Ipv4Addr, link: &str) -> Result<(), NetError> {
        // Nothing uses IPv6 on this link. With it, the kernel would visit all links whenever one joins its multicast groups.
        let ipv6_off = self.sysctls.set_if_exists(&format!("ipv6/conf/{link}/disable_ipv6"), "1");
        ipv6_off.map_err(NetError::configure(address, "disable IPv6 on the host's end of the link"))?;
        let routes = self.routes();
        let index = routes.index_of(link).map_err(NetError::configure(address, "find the host's end of the link"))?;
        let requests = messages::host_side(address, index);
        routes.request(requests).map_err(NetError::configure(address, "add a route on the host"))
    }

    fn routes(&self) -> MutexGuard<'_, Netlink> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs inside the new namespace.
fn prepare_inside(address: Ipv4Addr, sysctls: &Sysctls) -> Result<(Netlink, OpenedInside), NetError> {
    sysctls.reset_to_defaults().map_err(NetError::configure(address, "reset the sysctls"))?;
    for (name, value) in SYSCTLS {
        // Kernels without IPv6 lack its settings.
        let refused = |source| NetError::Sysctl { address, name, value, source };
        sysctls.set_if_exists(name, value).map_err(refused)?;
    }
    Ok((Netlink::open(NETLINK_ROUTE)?, OpenedInside::open(address)?))
}

/// Runs inside an adopted namespace.
fn adopt_inside(address: Ipv4Addr) -> Result<OpenedInside, NetError> {
    migrate::complete_routes(address)?;
    OpenedInside::open(address)
}

fn configure_container_side(address: Ipv4Addr, routes: &Netlink) -> Result<(), NetError> {
    let index = routes.index_of("eth0").map_err(NetError::configure(address, "find eth0"))?;
    let requests = messages::container_side(address, index);
    routes.request(requests).map_err(NetError::configure(address, "configure eth0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root: `deploy/test` runs it"]
    fn sys_is_mounted_again_for_the_same_network() {
        let thread = std::thread::spawn(|| {
            // SAFETY: affects only this thread.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network for the host");
            let manager = NetworkManager::open("10.1.0.0/24".parse().expect("a subnet")).expect("opened");
            let mut network = manager.create(Ipv4Addr::new(10, 1, 0, 2)).expect("created");
            let link_address = |network: &ContainerNetwork| {
                let sys = network.sys(manager.host_namespace()).expect("mounted");
                let path =
                    format!("/proc/thread-self/fd/{}/class/net/eth0/address", std::os::fd::AsRawFd::as_raw_fd(&sys));
                std::fs::read_to_string(path).expect("the container's link")
            };
            let before = link_address(&network);
            assert!(network.take_sys().is_some() && network.take_sys().is_none());
            assert_eq!(link_address(&network), before);
        });
        thread.join().expect("done");
    }
}
