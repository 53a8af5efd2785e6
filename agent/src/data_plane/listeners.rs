//! The listening sockets of the ingress. The agent holds them too, so that connections wait in the kernel while an ingress is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use bellows_ingress::{ListenerRole, check_available, open_listeners};

pub(super) struct ListeningSockets {
    /// For routes.
    address: IpAddr,
    threads: usize,
    link: Option<SocketAddr>,
    pub(super) health: Option<SocketAddr>,
    open: BTreeMap<ListenerRole, Vec<TcpListener>>,
    /// Listeners that could not be opened, and why. Each is logged once.
    failed: BTreeMap<ListenerRole, String>,
}

impl ListeningSockets {
    pub(super) fn new(
        address: IpAddr,
        threads: usize,
        mut inherited: BTreeMap<ListenerRole, Vec<TcpListener>>,
    ) -> Self {
        let is_listening = |socket: &TcpListener| rustix::net::sockopt::socket_acceptconn(socket) == Ok(true);
        inherited.retain(|_, sockets| !sockets.is_empty() && sockets.iter().all(is_listening));
        Self { address, threads, link: None, health: None, open: inherited, failed: BTreeMap::new() }
    }

    /// Fails if another process listens on the address, or if it is not one of this server.
    pub(super) fn check(&self, address: SocketAddr) -> io::Result<()> {
        let own: Vec<_> = self.open.keys().filter_map(|role| self.address_of(*role)).collect();
        match check_available(address) {
            _ if own.contains(&address) => Ok(()),
            // The port moves between all addresses and one of them.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                own.iter().any(|own| own.port() == address.port()).then_some(()).ok_or(error)
            }
            result => result.map(drop),
        }
    }

    pub(super) fn address_of(&self, role: ListenerRole) -> Option<SocketAddr> {
        self.open.get(&role)?.first()?.local_addr().ok()
    }

    pub(super) fn link_address(&self) -> Option<SocketAddr> {
        self.link
    }

    /// It is opened by the next [`Self::update`].
    pub(super) fn set_link_address(&mut self, address: SocketAddr) -> io::Result<()> {
        self.check(address).map(|()| self.link = Some(address))
    }

    pub(super) fn sockets(&self, role: ListenerRole) -> &[TcpListener] {
        self.open.get(&role).map_or(&[], Vec::as_slice)
    }

    /// Returns the ports of routes that are not open, each with the address and the error.
    pub(super) fn failed_ports(&self) -> impl Iterator<Item = (u16, &str)> {
        self.failed.iter().filter_map(|(role, cause)| {
            if let ListenerRole::Routes(port) = role { Some((*port, &**cause)) } else { None }
        })
    }

    pub(super) fn roles(&self) -> impl Iterator<Item = ListenerRole> + '_ {
        self.open.keys().copied()
    }

    /// Opens and closes sockets, and returns the roles whose sockets have changed. With `keep_ports`, no port of a route is closed.
    pub(super) fn update(
        &mut self,
        ports: impl Iterator<Item = (u16, bool)>,
        keep_ports: bool,
    ) -> BTreeSet<ListenerRole> {
        let wanted = self.wanted(ports, keep_ports);
        // For port 0 the kernel has chosen one.
        let matches = |(wanted, open): (&SocketAddr, SocketAddr)| {
            wanted.ip() == open.ip() && [0, open.port()].contains(&wanted.port())
        };
        let is_wanted = |role: &ListenerRole| wanted.get(role).zip(self.address_of(*role)).is_some_and(matches);
        let mut changed: BTreeSet<_> = self.roles().filter(|role| !is_wanted(role)).collect();
        changed.iter().for_each(|role| self.close(*role));
        self.failed.retain(|role, _| wanted.contains_key(role));
        for (role, address) in wanted {
            if !self.open.contains_key(&role) && self.try_open(role, address) {
                changed.insert(role);
            }
        }
        changed
    }

    fn wanted(&self, ports: impl Iterator<Item = (u16, bool)>, keep_ports: bool) -> BTreeMap<ListenerRole, SocketAddr> {
        let kept = self.roles().filter(|role| keep_ports && matches!(role, ListenerRole::Routes(_)));
        let kept =
            kept.filter_map(|role| self.address_of(role)).map(|open| (open.port(), open.ip() == Ipv4Addr::LOCALHOST));
        // Nodes that share a machine each have a loopback address of their own.
        let address = |is_loopback: bool| {
            if is_loopback && !self.address.is_loopback() { Ipv4Addr::LOCALHOST.into() } else { self.address }
        };
        let mut wanted: BTreeMap<_, _> = kept
            .chain(ports)
            .map(|(port, is_loopback)| (ListenerRole::Routes(port), SocketAddr::new(address(is_loopback), port)))
            .collect();
        wanted.extend(self.link.map(|address| (ListenerRole::Links, address)));
        wanted.extend(self.health.map(|address| (ListenerRole::Health, address)));
        wanted.insert(ListenerRole::Predecessors, (Ipv4Addr::LOCALHOST, 0).into());
        wanted
    }

    fn try_open(&mut self, role: ListenerRole, address: SocketAddr) -> bool {
        let threads = if matches!(role, ListenerRole::Predecessors | ListenerRole::Health) { 1 } else { self.threads };
        match open_listeners(address, threads) {
            Ok(sockets) => {
                self.failed.remove(&role);
                self.open.insert(role, sockets);
            }
            Err(error) if self.failed.insert(role, format!("{address}: {error}")).is_none() => {
                tracing::error!(%address, %error, "{}", failure(role))
            }
            Err(_) => {}
        }
        self.open.contains_key(&role)
    }

    /// Frees the port at once, although the ingress still has the sockets.
    fn close(&mut self, role: ListenerRole) {
        for socket in self.open.remove(&role).into_iter().flatten() {
            if let Err(error) = rustix::net::shutdown(&socket, rustix::net::Shutdown::Read) {
                tracing::debug!(?role, %error, "a listener was closed already");
            }
        }
    }

    /// Leaves the sockets to the ingress.
    pub(super) fn release(&mut self) {
        self.open.clear();
    }
}

fn failure(role: ListenerRole) -> &'static str {
    match role {
        ListenerRole::Routes(_) => {
            "cannot listen on a port that an app's route needs: free it, or choose another one. The node itself has those of --links and --health"
        }
        ListenerRole::Health => "cannot listen for the checks of load balancers: free the port, or set --health",
        ListenerRole::Links => "cannot listen for other nodes: free the port, or choose another one with --links",
        ListenerRole::Predecessors => {
            "cannot listen on the loopback interface, so concurrency limits may be exceeded during an upgrade: bring `lo` up"
        }
    }
}
