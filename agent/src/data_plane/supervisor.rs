//! Keeps one current ingress process with this agent's state, and gives the same updates to the earlier ones that finish their connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bellows_agent_core::names::CallerScope;
use bellows_agent_core::names::ResolverConfig;
use bellows_agent_core::traffic::{IngressId, LocalReplica};
use bellows_agent_core::{AppId, ReplicaId};
use bellows_ingress::protocol::{endpoint_to_wire, listener_to_wire, resolver_to_wire};
use bellows_ingress::{CallerIdentity, CertificateFolder, CertificatePem, IngressConfig, LinkIdentity, ListenerRole};
use bellows_proto::ingress::{self as wire, to_ingress::Body};
use bellows_proto::node::{AppRoutes, AppStatistics, IngressCertificate, NodePorts};
use bellows_runtime::handle::Error as RuntimeError;
use bellows_types::error_chain;
use tokio::sync::mpsc;

use super::inbox::Inbox;
use super::listeners::ListeningSockets;
use super::process::{Greeting, IngressHandle, PendingAnswer};
use super::refused_ports::RefusingApps;
use super::routes::KnownRoutes;
use super::socket_dir::Survivors;
use super::spawn::{DataPlaneError, IngressSpawner};
use crate::clock::Clock;
use crate::config::{Links, NodeIngress};
use crate::event::DriverEvent;
use crate::failure_signal::FailureSignal;
use crate::replicas::containers::{ContainerRuntime, container_id};
use crate::wire::traffic::EntrancePush;

mod maintenance;

/// A process that fails sooner than this is replaced only by the next round of maintenance.
const MIN_LIFE: Duration = Duration::from_millis(300);

pub(crate) struct SupervisorParts {
    pub(crate) config: NodeIngress,
    pub(crate) links: Links,
    /// This server's addresses towards the controllers, for [`Links::Auto`].
    pub(crate) link_candidates: Vec<SocketAddr>,
    pub(crate) identity: LinkIdentity,
    pub(crate) node: u32,
    /// The user and group of the processes.
    pub(crate) user: u32,
    pub(crate) routes_file: PathBuf,
    /// Those of an earlier ingress, or the stored ones.
    pub(crate) route_certificates: wire::RouteCertificates,
    pub(crate) survivors: Survivors,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    pub(crate) clock: Clock,
    pub(crate) app_logs: Arc<crate::app_logs::AppLogs>,
    pub(crate) events: mpsc::Sender<DriverEvent>,
    pub(crate) failure: FailureSignal,
}

pub(super) struct Supervisor {
    spawner: IngressSpawner,
    runtime: Arc<dyn ContainerRuntime>,
    handover_time: Duration,
    pub(super) inbox: Arc<Inbox>,
    /// Absent between a failure and the next start.
    current: Option<IngressHandle>,
    earlier: Vec<IngressHandle>,
    last_id: IngressId,
    last_start: Option<Instant>,
    phase: SupervisorPhase,
    pub(super) listeners: ListeningSockets,
    routes: KnownRoutes,
    /// Only a leader's routes count. A port that the stored ones refuse may be open by now.
    refusing: RefusingApps,
    /// Locked while it is written.
    routes_file: Arc<Mutex<PathBuf>>,
    /// A leader has sent its list of apps. The stored one may lack the latest ports.
    has_current_routes: bool,
    containers: BTreeMap<ReplicaId, CallerIdentity>,
    endpoints: BTreeMap<ReplicaId, wire::Endpoint>,
    /// A replica was taken out of rotation, and the processes have not confirmed it.
    is_unconfirmed: bool,
    resolver: Option<wire::Resolver>,
    certificates: wire::Certificates,
    route_certificates: wire::RouteCertificates,
    challenges: wire::AcmeChallenges,
    pub(super) first_certificate_to_end: Option<IngressCertificate>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SupervisorPhase {
    /// The driver has not added all adopted replicas yet.
    Adopting,
    Active,
    Closed,
}

impl Supervisor {
    pub(super) fn start(parts: SupervisorParts) -> Result<Arc<Mutex<Self>>, DataPlaneError> {
        let SupervisorParts { config, survivors: Survivors { dir, mut found }, .. } = parts;
        let folder = config.certificates.clone().map(CertificateFolder::read).transpose()?;
        let settings = IngressConfig { identity: Some(parts.identity), ..config.settings.clone() };
        let spawner = IngressSpawner::new(dir, config.command.clone(), parts.user, parts.node, &settings);
        let spawner = spawner.map_err(DataPlaneError::Process)?;
        let in_this_network =
            found.iter_mut().filter(|(_, greeting)| greeting.hello.network == spawner.settings.network);
        let inherited = in_this_network.flat_map(|(_, greeting)| std::mem::take(&mut greeting.listeners)).collect();
        let mut listeners = ListeningSockets::new(config.address, settings.threads, inherited);
        listeners.health = config.health.map(|health| health.address);
        check_ports(&config, &listeners)?;
        super::link_address::choose_first(parts.links, &parts.link_candidates, &mut listeners)?;
        let (wake, woken) = sync_channel(1);
        let mut supervisor = Self {
            spawner,
            runtime: parts.containers,
            handover_time: config.handover_time,
            inbox: Arc::new(Inbox::new(parts.clock, parts.events, wake, parts.app_logs)),
            current: None,
            earlier: Vec::new(),
            last_id: IngressId(0),
            last_start: None,
            phase: SupervisorPhase::Adopting,
            listeners,
            routes: KnownRoutes::read(&parts.routes_file, &settings),
            routes_file: Arc::new(Mutex::new(parts.routes_file)),
            refusing: RefusingApps::default(),
            has_current_routes: false,
            containers: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            is_unconfirmed: false,
            resolver: None,
            certificates: wire::Certificates::default(),
            route_certificates: parts.route_certificates,
            challenges: wire::AcmeChallenges::default(),
            first_certificate_to_end: None,
        };
        supervisor.adopt(found).map_err(DataPlaneError::Process)?;
        supervisor.set_certificates(folder.as_ref());
        if supervisor.current.is_none() {
            supervisor.start_process().map_err(DataPlaneError::Process)?;
        }
        let supervisor = Arc::new(Mutex::new(supervisor));
        let for_thread = supervisor.clone();
        let maintain = move || maintenance::run(&for_thread, &woken, folder);
        parts.failure.spawn_thread("ingress-supervisor", maintain).map_err(DataPlaneError::Process)?;
        Ok(supervisor)
    }

    /// Keeps the process that runs this executable with these settings.
    fn adopt(&mut self, found: Vec<(IngressHandle, Greeting)>) -> io::Result<()> {
        for (process, mut greeting) in found {
            let (hello, has_routes) = (greeting.hello.clone(), greeting.routes.is_some());
            // All processes have got the same updates. The file may lack the latest, and has no lists of replicas.
            if let Some(Err(error)) = greeting.routes.take().map(|mut routes| self.routes.update(&mut routes)) {
                tracing::warn!(error = error_chain(&error), "ignoring the routes of an earlier ingress");
            }
            greeting.backends.drain(..).for_each(|routes| self.routes.wire.update_backends(routes));
            self.watch(&process, greeting)?;
            if hello.active && hello.fingerprint == self.spawner.settings.fingerprint && self.current.is_none() {
                tracing::info!(pid = process.pid(), "the ingress of the previous agent continues");
                let stored = (!has_routes).then(|| self.routes.wire.whole()).flatten();
                stored.into_iter().for_each(|whole| process.send(Body::Routes(whole), &[]));
                self.current = Some(process);
            } else {
                self.earlier.push(process);
            }
        }
        Ok(())
    }

    fn watch(&mut self, process: &IngressHandle, greeting: Greeting) -> io::Result<()> {
        self.last_id.0 += 1;
        process.watch(self.last_id, greeting, self.inbox.clone())
    }

    fn start_process(&mut self) -> io::Result<()> {
        self.last_start = Some(Instant::now());
        let (process, greeting) = self.spawner.spawn()?;
        self.watch(&process, greeting)?;
        tracing::info!(pid = process.pid(), "started an ingress");
        process.send(Body::Certificates(self.certificates.clone()), &[]);
        process.send(Body::RouteCertificates(self.route_certificates.clone()), &[]);
        process.send(Body::Challenges(self.challenges.clone()), &[]);
        self.routes.wire.whole().into_iter().for_each(|whole| process.send(Body::Routes(whole), &[]));
        self.resolver.iter().for_each(|resolver| process.send(Body::Resolver(resolver.clone()), &[]));
        self.routes.wire.backends().for_each(|routes| process.send(Body::Backends(routes), &[]));
        self.containers.values().for_each(|identity| self.send_container(identity, [&process]));
        self.endpoints.values().for_each(|endpoint| process.send(Body::Endpoint(endpoint.clone()), &[]));
        self.current = Some(process);
        Ok(())
    }

    pub(super) fn activate(&mut self) {
        if self.phase == SupervisorPhase::Adopting {
            self.phase = SupervisorPhase::Active;
            self.take_over();
        }
    }

    /// Makes the current process the one that accepts connections.
    ///
    /// It gets the sockets before the earlier ones close theirs, so that they also outlast a failure of this agent. It gets the numbers of
    /// their requests before it is activated, so that it exceeds no limit.
    fn take_over(&mut self) {
        let Some(current) = self.current.clone() else { return };
        let mut roles = self.listeners.update(self.routes.ports_with_scope(), !self.has_current_routes);
        roles.extend(self.listeners.roles());
        self.send_listeners(roles);
        for earlier in &self.earlier {
            if let Err(error) = self.hand_over(earlier, &current) {
                tracing::error!(pid = earlier.pid(), %error, "cannot hand over from an earlier ingress; it is killed");
                earlier.kill();
            }
        }
        self.send_to_all(&Body::Activate(wire::Activate {}));
    }

    fn hand_over(&self, earlier: &IngressHandle, current: &IngressHandle) -> io::Result<()> {
        let successor = self.listeners.address_of(ListenerRole::Predecessors).map(|address| address.to_string());
        let within_ms = u64::try_from(self.handover_time.as_millis()).unwrap_or(u64::MAX);
        let (from_earlier, to_current) = UnixStream::pair()?;
        let message = wire::HandOver { successor: successor.unwrap_or_default(), within_ms };
        earlier.send(Body::HandOver(message), &[from_earlier.as_fd()]);
        current.send(Body::Predecessor(wire::Predecessor {}), &[to_current.as_fd()]);
        tracing::info!(pid = earlier.pid(), "an earlier ingress finishes its connections");
        Ok(())
    }

    /// Drops the processes that have ended, and starts a new one if none accepts connections.
    fn replace_failed(&mut self) {
        if let Some(failed) = self.current.take_if(|current| current.has_ended() || current.is_stopping()) {
            if !failed.is_stopping() {
                tracing::error!(pid = failed.pid(), "the ingress has exited, which closed its open connections");
            }
            self.earlier.push(failed);
        }
        self.earlier.retain(|process| !process.has_ended());
        if self.current.is_some() || self.last_start.is_some_and(|start| start.elapsed() < MIN_LIFE) {
            return;
        }
        match self.start_process() {
            Ok(()) if self.phase == SupervisorPhase::Active => self.take_over(),
            Ok(()) => {}
            Err(error) => {
                tracing::error!(%error, "cannot start an ingress; new connections wait while the agent retries")
            }
        }
    }

    fn processes(&self) -> impl Iterator<Item = &IngressHandle> {
        self.current.iter().chain(&self.earlier)
    }

    fn send_to_all(&self, body: &Body) {
        self.processes().for_each(|process| process.send(body.clone(), &[]));
    }

    pub(super) fn ask(&self, question: &wire::Count) -> Vec<Option<PendingAnswer>> {
        self.processes().map(|process| process.ask(question)).collect()
    }

    /// Also retries the ports that another process has used.
    fn update_listeners(&mut self) {
        if self.phase == SupervisorPhase::Active {
            let changed = self.listeners.update(self.routes.ports_with_scope(), !self.has_current_routes);
            self.send_listeners(changed);
        }
    }

    fn send_listeners(&self, roles: BTreeSet<ListenerRole>) {
        let Some(current) = &self.current else { return };
        for role in roles {
            let sockets: Vec<_> = self.listeners.sockets(role).iter().map(AsFd::as_fd).collect();
            current.send(Body::Listener(listener_to_wire(role)), &sockets);
        }
    }

    pub(super) fn listen_failures(&self) -> Vec<AppStatistics> {
        let apps = self
            .listeners
            .failed_ports()
            .flat_map(|(port, cause)| self.routes.apps_on(port).map(move |app| (app, cause)));
        apps.map(|(app, cause)| AppStatistics {
            app: app.0,
            listen_failure: cause.to_owned(),
            ..AppStatistics::default()
        })
        .collect()
    }

    pub(super) fn ports(&self, metrics: Option<SocketAddr>) -> NodePorts {
        let wire::Settings { shared_ports, tls_ports, on_demand_tls_port, .. } = &self.spawner.settings;
        let reserved = [self.listeners.link_address(), self.listeners.address_of(ListenerRole::Health), metrics];
        NodePorts {
            http: shared_ports.clone(),
            tls: tls_ports.clone(),
            on_demand_tls: *on_demand_tls_port,
            reserved: reserved.into_iter().flatten().map(|address| address.port().into()).collect(),
        }
    }

    pub(super) fn set_link_address(&mut self, address: SocketAddr) -> io::Result<()> {
        self.listeners.set_link_address(address).map(|()| self.update_listeners())
    }

    fn set_certificates(&mut self, folder: Option<&CertificateFolder>) {
        let convert = |CertificatePem { name, chain, key, is_default }| wire::Certificate {
            name,
            chain,
            key,
            default: is_default,
        };
        let certificates = folder.into_iter().flat_map(CertificateFolder::certificates).map(convert).collect();
        self.certificates = wire::Certificates { certificates };
        self.first_certificate_to_end = folder.and_then(CertificateFolder::first_to_end);
        self.send_to_all(&Body::Certificates(self.certificates.clone()));
    }

    pub(super) fn set_node_certificate(&mut self, pem: String) {
        self.spawner.settings.identity.iter_mut().for_each(|identity| identity.certificate.clone_from(&pem));
        self.send_to_all(&Body::NodeCertificate(pem));
    }

    pub(super) fn set_resolver(&mut self, config: ResolverConfig) {
        let resolver = resolver_to_wire(config);
        self.send_to_all(&Body::Resolver(resolver.clone()));
        self.resolver = Some(resolver);
    }

    pub(super) fn set_route_certificates(&mut self, certificates: wire::RouteCertificates) {
        self.send_to_all(&Body::RouteCertificates(certificates.clone()));
        self.route_certificates = certificates;
    }

    pub(super) fn set_challenges(&mut self, challenges: wire::AcmeChallenges) {
        self.send_to_all(&Body::Challenges(challenges.clone()));
        self.challenges = challenges;
    }

    pub(super) fn update_routes(&mut self, push: EntrancePush) {
        let app = |entrance| wire::AppEntrance { entrance: Some(entrance), incarnation: push.fence.incarnation };
        let mut update = wire::RouteUpdate {
            whole: push.whole,
            apps: push.changed.into_iter().map(app).collect(),
            gone: push.gone.iter().map(|app| app.0).collect(),
            removed_nodes: push.removed,
            draining: None,
        };
        let mut has_other_ports = update.whole;
        match self.routes.update(&mut update) {
            Ok(affected) => {
                self.inbox.remove_apps(&affected.removed_apps);
                self.refusing.update(&*self.runtime, &update, &affected.removed_apps);
                let is_open = |port| !self.listeners.sockets(ListenerRole::Routes(port)).is_empty();
                has_other_ports |= affected.ports.iter().any(|port| self.routes.has_port(*port) != is_open(*port));
            }
            // A newer controller may send what this agent does not know. The earlier routes stay in use.
            Err(error) => tracing::error!(error = error_chain(&error), "an update of routes was ignored"),
        }
        self.has_current_routes |= update.whole;
        self.send_to_all(&Body::Routes(update));
        if has_other_ports {
            self.update_listeners();
        }
    }

    pub(super) fn set_draining(&mut self, is_draining: bool) {
        self.routes.set_draining(is_draining);
        self.send_to_all(&Body::Routes(wire::RouteUpdate { draining: Some(is_draining), ..Default::default() }));
    }

    pub(super) fn find_app(
        &self,
        host: &str,
        caller: CallerScope<'_>,
    ) -> Option<Arc<bellows_agent_core::traffic::RoutedApp>> {
        self.routes.find_app(host, caller)
    }

    pub(super) fn call(&self, call: wire::AgentCall, connection: &std::net::TcpStream) {
        if let Some(current) = &self.current {
            current.send(Body::Call(call), &[connection.as_fd()]);
        }
    }

    pub(super) fn update_backends(&mut self, routes: AppRoutes) {
        self.send_to_all(&Body::Backends(routes.clone()));
        self.routes.wire.update_backends(routes);
    }

    pub(super) fn forget_backends(&mut self, app: AppId) {
        self.routes.wire.forget_backends(app);
        self.send_to_all(&Body::ForgetBackends(app.0));
    }

    pub(super) fn add_container(&mut self, identity: CallerIdentity) {
        self.send_container(&identity, self.processes());
        self.containers.insert(identity.replica, identity);
    }

    fn send_container<'p>(&self, identity: &CallerIdentity, to: impl IntoIterator<Item = &'p IngressHandle>) {
        let CallerIdentity { replica, attempt, app, name, tenant, egress, project } = identity.clone();
        let access = match self.runtime.network_access(&container_id(replica, attempt)) {
            Ok(access) => access,
            Err(RuntimeError::HasEnded(_) | RuntimeError::NoSuchContainer(_)) => return,
            Err(error) => {
                return tracing::error!(%replica, error = error_chain(&error), "the ingress cannot reach a replica");
            }
        };
        let call_range = access.calls.as_ref().map(|calls| calls.range.to_string()).unwrap_or_default();
        let message = wire::Container {
            replica: Some(replica.into()),
            attempt,
            app: app.0,
            name,
            tenant,
            egress,
            project: project.unwrap_or_default(),
            call_range,
        };
        let mut descriptors = vec![access.namespace.as_fd(), access.init.as_fd()];
        descriptors.extend(access.calls.iter().flat_map(|calls| [calls.connections.as_fd(), calls.dns.as_fd()]));
        to.into_iter().for_each(|process| process.send(Body::Container(message.clone()), &descriptors));
    }

    pub(super) fn remove_container(&mut self, replica: ReplicaId) {
        self.containers.remove(&replica);
        self.send_to_all(&Body::ContainerEnded(replica.into()));
    }

    pub(super) fn update_endpoint(&mut self, app: AppId, replica: LocalReplica) {
        let id = replica.replica;
        let endpoint = endpoint_to_wire(app, replica);
        self.send_to_all(&Body::Endpoint(endpoint.clone()));
        let is_parked = endpoint.parked;
        let was_parked = self.endpoints.insert(id, endpoint).is_some_and(|before| before.parked);
        self.is_unconfirmed |= is_parked && !was_parked;
    }

    pub(super) fn remove_endpoint(&mut self, replica: ReplicaId) {
        self.endpoints.remove(&replica);
        self.send_to_all(&Body::EndpointEnded(replica.into()));
    }

    pub(super) fn take_unconfirmed(&mut self) -> bool {
        std::mem::take(&mut self.is_unconfirmed)
    }

    pub(super) fn has_nothing_to_serve(&self) -> bool {
        self.phase == SupervisorPhase::Active && self.containers.is_empty() && !self.routes.wire.has_apps_with_ports()
    }

    /// Ends the supervision, and returns the processes.
    pub(super) fn close(&mut self) -> Vec<IngressHandle> {
        self.phase = SupervisorPhase::Closed;
        self.inbox.wake_supervisor();
        self.listeners.release();
        let path = self.routes_file.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(Err(error)) = self.routes.take_unstored().map(|bytes| maintenance::store(&path, &bytes)) {
            tracing::warn!(error = error_chain(&error), "cannot store the routes");
        }
        self.current.take().into_iter().chain(self.earlier.drain(..)).collect()
    }
}

/// Fails at the start if a port is in use, instead of when the first app needs it.
fn check_ports(config: &NodeIngress, listeners: &ListeningSockets) -> Result<(), DataPlaneError> {
    let ports = config.settings.all_shared_ports().into_iter().filter(|_| config.require_shared_ports);
    let shared =
        ports.map(|port| (SocketAddr::new(config.address, port), "--ingress-port, --ingress-tls-port, --ingress"));
    let health = config.health.filter(|health| health.required).map(|health| (health.address, "--health"));
    shared.chain(health).try_for_each(|(address, flags)| {
        listeners.check(address).map_err(|source| DataPlaneError::AddressInUse { address, flags, source })
    })
}
