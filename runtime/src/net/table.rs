//! Keeps the kernel's table equal to what the runtime allows.
//!
//! The table is loaded when the agent starts, when the first app gets egress, and when targets change. Other changes add an address to the egress set or
//! remove one. Each change makes the kernel wait for up to 15 ms until no packet uses the old rules, so only real changes are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::netlink::Netlink;
use super::nftables::{self, Chain, EncodedRules, FailedTransaction, Transaction};
use super::rules::{self, ChainRules, EGRESS, EgressRules};
use super::subnet::Ipv4Subnet;
use super::targets::{self, Destinations};
use super::{NetError, forwarding};

#[derive(Debug)]
pub struct Table {
    /// Locked for the whole time of a change or a check, and before `egress`.
    kernel: Mutex<KernelTable>,
    /// `None` until the first app gets egress. Never locked while the kernel works: most launches change nothing, and must not wait.
    egress: Mutex<Option<EgressRules>>,
}

impl Table {
    /// Changes nothing in the kernel yet.
    pub fn new(socket: Netlink, subnet: Ipv4Subnet, egress: Option<EgressRules>) -> Self {
        let kernel = KernelTable { subnet, name: rules::table(subnet), socket, loaded: None, reported: Vec::new() };
        Self { kernel: Mutex::new(kernel), egress: Mutex::new(egress) }
    }

    pub fn load(&self) -> Result<(), NetError> {
        let mut kernel = self.kernel();
        let egress = self.egress().clone();
        kernel.load(egress.as_ref())
    }

    pub fn set_egress(&self, address: Ipv4Addr, allowed: bool) -> Result<(), NetError> {
        if self.egress().as_ref().is_some_and(|egress| egress.addresses.contains(&address)) == allowed {
            return Ok(());
        }
        let mut kernel = self.kernel();
        if self.egress().is_some() {
            let changed = kernel.change(|transaction| match allowed {
                true => transaction.add_addresses(EGRESS, [address]),
                false => transaction.delete_address(EGRESS, address),
            });
            // ENOENT: another program just removed the table or the address.
            if !is_missing(&changed) {
                changed.map_err(NetError::configure(address, "change the firewall's egress set"))?;
                self.egress().iter_mut().for_each(|egress| egress.set(address, allowed));
                return Ok(());
            }
        }
        self.load_changed(&mut kernel, |egress| egress.set(address, allowed))
    }

    pub fn set_destinations(&self, address: Ipv4Addr, destinations: Destinations) -> Result<(), NetError> {
        let is_current = |egress: &EgressRules| egress.targets.is_exactly(address, &destinations);
        if self.egress().as_ref().map_or(destinations.is_empty(), is_current) {
            return Ok(());
        }
        self.load_changed(&mut self.kernel(), |egress| egress.targets.set(&[address], destinations))
    }

    pub fn remove(&self) -> Result<(), NetError> {
        let kernel = self.kernel();
        let removed = kernel.change(|transaction| transaction.delete_table());
        if !is_missing(&removed) {
            removed.map_err(NetError::RemoveRules)?;
        }
        let forwarding_was_off = self.egress().take().is_some_and(|egress| egress.forwarding_was_off);
        if forwarding_was_off { forwarding::turn_off(&kernel.socket) } else { Ok(()) }
    }

    /// Restores what another program changed.
    pub fn check(&self) -> Result<(), NetError> {
        let mut kernel = self.kernel();
        let addresses = self.egress().as_ref().map(|egress| egress.addresses.clone());
        let has_egress = addresses.is_some();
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
        if has_egress {
            if !forwarding::is_on() {
                tracing::warn!("another program turned off net.ipv4.ip_forward, which apps with egress need");
                forwarding::turn_on(&kernel.socket)?;
            }
            kernel.report_dropping_chains().map_err(NetError::ReadRules)?;
        }
        Ok(())
    }

    /// Loads the table with a change, and turns forwarding on for the first app with egress. A change that fails is not kept.
    fn load_changed(&self, kernel: &mut KernelTable, change: impl FnOnce(&mut EgressRules)) -> Result<(), NetError> {
        let current = self.egress().clone();
        let is_first = current.is_none();
        let mut egress = match current {
            Some(egress) => egress,
            None => EgressRules { forwarding_was_off: forwarding::turn_on(&kernel.socket)?, ..EgressRules::default() },
        };
        change(&mut egress);
        let loaded = kernel.load(Some(&egress));
        if loaded.is_err() && is_first && egress.forwarding_was_off {
            return loaded.and(forwarding::turn_off(&kernel.socket));
        }
        loaded?;
        *self.egress() = Some(egress);
        if is_first { kernel.report_dropping_chains().map_err(NetError::ReadRules) } else { Ok(()) }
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
    /// What the kernel had after the last load. `None` if that failed, or if another program had already changed the table.
    loaded: Option<Contents>,
    /// Chains of other programs that were reported, because they drop packets of apps with egress.
    reported: Vec<Chain>,
}

impl KernelTable {
    fn load(&mut self, egress: Option<&EgressRules>) -> Result<(), NetError> {
        // The kernel refuses to add a base chain in the transaction that activates its table.
        if nftables::is_dormant(&self.socket, &self.name).map_err(NetError::ReadRules)? {
            let mut activation = Transaction::new(&self.name);
            activation.add_table();
            activation.commit(&self.socket).map_err(rejected)?;
        }
        let existing = nftables::chains_of(&self.socket, &self.name).map_err(NetError::ReadRules)?;
        let chains = rules::chains(self.subnet, egress);
        let addresses = egress.iter().flat_map(|egress| egress.addresses.iter().copied());
        // A shared chain is named after its rules, so those never change.
        let planned: BTreeSet<_> = chains.iter().map(|chain| &chain.name).collect();
        let mut kept = self.loaded.take().map(|contents| contents.rules).unwrap_or_default();
        kept.retain(|name, _| name.starts_with(targets::CHAIN_PREFIX) && planned.contains(name));
        rules::replace_table(&self.name, &chains, addresses, &existing, &kept)
            .commit(&self.socket)
            .map_err(rejected)?;
        let contents = self.contents().map_err(NetError::ReadRules)?;
        self.loaded = contents.can_result_from(&chains, &kept).then_some(contents);
        Ok(())
    }

    fn change(&self, describe: impl FnOnce(&mut Transaction<'_>)) -> io::Result<()> {
        let mut transaction = Transaction::new(&self.name);
        describe(&mut transaction);
        transaction.commit(&self.socket).map_err(|failed| failed.error)
    }

    fn contents(&self) -> io::Result<Contents> {
        Ok(Contents {
            is_dormant: nftables::is_dormant(&self.socket, &self.name)?,
            chains: nftables::chains_of(&self.socket, &self.name)?,
            rules: nftables::encoded_rules(&self.socket, &self.name)?,
        })
    }

    fn is_changed(&self, egress_addresses: &BTreeSet<Ipv4Addr>) -> io::Result<bool> {
        let addresses = nftables::keys_of::<4>(&self.socket, &self.name, EGRESS);
        if is_missing(&addresses) {
            return Ok(true);
        }
        let addresses: BTreeSet<_> = addresses?.into_iter().map(Ipv4Addr::from).collect();
        Ok(addresses != *egress_addresses || self.loaded != Some(self.contents()?))
    }

    /// Reports once which chains of other programs drop packets of apps with egress, and which rule allows them.
    fn report_dropping_chains(&mut self) -> io::Result<()> {
        let chains = nftables::chains(&self.socket)?;
        let dropping = forwarding::dropping_chains(&chains);
        let before = std::mem::replace(&mut self.reported, dropping.clone());
        for chain in dropping.iter().filter(|chain| !before.contains(chain)) {
            let advice = forwarding::advice(&self.socket, chain, &chains);
            match advice {
                Ok(None) => {}
                Ok(Some(advice)) => tracing::warn!(
                    "apps with egress cannot reach other machines, because the firewall chain {} of table {} drops forwarded packets: {advice}",
                    chain.name,
                    chain.table,
                ),
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "cannot read the firewall rules")
                }
            }
        }
        Ok(())
    }
}

/// All that decides about packets in a table, except the egress set.
#[derive(Debug, PartialEq, Eq)]
struct Contents {
    is_dormant: bool,
    chains: Vec<Chain>,
    rules: EncodedRules,
}

impl Contents {
    /// Notices what another program changed before the result of a load was read.
    fn can_result_from(&self, planned: &[ChainRules], kept: &EncodedRules) -> bool {
        let planned: BTreeMap<_, _> = planned.iter().map(|chain| (&chain.name, chain.rules.len())).collect();
        let counts = self.rules.iter().map(|(chain, rules)| (chain, rules.len()));
        !self.is_dormant
            && !self.chains.iter().any(|chain| chain.drops_by_default && planned.contains_key(&chain.name))
            && kept.iter().all(|(chain, rules)| self.rules.get(chain) == Some(rules))
            && counts.eq(planned.into_iter().filter(|(_, count)| *count > 0))
    }
}

pub fn rejected(FailedTransaction { needs, error }: FailedTransaction) -> NetError {
    NetError::rules_rejected(needs, error)
}

fn is_missing<T>(result: &io::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ENOENT))
}
