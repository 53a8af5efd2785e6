//! Keeps the kernel's table equal to what the runtime allows.
//!
//! The table is loaded when the agent starts, when the first app gets egress, and when targets change. Other changes add an address to the egress set or
//! remove one. Each change makes the kernel wait for up to 15 ms until no packet uses the old rules, so only real changes are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::conntrack::NEEDS_MODULE;
use super::forwarding::LinkSelection;
use super::netlink::Netlink;
use super::nftables::{self, EncodedRules, FailedTransaction, Transaction};
use super::rules::{self, ChainRules, EGRESS, EgressRules};
use super::subnet::Ipv4Subnet;
use super::targets::{self, Destinations};
use super::{NetError, conntrack, forwarding};

#[derive(Debug)]
pub struct FirewallTable {
    /// Locked for the whole time of a change or a check, and before `egress`.
    kernel: Mutex<KernelTable>,
    /// `None` until the first app gets egress. Never locked while the kernel works: most launches change nothing, and must not wait.
    egress: Mutex<Option<EgressRules>>,
}

impl FirewallTable {
    /// Changes nothing in the kernel yet.
    pub fn new(socket: Netlink, subnet: Ipv4Subnet, egress: Option<EgressRules>) -> Self {
        let name = rules::table(subnet);
        let kernel = KernelTable { subnet, name, socket, loaded: None, handle: 0, can_end_connections: false };
        Self { kernel: Mutex::new(kernel), egress: Mutex::new(egress) }
    }

    /// Takes over the table of an earlier process, and the forwarding that it has turned on.
    pub fn load(&self) -> Result<(), NetError> {
        let mut kernel = self.kernel();
        let mut egress = self.egress().clone();
        if let Some(egress) = &mut egress {
            egress.transit = forwarding::needed_filter()?;
        }
        kernel.load(egress.as_ref())?;
        self.egress().clone_from(&egress);
        match egress {
            Some(EgressRules { transit: Some(_), .. }) => forwarding::turn_on(LinkSelection::All),
            Some(_) => Ok(()),
            // The filter may have been removed while no agent ran.
            None => forwarding::turn_off(&kernel.socket, &kernel.name),
        }
    }

    pub fn has_egress(&self) -> bool {
        self.egress().is_some()
    }

    pub fn set_egress(&self, address: Ipv4Addr, allowed: bool) -> Result<(), NetError> {
        if self.egress().as_ref().is_some_and(|egress| egress.addresses.contains(&address)) == allowed {
            return Ok(());
        }
        let mut kernel = self.kernel();
        if allowed {
            kernel.require_ending_connections()?;
        }
        if !self.change_egress_set(&kernel, address, allowed)? {
            return self.load_changed(&mut kernel, |egress| egress.set(address, allowed));
        }
        if !allowed {
            kernel.end_connections(address);
        }
        Ok(())
    }

    /// Returns false if the table must be loaded instead: no app had egress yet, or another program just removed the table or the address.
    fn change_egress_set(&self, kernel: &KernelTable, address: Ipv4Addr, allowed: bool) -> Result<bool, NetError> {
        if self.egress().is_none() {
            return Ok(false);
        }
        let changed = kernel.change(|transaction| match allowed {
            true => transaction.add_addresses(EGRESS, [address]),
            false => transaction.delete_address(EGRESS, address),
        });
        let changed = changed.map_err(|failed| failed.error);
        if is_missing(&changed) {
            return Ok(false);
        }
        changed.map_err(NetError::configure(address, "change the firewall's egress set"))?;
        self.egress().iter_mut().for_each(|egress| egress.set(address, allowed));
        Ok(true)
    }

    pub fn set_destinations(&self, address: Ipv4Addr, destinations: Destinations) -> Result<(), NetError> {
        let is_current = |egress: &EgressRules| egress.targets.is_exactly(address, &destinations);
        if self.egress().as_ref().map_or(destinations.is_empty(), is_current) {
            return Ok(());
        }
        let mut kernel = self.kernel();
        if !destinations.is_empty() {
            kernel.require_ending_connections()?;
        }
        self.load_changed(&mut kernel, |egress| egress.targets.set(&[address], destinations))
    }

    pub fn set_for_all(
        &self,
        addresses: &[Ipv4Addr],
        allowed: bool,
        destinations: Destinations,
    ) -> Result<(), NetError> {
        let mut kernel = self.kernel();
        let before = self.egress().clone().unwrap_or_default();
        let mut after = before.clone();
        addresses.iter().for_each(|address| after.set(*address, allowed));
        after.targets.set(addresses, destinations);
        if after == before {
            return Ok(());
        }
        self.load_changed(&mut kernel, |egress| (egress.addresses, egress.targets) = (after.addresses, after.targets))
    }

    pub fn end_connections(&self, address: Ipv4Addr) {
        self.kernel().end_connections(address);
    }

    /// Turns forwarding off first, because the table has its filter.
    pub fn remove(&self) -> Result<(), NetError> {
        let kernel = self.kernel();
        if self.egress().take().is_some() {
            forwarding::turn_off(&kernel.socket, &kernel.name)?;
        }
        let removed = kernel.change(|transaction| transaction.delete_table()).map_err(|failed| failed.error);
        if is_missing(&removed) { Ok(()) } else { removed.map_err(NetError::RemoveRules) }
    }

    /// Restores what another program changed.
    pub fn check(&self) -> Result<(), NetError> {
        let mut kernel = self.kernel();
        let addresses = self.egress().as_ref().map(|egress| egress.addresses.clone());
        let addresses = addresses.unwrap_or_default();
        // A list that was read during a change can be incomplete, so a difference must be found twice.
        let is_changed = || kernel.is_changed(&addresses).map_err(NetError::ReadRules);
        if is_changed()? && is_changed()? {
            let egress = self.egress().clone();
            kernel.loaded = None;
            kernel.load(egress.as_ref())?;
            tracing::warn!(
                table = kernel.name,
                "another program removed or changed the firewall rules that isolate replicas: restored them"
            );
        }
        Ok(())
    }

    /// Follows other programs that turn forwarding on or off. Launches wait for it only if the filter changes.
    pub fn check_forwarding(&self) -> Result<(), NetError> {
        let Some(loaded) = self.egress().as_ref().map(|egress| egress.transit.clone()) else { return Ok(()) };
        let needed = forwarding::needed_filter()?;
        if needed != loaded {
            self.load_changed(&mut self.kernel(), |egress| egress.transit.clone_from(&needed))?;
        }
        match (loaded, needed) {
            (_, Some(_)) => forwarding::turn_on(LinkSelection::WithoutReplicas)?,
            (Some(_), None) => {
                tracing::info!(
                    "another program set net.ipv4.ip_forward=1: packets of other machines are no longer dropped"
                )
            }
            (None, None) => {}
        }
        Ok(())
    }

    /// Loads the table with a change, and ends the connections of addresses that lose a permission by it. Turns forwarding on for the first app with
    /// egress, after its filter is loaded. A change that the kernel rejects is not kept.
    fn load_changed(&self, kernel: &mut KernelTable, change: impl FnOnce(&mut EgressRules)) -> Result<(), NetError> {
        let current = self.egress().clone();
        let is_first = current.is_none();
        let mut egress = match current {
            Some(egress) => egress,
            None => EgressRules { transit: forwarding::needed_filter()?, ..EgressRules::default() },
        };
        change(&mut egress);
        kernel.load(Some(&egress))?;
        let turns_on = is_first && egress.transit.is_some();
        let reduced = self.egress().as_ref().map(|before| before.reduced_by(&egress)).unwrap_or_default();
        let turned_on = if turns_on { forwarding::turn_on(LinkSelection::All) } else { Ok(()) };
        *self.egress() = Some(egress);
        reduced.into_iter().for_each(|address| kernel.end_connections(address));
        turned_on
    }

    fn kernel(&self) -> MutexGuard<'_, KernelTable> {
        self.kernel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn egress(&self) -> MutexGuard<'_, Option<EgressRules>> {
        self.egress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
struct KernelTable {
    subnet: Ipv4Subnet,
    name: String,
    socket: Netlink,
    /// The kernel's rules after the last load. `None` if that failed, or if another program had already changed the table.
    loaded: Option<EncodedRules>,
    /// The table's handle after the last load. It differs if another program has created the table again.
    handle: u64,
    /// Whether [`Self::require_ending_connections`] has succeeded.
    can_end_connections: bool,
}

impl KernelTable {
    fn load(&mut self, egress: Option<&EgressRules>) -> Result<(), NetError> {
        let chains = rules::chains(self.subnet, egress);
        let addresses = egress.map(|egress| egress.addresses.clone()).unwrap_or_default();
        let (existing, mut kept) = match self.loaded.take() {
            Some(loaded) => (loaded.keys().cloned().collect(), loaded),
            None => (self.chain_names().map_err(NetError::ReadRules)?, EncodedRules::new()),
        };
        // A shared chain is named after its rules, so those never change.
        let planned: BTreeSet<_> = chains.iter().map(|chain| &chain.name).collect();
        kept.retain(|name, _| name.starts_with(targets::CHAIN_PREFIX) && planned.contains(name));
        let mut result = self.change(|changes| rules::replace_table(changes, &chains, &addresses, &existing, &kept));
        if result.as_ref().is_err_and(|failed| is_conflict(&failed.error)) {
            kept.clear();
            result = self.change(|changes| {
                changes.add_table();
                changes.delete_table();
                rules::replace_table(changes, &chains, &addresses, &BTreeSet::new(), &kept);
            });
        }
        result.map_err(|FailedTransaction { needs, error }| NetError::rules_rejected(needs, error))?;
        let handle = nftables::active_table_handle(&self.socket, &self.name).map_err(NetError::ReadRules)?;
        self.handle = handle.unwrap_or(0);
        let found = nftables::encoded_rules(&self.socket, &self.name).map_err(NetError::ReadRules)?;
        self.loaded = can_result_from(&found, &chains, &kept).then_some(found);
        Ok(())
    }

    fn change(&self, describe: impl FnOnce(&mut Transaction<'_>)) -> Result<(), FailedTransaction> {
        let mut transaction = Transaction::new(&self.name);
        describe(&mut transaction);
        transaction.commit(&self.socket)
    }

    fn chain_names(&self) -> io::Result<BTreeSet<String>> {
        Ok(nftables::chains_of(&self.socket, &self.name)?.into_iter().map(|chain| chain.name).collect())
    }

    /// Changes of other tables can make the kernel list a chain twice or not at all, so the chains are not compared with an earlier list.
    fn is_changed(&self, egress_addresses: &BTreeSet<Ipv4Addr>) -> io::Result<bool> {
        let addresses = nftables::keys_of::<4>(&self.socket, &self.name, EGRESS);
        if is_missing(&addresses) || addresses.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            return Ok(true);
        }
        let addresses: BTreeSet<_> = addresses?.into_iter().map(Ipv4Addr::from).collect();
        Ok(addresses != *egress_addresses
            || nftables::active_table_handle(&self.socket, &self.name)?.is_none_or(|handle| handle != self.handle)
            || nftables::chains_of(&self.socket, &self.name)?.iter().any(|chain| chain.drops_by_default)
            || self.loaded != Some(nftables::encoded_rules(&self.socket, &self.name)?))
    }

    /// Refuses a permission that [`Self::end_connections`] could not take back. No replica has the address that it tries.
    fn require_ending_connections(&mut self) -> Result<(), NetError> {
        if !self.can_end_connections {
            conntrack::delete_connections_from(&self.socket, Ipv4Addr::UNSPECIFIED)
                .map_err(NetError::ListConnections)?;
            self.can_end_connections = true;
        }
        Ok(())
    }

    /// Packets of an established connection pass without a look at the permissions, also if a later replica with the same address sends them.
    fn end_connections(&self, address: Ipv4Addr) {
        if let Err(error) = conntrack::delete_connections_from(&self.socket, address) {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                %address,
                "cannot delete the tracked connections of an earlier replica, so the next one with its address can continue them; \
                 {NEEDS_MODULE}"
            );
        }
    }
}

/// Notices what another program changed before the result of a load was read.
fn can_result_from(found: &EncodedRules, planned: &[ChainRules], kept: &EncodedRules) -> bool {
    let planned: BTreeMap<_, _> = planned.iter().map(|chain| (&chain.name, chain.rules.len())).collect();
    let counts = found.iter().map(|(chain, rules)| (chain, rules.len()));
    counts.eq(planned.into_iter().filter(|(_, count)| *count > 0))
        && kept.iter().all(|(chain, rules)| found.get(chain) == Some(rules))
}

/// Returns whether the kernel may have refused a load because of what another program did to the table. A chain or set with another definition cannot
/// be changed, a chain that a map refers to cannot be deleted, and a dormant table cannot get base chains while it is activated.
fn is_conflict(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EEXIST | libc::EOPNOTSUPP | libc::EBUSY | libc::EINVAL))
}

fn is_missing<T>(result: &io::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ENOENT))
}
