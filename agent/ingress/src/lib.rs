//! The ingress of a node: forwards requests to the node's replicas, and to the ingresses of other nodes for theirs.
//!
//! [`bellows_agent_core::traffic`] decides where a request goes; this crate does the I/O. It runs one event loop for each core, with its own
//! listeners and connections. The threads share one short lock for each request, in `apps::app`.
//!
//! Reading order: `threads` (what they share, and what each has), `connections`, `apps` (admission of requests), `http1`
//! (the path of most requests), `http2` (translates to and from it), `link` (other nodes), `calls` (between apps),
//! `handover` (after an upgrade).
//!
//! [`Ingress`] runs in a process of its own that outlives the agent: see [`process`], [`protocol`] and `sandbox`.
//!
//! Only this ingress connects to the replicas of its node, through sockets in their network namespaces ([`Dialer`]). Its request counts are
//! therefore exact.

mod apps;
mod calls;
mod clock;
mod config;
mod connections;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handover;
mod http1;
mod http2;
pub mod hyper_baseline;
mod link;
pub mod process;
pub mod protocol;
mod resolver;
mod responses;
mod sandbox;
mod threads;
mod tls;
mod trusted_proxies;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use bellows_agent_core::names::ResolverConfig;
use bellows_agent_core::traffic::{BackendUpdate, Demand, LocalReplica, RouteChange, RoutedApp};
use bellows_agent_core::{AppId, ReplicaId, Timestamp};
use bellows_proto::node::{AcmeChallenge, AppStatistics, RouteCertificate};
use bellows_runtime::CallSockets;
use tokio::sync::watch;

pub use apps::dialer::Dialer;
pub use calls::callers::CallerIdentity;
pub use config::{IngressConfig, IngressError, Timeouts};
pub use connections::ports::{ListenerRole, check_available, open_listeners};
pub use handover::{DirectRequestWatch, DirectRequests};
pub use link::{LinkCheckError, LinkChecker, LinkError, LinkIdentity};
pub use tls::{CertificateFolder, CertificatePem, TlsConfig, TlsError, crypto_provider};
pub use trusted_proxies::{ProxyRange, ProxyRangeError, TrustedProxies};

use http1::upstream::{ConnectionCounts, ConnectionPool};
use threads::state::IngressState;
use threads::worker::IngressWorker;

/// A running ingress. Dropping it stops it.
pub struct Ingress {
    state: Arc<IngressState>,
    connections: Arc<ConnectionCounts>,
    shutdown: watch::Sender<Option<Shutdown>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Set when a shutdown begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shutdown {
    /// When all requests must have ended.
    deadline: std::time::Instant,
    /// Requests of an app may also continue until its drain deadline, counted from this time.
    drain_since: Option<std::time::Instant>,
    /// Connections without a request may stay until the deadline, too.
    keeps_idle_connections: bool,
}

impl Ingress {
    /// Starts the threads. They accept connections on the sockets that [`Self::listen`] gets.
    pub fn start(config: &IngressConfig, dialer: Arc<dyn Dialer>) -> Result<Self, IngressError> {
        let state = IngressState::new(config)?;
        let connections = Arc::<ConnectionCounts>::default();
        let (shutdown, shutdown_seen) = watch::channel(None);
        let mut threads = Vec::new();
        for number in 0..config.threads.max(1) {
            let (state, shutdown) = (state.clone(), shutdown_seen.clone());
            let (dialer, connections) = (dialer.clone(), connections.clone());
            let run = move || async move {
                if number == 0 {
                    tokio::task::spawn_local(expire_held_requests(state.clone()));
                }
                IngressWorker::run(number, state, ConnectionPool::new(dialer.clone(), connections), dialer, shutdown)
                    .await;
            };
            threads.push(start_thread(number, run).map_err(IngressError::Thread)?);
        }
        Ok(Self { state, connections, shutdown, threads: Mutex::new(threads) })
    }

    /// Accepts connections on these sockets instead of the earlier ones of this role. With none, it accepts no more.
    pub fn listen(&self, role: ListenerRole, sockets: Vec<TcpListener>) {
        self.state.listeners.send_modify(|listeners| match sockets.is_empty() || self.is_stopping() {
            true => drop(listeners.remove(&role)),
            false => drop(listeners.insert(role, sockets.into())),
        });
    }

    /// Replaces the certificates for clients. If several name one host, the first serves it.
    pub fn set_certificates(&self, certificates: &[CertificatePem]) {
        self.state.tls.certificates.replace(certificates);
    }

    /// Replaces the certificates that the cluster provides for routes.
    pub fn set_route_certificates(&self, certificates: &[RouteCertificate]) {
        self.state.tls.certificates.routes.replace(certificates);
    }

    /// Replaces the challenges that routes with `tls: auto` answer.
    pub fn set_challenges(&self, challenges: Vec<AcmeChallenge>) {
        self.state.https.set_challenges(challenges);
    }

    /// Stops accepting connections. Open requests may continue for `within`, or for the drain deadline of their app if that is longer.
    ///
    /// HTTP/1.1 clients get `Connection: close` with their next response, HTTP/2 clients a GOAWAY. Upgraded and raw connections continue
    /// until the deadline.
    pub fn drain(&self, within: Duration) {
        let now = std::time::Instant::now();
        self.stop(Shutdown { deadline: now + within, drain_since: Some(now), keeps_idle_connections: false });
    }

    /// As [`Self::drain`], but all connections may continue for `within`, also idle ones.
    pub fn finish_connections(&self, within: Duration) {
        let deadline = std::time::Instant::now() + within;
        self.stop(Shutdown { deadline, drain_since: None, keeps_idle_connections: true });
    }

    /// As [`Self::drain`], without the apps' own deadlines.
    pub fn finish_requests(&self, within: Duration) {
        let deadline = std::time::Instant::now() + within;
        self.stop(Shutdown { deadline, drain_since: None, keeps_idle_connections: false });
    }

    /// Calls [`Self::finish_requests`] and waits for the end.
    pub fn shut_down(&self, within: Duration) {
        self.finish_requests(within);
        self.wait_until_stopped();
    }

    fn stop(&self, new: Shutdown) {
        self.shutdown.send_if_modified(|shutdown| {
            let earlier = shutdown.is_none_or(|current| new.deadline < current.deadline);
            if earlier {
                *shutdown = Some(new);
            }
            earlier
        });
        self.state.listeners.send_replace(BTreeMap::new());
    }

    /// Tells whether it accepts no more connections.
    pub fn is_stopping(&self) -> bool {
        self.shutdown.borrow().is_some()
    }

    /// Blocks until the threads have ended. Only one caller waits.
    pub fn wait_until_stopped(&self) {
        let threads = std::mem::take(&mut *self.threads.lock().unwrap_or_else(PoisonError::into_inner));
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread of the ingress panicked");
            }
        }
    }

    /// Sends all further requests for replicas of this node through the ingress at this address. That one must learn what the result returns.
    pub fn hand_over(&self, successor: &str) -> DirectRequestWatch {
        self.state.hand_over(successor)
    }

    /// Takes in how many requests all earlier ingresses together still have in a replica.
    pub fn set_earlier_requests(&self, DirectRequests { app, replica, count }: DirectRequests) {
        if let Some(app) = self.state.existing_app(app) {
            app.set_earlier_requests(replica, count);
        }
    }

    /// Sets whether the health address reports a drain.
    pub fn set_draining(&self, is_draining: bool) {
        self.state.health.lock().unwrap_or_else(PoisonError::into_inner).is_draining = is_draining;
    }

    /// Notes whether an agent is connected, for the health address.
    pub fn set_has_agent(&self, has_agent: bool) {
        let absent_since = (!has_agent).then(|| self.state.clock.now());
        self.state.health.lock().unwrap_or_else(PoisonError::into_inner).agent_absent_since = absent_since;
    }

    /// Applies changed routes. With `full`, apps that are not in `changed` are removed.
    ///
    /// New connections see the change as soon as this returns, and open ones shortly afterwards.
    pub fn update_routes(&self, full: bool, changed: Vec<RoutedApp>, removed: &[AppId]) {
        let changed = changed.into_iter().map(Arc::new).collect();
        self.state.update_routes(RouteChange { full, changed, removed: removed.to_vec() });
    }

    /// Closes the links with removed nodes and rejects their certificates from now on.
    pub fn revoke_nodes(&self, nodes: &[u32]) {
        if let Some(link_tls) = &self.state.link_tls {
            link_tls.revoke(nodes);
        }
    }

    /// Uses a renewed certificate of this node for new links.
    pub fn set_node_certificate(&self, pem: &str) -> Result<(), LinkError> {
        self.state.link_tls.iter().try_for_each(|tls| tls.renew(pem))
    }

    /// Applies the leader's report about an app's replicas.
    pub fn update_backends(&self, app: AppId, update: BackendUpdate) {
        self.state.app(app).update(update);
    }

    /// Forgets an app's replicas on other nodes until the leader reports them again.
    pub fn forget_remote_replicas(&self, app: AppId) {
        self.state.app(app).forget_remote();
    }

    /// Applies this agent's report about a replica of this node. Once it returns, no new request reaches a parked replica.
    pub fn update_local_replica(&self, app: AppId, replica: LocalReplica) {
        self.state.local_replicas.set(app, replica.clone());
        self.state.app(app).update_local(replica);
    }

    /// Removes a replica of this node that has ended.
    pub fn remove_local_replica(&self, replica: ReplicaId) {
        if let Some(app) = self.state.local_replicas.remove(replica) {
            self.state.app(app).remove_local(replica);
        }
    }

    /// Serves a container's calls to other apps. Without sockets, it is reported as having no names.
    pub fn add_caller(&self, identity: CallerIdentity, sockets: Option<CallSockets>) {
        self.state.callers.add(identity, sockets);
    }

    /// Serves a connection as a call of this app to the virtual address with this number, and this port.
    pub fn serve_call(
        &self,
        caller: CallerIdentity,
        (address, port): (u32, u16),
        stream: std::net::TcpStream,
    ) -> std::io::Result<()> {
        stream.set_nonblocking(true)?;
        let entry =
            calls::callers::EntryPoint::Call(Arc::new(calls::callers::AppCall::without_replica(caller, address, port)));
        self.state.callers.add_connection(calls::callers::AcceptedConnection {
            client: stream.peer_addr()?.ip(),
            stream,
            entry,
        });
        Ok(())
    }

    /// Sets how names outside the cluster are looked up. Until the first call, such lookups fail.
    pub fn set_resolver(&self, config: ResolverConfig) {
        self.state.resolver.configure(config);
    }

    /// Stops serving a container's calls to other apps.
    pub fn remove_caller(&self, replica: ReplicaId) {
        self.state.callers.remove(replica);
    }

    /// Returns the counts since the previous call.
    pub fn take_statistics(&self) -> Vec<AppStatistics> {
        let counted = self.state.apps().into_iter().map(|app| (app.id, app.statistics.take()));
        let mut apps: BTreeMap<_, _> = counted.filter(|(_, counts)| *counts != AppStatistics::default()).collect();
        self.state
            .callers
            .without_names()
            .into_iter()
            .for_each(|app| apps.entry(app).or_default().replicas_without_names += 1);
        apps.into_iter().map(|(app, counts)| AppStatistics { app: app.0, ..counts }).collect()
    }

    /// Returns the exact number of requests in a replica of this node.
    pub fn in_flight(&self, replica: ReplicaId) -> u32 {
        self.state.local_replicas.app_of(replica).map_or(0, |app| self.state.app(app).in_flight(replica))
    }

    /// Returns whether an attempt on this node has sent a response, or any byte on a TCP port.
    pub fn has_answered(&self, replica: ReplicaId, attempt: u32) -> bool {
        let app = self.state.local_replicas.app_of(replica);
        app.is_some_and(|app| self.state.app(app).has_answered(replica, attempt))
    }

    /// Returns the number of the ingress's own connections to a replica of this node, including idle ones.
    pub fn connections(&self, replica: ReplicaId) -> u32 {
        // Both ends of a call to another app are in the replica's network.
        u32::try_from(self.connections.count(replica))
            .unwrap_or(u32::MAX)
            .saturating_add(2 * self.state.callers.connections(replica))
    }

    /// Waits until the demand for apps changes: at once when a request is held or wakes a replica, otherwise in batches. Only one task may call it.
    pub async fn demand_changes(&self) -> Vec<AppId> {
        self.state.demand.next().await
    }

    /// Returns the demand for these apps. Their next change is reported again.
    pub fn demand_for(&self, apps: &[AppId]) -> Vec<(AppId, Demand)> {
        apps.iter().filter_map(|app| Some((*app, self.state.existing_app(*app)?.take_demand()))).collect()
    }

    /// Returns the demand for all apps.
    pub fn demand(&self) -> Vec<(AppId, Demand)> {
        self.state.apps().into_iter().map(|app| (app.id, app.take_demand())).collect()
    }
}

impl Drop for Ingress {
    fn drop(&mut self) {
        self.shut_down(Duration::ZERO);
    }
}

impl std::fmt::Debug for Ingress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ingress").finish_non_exhaustive()
    }
}

fn start_thread<F: Future<Output = ()>>(
    number: usize,
    run: impl FnOnce() -> F + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let run = move || tokio::task::LocalSet::new().block_on(&runtime, run());
    std::thread::Builder::new().name(format!("ingress-{number}")).spawn(run)
}

/// Rejects requests that were held too long, and retries replicas that declined one. Looks only at apps that hold requests.
async fn expire_held_requests(state: Arc<IngressState>) {
    const MAX_SLEEP: Duration = Duration::from_secs(3600);
    let mut holding = BTreeSet::new();
    loop {
        holding.append(&mut state.demand.take_holding());
        let due: BTreeMap<AppId, Timestamp> =
            holding.iter().filter_map(|app| Some((*app, state.existing_app(*app)?.tick()?))).collect();
        holding.retain(|app| due.contains_key(app));
        let wake = due.into_values().min();
        let sleep = wake.map_or(MAX_SLEEP, |at| state.clock.until(at));
        // A newly held request and the end of the sleep are both reasons to look again.
        drop(tokio::time::timeout(sleep, state.demand.queued.notified()).await);
    }
}
