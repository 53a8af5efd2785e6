//! The agent's side of the ingress, which is a process of its own and outlives the agent.
//!
//! | module | purpose |
//! | --- | --- |
//! | `socket_dir`, `spawn`, `process` | finding and starting ingress processes, and the connection with one |
//! | `inbox` | what they report |
//! | `routes`, `listeners` | what a new process needs: the leader's routes, and the listening sockets |
//! | `supervisor` | keeps one current process, and replaces it after a failure or an upgrade |
//! | `link_address` | chooses the address for other nodes |

mod inbox;
pub(crate) mod link_address;
mod listeners;
mod process;
mod refused_ports;
mod routes;
mod socket_dir;
mod spawn;
mod supervisor;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bellows_agent_core::names::CallerScope;
use bellows_agent_core::names::ResolverConfig;
use bellows_agent_core::traffic::{LocalReplica, RoutedApp};
use bellows_agent_core::{AppId, ReplicaId};
use bellows_ingress::CallerIdentity;
use bellows_proto::ingress::{AcmeChallenges, AgentCall, Attempt, AttemptCounts, Count, RouteCertificates};
use bellows_proto::node::{AppRoutes, AppStatistics, IngressCertificate};

pub(crate) use self::socket_dir::Survivors;
pub use self::spawn::DataPlaneError;
use self::supervisor::Supervisor;
pub(crate) use self::supervisor::SupervisorParts;
use crate::wire::traffic::EntrancePush;

/// How long the agent waits for an answer of an ingress. It usually takes a tenth of a millisecond.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// All ingress processes of this node. On a node without an ingress, it does nothing.
#[derive(Clone, Default)]
pub(crate) struct DataPlane(Option<Arc<Mutex<Supervisor>>>);

impl DataPlane {
    /// Keeps or replaces the ingress. A new one accepts no connections until [`Self::activate`].
    pub(crate) fn start(parts: SupervisorParts) -> Result<Self, DataPlaneError> {
        Supervisor::start(parts).map(|supervisor| Self(Some(supervisor)))
    }

    fn with<T: Default>(&self, call: impl FnOnce(&mut Supervisor) -> T) -> T {
        let Some(supervisor) = &self.0 else { return T::default() };
        call(&mut supervisor.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Declares that all adopted containers and replicas were added.
    pub(crate) fn activate(&self) {
        self.with(Supervisor::activate);
    }

    pub(crate) fn add_container(&self, identity: CallerIdentity) {
        self.with(|supervisor| supervisor.add_container(identity));
    }

    pub(crate) fn remove_container(&self, replica: ReplicaId) {
        self.with(|supervisor| supervisor.remove_container(replica));
    }

    pub(crate) fn set_node_certificate(&self, pem: String) {
        self.with(|supervisor| supervisor.set_node_certificate(pem));
    }

    pub(crate) fn set_resolver(&self, config: ResolverConfig) {
        self.with(|supervisor| supervisor.set_resolver(config));
    }

    pub(crate) fn update_routes(&self, push: EntrancePush) {
        self.with(|supervisor| supervisor.update_routes(push));
    }

    pub(crate) fn set_route_certificates(&self, certificates: RouteCertificates) {
        self.with(|supervisor| supervisor.set_route_certificates(certificates));
    }

    pub(crate) fn set_challenges(&self, challenges: AcmeChallenges) {
        self.with(|supervisor| supervisor.set_challenges(challenges));
    }

    /// Blocks, and returns whether every ingress has confirmed all earlier messages in time.
    pub(crate) fn has_applied_all(&self) -> bool {
        self.ask(&Count::default()).is_some()
    }

    pub(crate) fn set_draining(&self, is_draining: bool) {
        self.with(|supervisor| supervisor.set_draining(is_draining));
    }

    /// Takes a name in lower case without a final dot.
    pub(crate) fn find_app(&self, host: &str, caller: CallerScope<'_>) -> Option<Arc<RoutedApp>> {
        self.with(|supervisor| supervisor.find_app(host, caller))
    }

    /// Lets the ingress serve a connection as a call between apps. Without an ingress, it is closed when the caller drops it.
    pub(crate) fn call(&self, call: AgentCall, connection: &std::net::TcpStream) {
        self.with(|supervisor| supervisor.call(call, connection));
    }

    pub(crate) fn has_ingress(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn update_backends(&self, routes: AppRoutes) {
        self.with(|supervisor| supervisor.update_backends(routes));
    }

    pub(crate) fn forget_remote_replicas(&self, app: AppId) {
        self.with(|supervisor| supervisor.forget_backends(app));
    }

    /// It has an effect by the time that [`Self::count`] or [`Self::confirm`] returns.
    pub(crate) fn update_local_replica(&self, app: AppId, replica: LocalReplica) {
        self.with(|supervisor| supervisor.update_endpoint(app, replica));
    }

    pub(crate) fn remove_local_replica(&self, replica: ReplicaId) {
        self.with(|supervisor| supervisor.remove_endpoint(replica));
    }

    /// Waits until no ingress sends requests to the replicas that were taken out of rotation.
    pub(crate) fn confirm(&self) {
        if self.with(Supervisor::take_unconfirmed) && self.ask(&Count::default()).is_none() {
            tracing::warn!("an ingress has not confirmed that it sends no more requests to a replica");
        }
    }

    /// Returns the sums over all processes, in the order of `attempts`. Returns `None` if one of them does not answer in time.
    pub(crate) fn count(&self, attempts: &[(ReplicaId, u32)]) -> Option<Vec<AttemptCounts>> {
        let attempt =
            |(replica, attempt): &(ReplicaId, u32)| Attempt { replica: Some((*replica).into()), attempt: *attempt };
        self.ask(&Count { attempts: attempts.iter().map(attempt).collect(), statistics: false })
    }

    /// Waits without the lock, which the replacement of a failed process needs.
    fn ask(&self, question: &Count) -> Option<Vec<AttemptCounts>> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut sums = vec![AttemptCounts::default(); question.attempts.len()];
        for pending in self.with(|supervisor| supervisor.ask(question)) {
            for (sum, counts) in sums.iter_mut().zip(pending?.wait(deadline)?) {
                sum.in_flight = sum.in_flight.saturating_add(counts.in_flight);
                sum.connections = sum.connections.saturating_add(counts.connections);
                sum.has_answered |= counts.has_answered;
            }
        }
        Some(sums)
    }

    /// Blocks, and returns the counts since the previous call. Those of a process that answers late come with the next call.
    pub(crate) fn take_statistics(&self) -> Vec<AppStatistics> {
        self.ask(&Count { attempts: Vec::new(), statistics: true });
        self.with(|supervisor| {
            supervisor.inbox.add_statistics(supervisor.listen_failures());
            supervisor.inbox.take_statistics()
        })
    }

    pub(crate) fn first_certificate_to_end(&self) -> Option<IngressCertificate> {
        self.with(|supervisor| supervisor.first_certificate_to_end.clone())
    }

    pub(crate) fn ports(&self, metrics: Option<SocketAddr>) -> Option<bellows_proto::node::NodePorts> {
        self.with(|supervisor| Some(supervisor.ports(metrics)))
    }

    /// Returns the address at which other nodes reach the ingress.
    pub(crate) fn link_address(&self) -> Option<SocketAddr> {
        self.with(|supervisor| supervisor.listeners.link_address())
    }

    /// Moves the listener for other nodes. If that fails, the previous one stays.
    pub(crate) fn set_link_address(&self, address: SocketAddr) -> std::io::Result<()> {
        self.with(|supervisor| supervisor.set_link_address(address).err()).map_or(Ok(()), Err)
    }

    /// Disconnects from the processes, which keep serving. In a cluster without apps they end.
    pub(crate) fn leave(&self) {
        if self.with(|supervisor| supervisor.has_nothing_to_serve()) {
            return self.stop(Duration::ZERO);
        }
        self.with(Supervisor::close).iter().for_each(process::IngressHandle::detach);
    }

    /// Blocks until all processes have ended. Their requests may continue for `within`.
    pub(crate) fn stop(&self, within: Duration) {
        process::stop_all(&self.with(Supervisor::close), within);
    }
}
