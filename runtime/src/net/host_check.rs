//! The regular check of what other programs do to the node's network: forwarding, routing tables and other firewalls.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::netlink::Netlink;
use super::other_firewalls::{ChainManager, DroppingChain, chains_that_block_egress};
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
    /// Chains of other programs that were reported, because they drop packets of apps with egress.
    reported: Vec<DroppingChain>,
    /// `None` while firewalld does not block replicas.
    firewalld: Option<FirewalldCall>,
}

/// Runs in a thread of its own, because the firewall table must be restored at once also meanwhile.
#[derive(Debug)]
struct FirewalldCall {
    thread: JoinHandle<()>,
    started: Instant,
    retry_after: Duration,
}

impl HostCheck {
    pub fn new(subnet: Ipv4Subnet, socket: Netlink) -> Self {
        Self { subnet, socket, route: SubnetRoute::MainTable, reported: Vec::new(), firewalld: None }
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

    /// firewalld is called before any app has egress, so that the first connections of such an app succeed.
    fn check_firewalls(&mut self, has_egress: bool) -> Result<(), NetError> {
        let blocking = chains_that_block_egress(&self.socket).map_err(NetError::ReadRules)?;
        let (of_firewalld, others): (Vec<_>, Vec<_>) =
            blocking.into_iter().partition(|chain| chain.manager == ChainManager::Firewalld);
        if has_egress {
            self.report(others);
        }
        if of_firewalld.is_empty() {
            self.firewalld = None;
            return Ok(());
        }
        self.call_firewalld()
    }

    fn report(&mut self, blocking: Vec<DroppingChain>) {
        for dropping in blocking.iter().filter(|chain| !self.reported.contains(chain)) {
            tracing::warn!(
                "apps with egress cannot reach other machines, because the firewall chain {} of table {} drops forwarded packets: {}",
                dropping.chain.name,
                dropping.chain.table,
                dropping.egress_advice(),
            );
        }
        self.reported = blocking;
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
