//! The firewall table in the kernel.
//!
//! The whole table is loaded when the agent starts, when the first app gets egress, and when targets change. Other changes add an address to the egress
//! set or remove one. Each change makes the kernel wait for 15 ms until no packet uses the old rules, so only real changes are sent.
//!
//! Other programs can remove the rules: `nft -f /etc/nftables.conf` and a restart of the firewall service usually begin with `flush ruleset`. A thread
//! waits for changes and restores the table at once.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::event::{EventfdFlags, eventfd};

use super::netlink::Netlink;
use super::nftables::{self, Chain, FailedTransaction, RuleChanges, Transaction};
use super::range_lock::RangeLock;
use super::rules::{self, EGRESS, EgressRules};
use super::subnet::Ipv4Subnet;
use super::{NetError, forwarding, takeover};
use crate::spec::EgressTarget;

/// Changes of rules are noticed at once. The regular check covers lost notifications and the sysctl for forwarding.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// One runtime's table, in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Firewall {
    table: Arc<Table>,
    watcher: Watcher,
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
        let state = TableState { egress, ..TableState::default() };
        let socket = Mutex::new(socket);
        let table = Arc::new(Table { subnet, name, socket, state: Mutex::new(state), loaded: Condvar::new() });
        let loaded = table.load(table.state()).1;
        match loaded.and_then(|()| Watcher::start(Arc::clone(&table))) {
            Ok(watcher) => Ok(Self { table, watcher, _range: range }),
            Err(error) if !existed => Err(table.remove().err().unwrap_or(error)),
            // Keep the rules of an earlier process for its replicas.
            Err(error) => Err(error),
        }
    }

    /// Allows or forbids egress for an address. The first permission turns on forwarding and connection tracking on the node.
    pub fn set_egress(&self, address: Ipv4Addr, allowed: bool) -> Result<(), NetError> {
        self.table.set_egress(address, allowed)
    }

    /// Sets the destinations that an address may reach without egress. A change loads the whole table.
    pub fn set_egress_targets(&self, address: Ipv4Addr, targets: &[EgressTarget]) -> Result<(), NetError> {
        if self.table.state().egress.iter().filter_map(|egress| egress.targets.get(&address)).flatten().eq(targets) {
            return Ok(());
        }
        let mut state = self.table.settled_state();
        let Some(egress) = &mut state.egress else {
            let first = EgressRules { targets: [(address, targets.to_vec())].into(), ..EgressRules::default() };
            return self.table.enable_egress(state, first);
        };
        let before = egress.targets.insert(address, targets.to_vec()).unwrap_or_default();
        let (mut state, loaded) = self.table.load(state);
        if let (Err(_), Some(egress)) = (&loaded, &mut state.egress) {
            egress.targets.insert(address, before);
        }
        loaded
    }

    /// Stops restoring the table, so that tests can remove rules.
    #[cfg(feature = "weakened-launcher")]
    pub fn stop_restoring(&self) {
        self.watcher.stop();
    }

    /// Removes the table. A missing table is not an error.
    pub fn remove(&self) -> Result<(), NetError> {
        self.watcher.stop();
        self.table.remove()
    }
}

/// Loads the rules for replicas without egress, to find out whether the kernel has all that they need. Call it in a temporary network namespace.
pub fn try_rules(subnet: Ipv4Subnet) -> Result<(), NetError> {
    rules::replace_table(&rules::table(subnet), subnet, None).commit(&open_socket()?).map_err(rejected)
}

/// Returns the base chains of all programs that drop packets unless a rule accepts them.
pub fn chains_that_drop_by_default() -> Result<Vec<Chain>, NetError> {
    let chains = nftables::chains(&open_socket()?).map_err(NetError::no_tables)?;
    Ok(chains.into_iter().filter(|chain| chain.drops_by_default).collect())
}

pub fn open_socket() -> Result<Netlink, NetError> {
    Netlink::open(NETLINK_NETFILTER).map_err(|error| match error {
        NetError::Open { source, .. } if source.raw_os_error() == Some(libc::EPROTONOSUPPORT) => {
            NetError::no_tables(source)
        }
        other => other,
    })
}

fn rejected(FailedTransaction { needs, error }: FailedTransaction) -> NetError {
    NetError::rules_rejected(needs, error)
}

#[derive(Debug)]
struct Table {
    subnet: Ipv4Subnet,
    name: String,
    socket: Mutex<Netlink>,
    state: Mutex<TableState>,
    /// Notified when [`TableState::is_loading`] becomes false.
    loaded: Condvar,
}

#[derive(Debug, Default)]
struct TableState {
    /// `None` until the first app gets egress.
    egress: Option<EgressRules>,
    /// A thread loads the table, without holding the lock. Nothing else may change the table meanwhile.
    is_loading: bool,
    /// The kernel's rules after the last load.
    rules: Vec<u8>,
    /// Chains of other programs that were reported, because they drop packets of apps with egress.
    reported: Vec<Chain>,
}

impl TableState {
    fn has_egress(&self, address: Ipv4Addr) -> bool {
        self.egress.as_ref().is_some_and(|egress| egress.addresses.contains(&address))
    }
}

impl Table {
    fn state(&self) -> MutexGuard<'_, TableState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn socket(&self) -> MutexGuard<'_, Netlink> {
        self.socket.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no thread is loading the table.
    fn settled_state(&self) -> MutexGuard<'_, TableState> {
        self.loaded.wait_while(self.state(), |state| state.is_loading).unwrap_or_else(PoisonError::into_inner)
    }

    /// Loads the table for the current state. Releases the lock while the kernel works.
    fn load<'a>(&'a self, mut state: MutexGuard<'a, TableState>) -> (MutexGuard<'a, TableState>, Result<(), NetError>) {
        state.is_loading = true;
        let transaction = rules::replace_table(&self.name, self.subnet, state.egress.as_ref());
        drop(state);
        let committed = transaction.commit(&self.socket()).map_err(rejected);
        let loaded = committed.and_then(|()| self.kernel_rules().map_err(NetError::ReadRules));
        let mut state = self.state();
        state.is_loading = false;
        self.loaded.notify_all();
        let result = loaded.map(|rules| state.rules = rules);
        (state, result)
    }

    fn kernel_rules(&self) -> io::Result<Vec<u8>> {
        nftables::encoded_rules(&self.socket(), &self.name)
    }

    fn set_egress(&self, address: Ipv4Addr, allowed: bool) -> Result<(), NetError> {
        // Most launches change nothing and must not wait for a load.
        if self.state().has_egress(address) == allowed {
            return Ok(());
        }
        let mut state = self.settled_state();
        let Some(egress) = &mut state.egress else {
            return self.enable_egress(state, EgressRules { addresses: [address].into(), ..EgressRules::default() });
        };
        let changed = self.change(|transaction| match allowed {
            true => transaction.add_addresses(EGRESS, [address]),
            false => transaction.delete_address(EGRESS, address),
        });
        let is_table_missing = matches!(&changed, Err(error) if error.raw_os_error() == Some(libc::ENOENT));
        if !is_table_missing {
            changed.map_err(NetError::configure(address, "change the firewall's egress set"))?;
        }
        egress.set(address, allowed);
        // Another program just removed the table.
        if is_table_missing { self.load(state).1 } else { Ok(()) }
    }

    fn enable_egress(&self, mut state: MutexGuard<'_, TableState>, first: EgressRules) -> Result<(), NetError> {
        let forwarding_was_off = forwarding::turn_on(&self.socket())?;
        state.egress = Some(EgressRules { forwarding_was_off, ..first });
        let (mut state, loaded) = self.load(state);
        if loaded.is_err() {
            state.egress = None;
            drop(state);
            return loaded.and(if forwarding_was_off { forwarding::turn_off(&self.socket()) } else { Ok(()) });
        }
        drop(state);
        self.report_dropping_chains().map_err(NetError::ReadRules)
    }

    fn change(&self, describe: impl FnOnce(&mut Transaction<'_>)) -> io::Result<()> {
        let mut transaction = Transaction::new(&self.name);
        describe(&mut transaction);
        transaction.commit(&self.socket()).map_err(|failed| failed.error)
    }

    fn remove(&self) -> Result<(), NetError> {
        let mut state = self.settled_state();
        match self.change(|transaction| transaction.delete_table()) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => return Err(NetError::RemoveRules(error)),
            _ => {}
        }
        match state.egress.take() {
            Some(egress) if egress.forwarding_was_off => forwarding::turn_off(&self.socket()),
            _ => Ok(()),
        }
    }

    /// Restores what another program changed.
    fn check(&self) -> Result<(), NetError> {
        let state = self.state();
        if state.is_loading {
            return Ok(());
        }
        let (expected, has_egress) = (state.rules.clone(), state.egress.is_some());
        drop(state);
        // A list that was read during a change can be incomplete, so a difference must be found twice.
        let is_changed = || Ok::<_, io::Error>(self.kernel_rules()? != expected);
        if is_changed().and_then(|changed| Ok(changed && is_changed()?)).map_err(NetError::ReadRules)? {
            self.restore(&expected)?;
        }
        if has_egress {
            if !forwarding::is_on() {
                tracing::warn!("another program turned off net.ipv4.ip_forward, which apps with egress need");
                forwarding::turn_on(&self.socket())?;
            }
            self.report_dropping_chains().map_err(NetError::ReadRules)?;
        }
        Ok(())
    }

    fn restore(&self, changed_from: &[u8]) -> Result<(), NetError> {
        let state = self.state();
        if state.is_loading || state.rules != changed_from {
            return Ok(()); // Another thread has loaded the table since.
        }
        self.load(state).1?;
        tracing::warn!(
            table = self.name,
            "another program removed or changed the firewall rules that isolate replicas: restored them"
        );
        Ok(())
    }

    /// Reports once which chains of other programs drop packets of apps with egress, and which rule allows them.
    fn report_dropping_chains(&self) -> io::Result<()> {
        let chains = nftables::chains(&self.socket())?;
        let dropping = forwarding::dropping_chains(&chains);
        let before = std::mem::replace(&mut self.state().reported, dropping.clone());
        for chain in dropping.iter().filter(|chain| !before.contains(chain)) {
            let advice = forwarding::advice(&self.socket(), chain, &chains);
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

/// The thread that restores the table.
#[derive(Debug)]
struct Watcher {
    stop: Arc<OwnedFd>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Watcher {
    fn start(table: Arc<Table>) -> Result<Self, NetError> {
        let changes = RuleChanges::subscribe().map_err(NetError::ReadRules)?;
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC).map_err(|errno| NetError::ReadRules(errno.into()))?);
        let stopped = Arc::clone(&stop);
        let watch = move || watch(&table, &changes, &stopped);
        let thread =
            std::thread::Builder::new().name("firewall".to_owned()).spawn(watch).map_err(NetError::ReadRules)?;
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

fn watch(table: &Table, changes: &RuleChanges, stop: &OwnedFd) {
    loop {
        match changes.wait(stop.as_fd(), CHECK_INTERVAL) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => return tracing::error!(%error, "the firewall rules are no longer checked"),
        }
        if let Err(error) = table.check() {
            let error = &error as &dyn std::error::Error;
            tracing::error!(
                error,
                table = table.name,
                "cannot check or restore the firewall rules that isolate replicas"
            );
        }
    }
}
