//! The node's firewall.
//!
//! Other programs can remove the rules: `nft -f /etc/nftables.conf` and a restart of the firewall service usually begin with `flush ruleset`. A thread
//! waits for changes and restores the table at once.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use libc::NETLINK_NETFILTER;
use rustix::event::{EventfdFlags, eventfd};

use super::conntrack::NEEDS_MODULE;
use super::host_check::HostCheck;
use super::iptables::{self, IptablesBackend};
use super::netlink::Netlink;
use super::nftables::{self, RuleChanges};
use super::other_firewalls::{self, DroppingChain};
use super::range_lock::RangeLock;
use super::subnet::Ipv4Subnet;
use super::table::FirewallTable;
use super::{NetError, conntrack, routing, rules, takeover, targets};
use crate::spec::EgressTarget;

/// Changes of rules are noticed at once. The regular check covers lost notifications, sysctls and routes.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest time between two runs of [`HostCheck`]. Every launch with egress changes rules.
const HOST_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// One runtime's table, in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Firewall {
    subnet: Ipv4Subnet,
    table: Arc<FirewallTable>,
    /// One restores the table. The other one runs [`HostCheck`], which waits for other programs.
    watchers: [Watcher; 2],
    egress_problem: Arc<Mutex<Option<String>>>,
    /// Addresses from which replicas of earlier processes have opened connections that the kernel still tracks.
    earlier_sources: Mutex<BTreeSet<Ipv4Addr>>,
    _range: RangeLock,
}

impl Firewall {
    /// Loads the rules. Egress that an earlier process allowed stays allowed, because its replicas may still run.
    pub fn open(subnet: Ipv4Subnet) -> Result<Self, NetError> {
        let name = rules::table(subnet);
        let range = RangeLock::acquire(subnet, &name)?;
        let socket = open_socket()?;
        let existed = nftables::has_table(&socket, &name).map_err(NetError::no_tables)?;
        let egress = takeover::read_egress(&socket, &name).map_err(NetError::ReadRules)?;
        let earlier_sources = Mutex::new(conntrack::sources_in(&socket, subnet).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list tracked connections, so new replicas may continue those of earlier ones; {NEEDS_MODULE}");
            BTreeSet::new()
        }));
        let table = Arc::new(FirewallTable::new(socket, subnet, egress));
        let host = HostCheck::new(subnet, open_socket()?);
        let egress_problem = Arc::clone(&host.egress_problem);
        match table.load().and_then(|()| start_watchers(&table, name, host)) {
            Ok(watchers) => Ok(Self { subnet, table, watchers, egress_problem, earlier_sources, _range: range }),
            Err(error) if !existed => Err(table.remove().err().unwrap_or(error)),
            // Keep the rules of an earlier process for its replicas.
            Err(error) => Err(error),
        }
    }

    /// Allows or forbids egress for an address. The first permission turns on forwarding and connection tracking on the node.
    pub fn set_egress(&self, address: Ipv4Addr, allowed: bool) -> Result<(), NetError> {
        self.table.set_egress(address, allowed)
    }

    /// Sets the destinations that an address may reach without egress.
    pub fn set_egress_targets(&self, address: Ipv4Addr, targets: &[EgressTarget]) -> Result<(), NetError> {
        self.table.set_destinations(address, targets::destinations(targets))
    }

    /// Sets both kinds of egress for many addresses in one transaction.
    pub fn set_egress_of_all(
        &self,
        addresses: &[Ipv4Addr],
        allowed: bool,
        targets: &[EgressTarget],
    ) -> Result<(), NetError> {
        self.table.set_for_all(addresses, allowed, targets::destinations(targets))
    }

    /// Deletes the connections from this address that were tracked before this process started.
    pub fn end_earlier_connections(&self, address: Ipv4Addr) {
        if self.earlier_sources.lock().unwrap_or_else(PoisonError::into_inner).remove(&address) {
            self.table.end_connections(address);
        }
    }

    /// Stops restoring the table, so that tests can remove rules.
    #[cfg(feature = "weakened-launcher")]
    pub fn stop_restoring(&self) {
        self.watchers.iter().for_each(Watcher::stop);
    }

    /// Names a firewall of another program that drops the egress of replicas, then ": " and the remedy.
    pub fn egress_problem(&self) -> Option<String> {
        self.egress_problem.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Removes the table, the routing rule, and the rules in the firewalls of Docker and ufw. A missing table is not an error.
    pub fn remove(&self) -> Result<(), NetError> {
        self.watchers.iter().for_each(Watcher::stop);
        self.table.remove().and(routing::remove_rule(self.subnet)).and_then(|()| remove_iptables_rules())
    }
}

/// The agents of one machine share these rules, so the last one removes them.
fn remove_iptables_rules() -> Result<(), NetError> {
    let chains = nftables::chains(&open_socket()?).map_err(NetError::ReadRules)?;
    if chains.iter().any(|chain| chain.table.starts_with(rules::TABLE_PREFIX)) {
        return Ok(());
    }
    let backends = [
        chains.iter().any(|chain| chain.name == iptables::OWN_CHAIN).then_some(IptablesBackend::Nftables),
        IptablesBackend::is_legacy_in_use().then_some(IptablesBackend::Legacy),
    ];
    for error in backends.into_iter().flatten().filter_map(|backend| backend.remove_rules().err()) {
        tracing::warn!(%error, "the firewall chain {} may be left; it affects only the links of replicas", iptables::OWN_CHAIN);
    }
    Ok(())
}

/// Loads the rules for replicas without egress, to find out whether the kernel has all that they need. Call it in a temporary network namespace.
pub fn try_rules(subnet: Ipv4Subnet) -> Result<(), NetError> {
    FirewallTable::new(open_socket()?, subnet, None).load()
}

/// Returns the base chains of other programs that drop or reject packets unless a rule accepts them.
pub fn chains_that_drop_by_default() -> Result<Vec<DroppingChain>, NetError> {
    other_firewalls::dropping_chains(&open_socket()?).map_err(NetError::no_tables)
}

/// Returns those of [`chains_that_drop_by_default`] that drop the packets of apps with egress.
pub fn chains_that_block_egress() -> Result<Vec<DroppingChain>, NetError> {
    other_firewalls::chains_that_block_egress(&open_socket()?).map_err(NetError::no_tables)
}

pub fn open_socket() -> Result<Netlink, NetError> {
    Netlink::open(NETLINK_NETFILTER).map_err(|error| match error {
        NetError::Open { source, .. } if source.raw_os_error() == Some(libc::EPROTONOSUPPORT) => {
            NetError::no_tables(source)
        }
        other => other,
    })
}

fn start_watchers(table: &Arc<FirewallTable>, name: String, mut host: HostCheck) -> Result<[Watcher; 2], NetError> {
    let restored = Arc::clone(table);
    let restore = move || {
        if let Err(error) = restored.check() {
            let error = &error as &dyn std::error::Error;
            tracing::error!(error, table = name, "cannot check or restore the firewall rules that isolate replicas");
        }
    };
    let table = Arc::clone(table);
    let check_host = move || {
        if let Err(error) = host.run(&table) {
            tracing::error!(error = &error as &dyn std::error::Error, "cannot check the node's network");
        }
    };
    Ok([
        Watcher::start("firewall", Duration::ZERO, restore)?,
        Watcher::start("host-check", HOST_CHECK_PAUSE, check_host)?,
    ])
}

/// A thread that runs a check at its start, after changes of rules, and regularly.
#[derive(Debug)]
struct Watcher {
    stop: Arc<OwnedFd>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Watcher {
    fn start(name: &str, pause: Duration, check: impl FnMut() + Send + 'static) -> Result<Self, NetError> {
        let changes = RuleChanges::subscribe().map_err(NetError::ReadRules)?;
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC).map_err(|errno| NetError::ReadRules(errno.into()))?);
        let stopped = Arc::clone(&stop);
        let watch = move || watch(check, pause, &changes, &stopped);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(watch).map_err(NetError::ReadRules)?;
        Ok(Self { stop, thread: Mutex::new(Some(thread)) })
    }

    fn stop(&self) {
        let Some(thread) = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        let stopped = rustix::io::write(&self.stop, &1_u64.to_ne_bytes());
        if stopped.is_err() || thread.join().is_err() {
            tracing::error!("the thread that checks the firewall rules has failed");
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.stop();
    }
}

fn watch(mut check: impl FnMut(), pause: Duration, changes: &RuleChanges, stop: &OwnedFd) {
    let mut due = Instant::now();
    loop {
        let mut timeout = due.saturating_duration_since(Instant::now());
        if timeout.is_zero() {
            check();
            due = Instant::now() + pause;
            timeout = CHECK_INTERVAL;
        }
        match changes.wait(stop.as_fd(), timeout) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => return tracing::error!(%error, "the firewall rules are no longer checked"),
        }
    }
}
