//! The regular check of what other programs do to the node's network: forwarding, routing tables and other firewalls.

use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::iptables::IptablesBackend;
use super::netlink::Netlink;
use super::other_firewalls::{ChainManager, DroppingChain, chains_that_block_egress, dropping_nftables_chains};
use super::routing::{self, SubnetRoute};
use super::subnet::Ipv4Subnet;
use super::table::FirewallTable;
use super::{NetError, firewalld};

/// A call of firewalld that had no effect is repeated after this time, which doubles up to the second one.
const FIRST_RETRY: Duration = Duration::from_secs(2);
const LAST_RETRY: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct HostCheck {
    subnet: Ipv4Subnet,
    socket: Netlink,
    route: SubnetRoute,
    /// Why apps with egress cannot reach other machines, and the remedy.
    pub egress_problem: Arc<Mutex<Option<String>>>,
    /// The problem that was logged last.
    logged: Option<String>,
    /// `None` while firewalld does not block replicas.
    firewalld: Option<FirewalldCall>,
}

/// Runs in a thread of its own, because it can take long, and the agent waits for the checks when it stops.
#[derive(Debug)]
struct FirewalldCall {
    thread: JoinHandle<()>,
    started: Instant,
    retry_after: Duration,
}

impl HostCheck {
    pub fn new(subnet: Ipv4Subnet, socket: Netlink) -> Self {
        Self {
            subnet,
            socket,
            route: SubnetRoute::MainTable,
            egress_problem: Arc::default(),
            logged: None,
            firewalld: None,
        }
    }

    /// Runs all checks, also if one fails.
    pub fn run(&mut self, table: &FirewallTable) -> Result<(), NetError> {
        let results = [table.check_forwarding(), self.check_routing(), self.check_firewalls(table.has_egress())];
        results.into_iter().collect()
    }

    fn check_routing(&mut self) -> Result<(), NetError> {
        let route = routing::keep_replicas_reachable(self.subnet)?;
        if std::mem::replace(&mut self.route, route) != route && route == SubnetRoute::Conflict {
            tracing::warn!(
                "replicas have no egress, because a routing table other than the main one, as VPN clients add, has a network with their \
                 addresses {}: drain this node and start its agent with another --subnet, or run `{}` if no machine there has them",
                self.subnet,
                routing::rule_command(self.subnet),
            );
        }
        Ok(())
    }

    /// Firewalls are changed before any app has egress, so that the first connections of such an app succeed.
    fn check_firewalls(&mut self, has_egress: bool) -> Result<(), NetError> {
        let failure = self.open_iptables()?;
        let blocking = chains_that_block_egress(&self.socket).map_err(NetError::ReadRules)?;
        let is_firewalld = |chain: &DroppingChain| chain.manager == ChainManager::Firewalld;
        let has_asked_firewalld =
            self.firewalld.as_ref().is_some_and(|call| call.retry_after > FIRST_RETRY || call.thread.is_finished());
        let problem = blocking.iter().find(|chain| has_asked_firewalld || !is_firewalld(chain)).map(|chain| {
            let failure = failure.filter(|_| chain.is_opened_by_agent()).map(|error| format!(", and {error}"));
            format!(
                "the firewall {chain} drops forwarded packets{}: {}",
                failure.unwrap_or_default(),
                chain.egress_advice()
            )
        });
        let to_log = problem.clone().filter(|_| has_egress);
        if let Some(problem) = to_log.as_ref().filter(|_| to_log != self.logged) {
            tracing::warn!("apps with egress cannot reach other machines, because {problem}");
        }
        self.logged = to_log;
        *self.egress_problem.lock().unwrap_or_else(PoisonError::into_inner) = problem;

        if !blocking.iter().any(is_firewalld) {
            self.firewalld = None;
            return Ok(());
        }
        self.call_firewalld()
    }

    /// Returns a failure of `iptables`. It matters only if a chain still blocks the egress.
    fn open_iptables(&self) -> Result<Option<std::io::Error>, NetError> {
        let dropping = dropping_nftables_chains(&self.socket).map_err(NetError::ReadRules)?;
        let backends = [
            dropping.iter().any(DroppingChain::is_opened_by_agent).then_some(IptablesBackend::Nftables),
            IptablesBackend::is_legacy_in_use().then_some(IptablesBackend::Legacy),
        ];
        Ok(backends.into_iter().flatten().filter_map(|backend| backend.allow_egress().err()).reduce(|first, _| first))
    }

    fn call_firewalld(&mut self) -> Result<(), NetError> {
        let retry_after = match &self.firewalld {
            None => FIRST_RETRY,
            Some(call) if call.thread.is_finished() && call.started.elapsed() >= call.retry_after => {
                LAST_RETRY.min(2 * call.retry_after)
            }
            Some(_) => return Ok(()),
        };
        let call = || match firewalld::trust_replica_links() {
            Ok(()) => tracing::info!("added the interfaces of replicas (bw+) to the zone `trusted` of firewalld"),
            Err(error) => tracing::warn!(
                %error,
                "apps with egress cannot reach other machines, because firewalld rejects forwarded packets: run `{}`",
                firewalld::TRUST_COMMAND
            ),
        };
        let thread =
            std::thread::Builder::new().name("firewalld".to_owned()).spawn(call).map_err(NetError::ReadRules)?;
        self.firewalld = Some(FirewalldCall { thread, started: Instant::now(), retry_after });
        Ok(())
    }
}
