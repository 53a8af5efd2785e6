//! Applies the messages of the agent, and returns to a new agent what the previous one has given.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::{AppId, ReplicaId};
use bellows_proto::ingress::from_ingress::Body as Answer;
use bellows_proto::ingress::{self as wire, to_ingress::Body};
use bellows_runtime::CallSockets;
use bellows_types::wire::{InvalidField, convert_each, convert_required, port_number};

use super::agent_link::AgentLink;
use super::networks::{AttemptNetwork, ContainerNetworks};
use super::succession::{Predecessors, report_to_successor};
use crate::calls::callers::CallerIdentity;
use crate::connections::ports::ListenerRole;
use crate::protocol::{
    WireRoutes, backend_update, call_sockets, endpoint_from_wire, listener_from_wire, listener_to_wire,
    resolver_from_wire, routed_app,
};
use crate::{CertificatePem, Ingress, IngressConfig};

#[derive(Debug, thiserror::Error)]
pub(super) enum ControlError {
    #[error("the message is invalid")]
    Invalid(#[from] InvalidField),
    #[error("a descriptor is missing")]
    NoDescriptor,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What stays the same for the life of the process.
pub(super) struct IngressFacts {
    pub(super) fingerprint: String,
    pub(super) network: String,
    pub(super) node: u32,
    pub(super) config: IngressConfig,
    /// The reading end of this process's standard error.
    pub(super) log: OwnedFd,
}

pub(super) struct Control {
    facts: IngressFacts,
    ingress: Arc<Ingress>,
    networks: Arc<ContainerNetworks>,
    agent: Arc<AgentLink>,
    predecessors: Arc<Predecessors>,
    routes: WireRoutes,
    route_certificates: Option<wire::RouteCertificates>,
    listeners: BTreeMap<ListenerRole, Vec<TcpListener>>,
    containers: BTreeMap<ReplicaId, KnownContainer>,
    /// Replicas that the current agent has named. Absent once it has named all.
    named: Option<NamedReplicas>,
    /// An agent has sent its whole state, so connections are accepted.
    is_active: bool,
}

struct KnownContainer {
    identity: CallerIdentity,
    /// Inode of its network namespace.
    namespace: u64,
    /// The event loops get duplicates.
    calls: Option<CallSockets>,
}

#[derive(Default)]
struct NamedReplicas {
    containers: BTreeSet<ReplicaId>,
    endpoints: BTreeSet<ReplicaId>,
}

impl Control {
    pub(super) fn new(
        facts: IngressFacts,
        ingress: Arc<Ingress>,
        networks: Arc<ContainerNetworks>,
        agent: Arc<AgentLink>,
    ) -> Self {
        Self {
            facts,
            predecessors: Predecessors::new(ingress.clone()),
            ingress,
            networks,
            agent,
            routes: WireRoutes::default(),
            route_certificates: None,
            listeners: BTreeMap::new(),
            containers: BTreeMap::new(),
            named: None,
            is_active: false,
        }
    }

    /// Ends the connection with an agent. One that has failed during its start does not count as having been there.
    pub(super) fn agent_left(&mut self) {
        self.agent.disconnect();
        if !self.is_active {
            self.ingress.finish_requests(Duration::ZERO);
        } else if self.named.is_none() {
            self.ingress.set_has_agent(false);
        }
    }

    /// Begins the connection with an agent.
    pub(super) fn greet(&mut self, socket: &Arc<crate::protocol::MessageSocket>) -> io::Result<()> {
        self.named = Some(NamedReplicas::default());
        let send = |body, descriptors: &[_]| socket.send(&wire::FromIngress { body: Some(body) }, descriptors);
        let attempt = |(replica, attempt): (ReplicaId, u32)| wire::Attempt { replica: Some(replica.into()), attempt };
        let hello = wire::Hello {
            unready: self.ingress.state.local_replicas.unready_attempts().into_iter().map(attempt).collect(),
            fingerprint: self.facts.fingerprint.clone(),
            network: self.facts.network.clone(),
            active: self.is_active && !self.ingress.is_stopping(),
        };
        send(Answer::Hello(hello), &[self.facts.log.as_fd()])?;
        let routes = self.routes.whole().map(Answer::Routes);
        routes.into_iter().chain(self.routes.backends().map(Answer::Backends)).try_for_each(|body| send(body, &[]))?;
        self.route_certificates.iter().try_for_each(|all| send(Answer::RouteCertificates(all.clone()), &[]))?;
        for (role, sockets) in &self.listeners {
            send(Answer::Listener(listener_to_wire(*role)), &sockets.iter().map(AsFd::as_fd).collect::<Vec<_>>())?;
        }
        for container in self.containers.values() {
            let Some(calls) = &container.calls else { continue };
            let message = wire::CallSockets { namespace: container.namespace, call_range: calls.range.to_string() };
            send(Answer::CallSockets(message), &[calls.connections.as_fd(), calls.dns.as_fd()])?;
        }
        self.agent.connect(socket.clone(), &self.ingress)
    }

    pub(super) fn apply(&mut self, body: Body, descriptors: Vec<OwnedFd>) -> Result<(), ControlError> {
        match body {
            Body::Settings(_) => return Err(InvalidField::new("settings", "cannot be changed").into()),
            Body::Routes(update) => self.update_routes(update)?,
            Body::Backends(routes) => {
                self.routes.update_backends(routes.clone());
                self.ingress.update_backends(AppId(routes.app), backend_update(routes, self.facts.node)?)
            }
            Body::ForgetBackends(app) => {
                self.routes.forget_backends(AppId(app));
                self.ingress.forget_remote_replicas(AppId(app));
            }
            Body::Container(container) => self.add_container(container, descriptors)?,
            Body::ContainerEnded(replica) => self.remove_container(replica.try_into()?),
            Body::Endpoint(endpoint) => {
                let (app, replica) = endpoint_from_wire(endpoint)?;
                self.named.iter_mut().for_each(|named| named.endpoints.extend([replica.replica]));
                self.ingress.update_local_replica(app, replica);
            }
            Body::EndpointEnded(replica) => self.ingress.remove_local_replica(replica.try_into()?),
            Body::Listener(listener) => self.set_listener(listener_from_wire(listener)?, descriptors)?,
            Body::Certificates(all) => self.set_certificates(all),
            Body::NodeCertificate(pem) => self.ingress.set_node_certificate(&pem).map_err(io::Error::other)?,
            Body::Resolver(resolver) => self.ingress.set_resolver(resolver_from_wire(resolver)?),
            Body::RouteCertificates(all) => {
                self.ingress.set_route_certificates(&all.certificates);
                self.route_certificates = Some(all);
            }
            Body::Challenges(all) => self.ingress.set_challenges(all.challenges),
            Body::Call(wire::AgentCall { app, name, tenant, project, address, port }) => {
                let identity = CallerIdentity {
                    replica: ReplicaId::default(),
                    attempt: 0,
                    app: AppId(app),
                    name,
                    tenant,
                    egress: false,
                    project: Some(project).filter(|name| !name.is_empty()),
                };
                self.ingress.serve_call(identity, (address, port_number("port", port)?), first(descriptors)?.into())?;
            }
            Body::Count(count) => self.count(count),
            Body::Activate(wire::Activate {}) => self.activate()?,
            Body::HandOver(hand_over) => self.hand_over(&hand_over, descriptors)?,
            Body::Predecessor(wire::Predecessor {}) => self.predecessors.follow(first(descriptors)?)?,
            Body::StopWithinMs(within) => {
                self.ingress.finish_requests(Duration::from_millis(within));
                self.close_listeners();
            }
        }
        Ok(())
    }

    /// Asks for a successor if this process now lacks a replica or a port. The successor gets the whole state, and has descriptors for it.
    pub(super) fn recover_from(&self, error: &ControlError) {
        let lacks_descriptors = match error {
            ControlError::NoDescriptor => true,
            ControlError::Io(error) => error.raw_os_error() == Some(libc::EMFILE),
            ControlError::Invalid(_) => false,
        };
        if lacks_descriptors && self.is_active && !self.ingress.is_stopping() {
            self.agent.send(Answer::Stopping("it has too many open files: raise the agent's limit".to_owned()));
        }
    }

    fn update_routes(&mut self, update: wire::RouteUpdate) -> Result<(), InvalidField> {
        self.routes.update(&update);
        self.ingress.revoke_nodes(&update.removed_nodes);
        update.draining.into_iter().for_each(|is_draining| self.ingress.set_draining(is_draining));
        if !update.whole && update.apps.is_empty() && update.gone.is_empty() {
            return Ok(()); // it must not count as a list of apps
        }
        let changed = convert_each("apps", update.apps, |app| routed_app(app, &self.facts.config))?;
        let gone: Vec<_> = update.gone.into_iter().map(AppId).collect();
        self.ingress.update_routes(update.whole, changed, &gone);
        Ok(())
    }

    fn add_container(&mut self, container: wire::Container, descriptors: Vec<OwnedFd>) -> Result<(), ControlError> {
        let wire::Container { replica, attempt, app, name, tenant, egress, project, call_range } = container;
        let replica = convert_required("replica", replica)?;
        self.named.iter_mut().for_each(|named| named.containers.extend([replica]));
        let mut descriptors = descriptors.into_iter();
        let (namespace, init) = (first(&mut descriptors)?, first(&mut descriptors)?);
        let calls = (!call_range.is_empty()).then(|| call_sockets(&call_range, descriptors)).transpose()?;
        if self.containers.get(&replica).is_some_and(|known| known.is_same(attempt, calls.as_ref())) {
            return Ok(()); // a restarted agent names it again
        }
        let inode = rustix::fs::fstat(&namespace).map_err(io::Error::from)?.st_ino;
        let name_server = calls.as_ref().and_then(|calls| calls.range.address(0));
        self.networks.add(replica, AttemptNetwork::new(attempt, namespace, init, name_server));
        if self.ingress.is_stopping() {
            return Ok(()); // the successor serves its calls
        }
        let project = Some(project).filter(|name| !name.is_empty());
        let identity = CallerIdentity { replica, attempt, app: AppId(app), name, tenant, egress, project };
        let container = KnownContainer { identity, namespace: inode, calls };
        let served = if self.is_active { container.serve_calls(&self.ingress) } else { Ok(()) };
        self.containers.insert(replica, container);
        Ok(served?)
    }

    fn remove_container(&mut self, replica: ReplicaId) {
        self.containers.remove(&replica);
        self.networks.remove(replica);
        self.ingress.remove_caller(replica);
    }

    /// Releases the networks of containers that have ended while no agent reports it.
    pub(super) fn remove_ended_containers(&mut self) {
        for replica in self.networks.ended() {
            self.remove_container(replica);
            self.ingress.remove_local_replica(replica);
        }
    }

    fn set_listener(&mut self, role: ListenerRole, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        let sockets: Vec<TcpListener> = descriptors.into_iter().map(Into::into).collect();
        if self.is_active {
            self.ingress.listen(role, duplicate(&sockets)?);
        }
        match sockets.is_empty() || self.ingress.is_stopping() {
            true => self.listeners.remove(&role),
            false => self.listeners.insert(role, sockets),
        };
        Ok(())
    }

    fn set_certificates(&self, all: wire::Certificates) {
        let convert =
            |wire::Certificate { name, chain, key, default }| CertificatePem { name, chain, key, is_default: default };
        self.ingress.set_certificates(&all.certificates.into_iter().map(convert).collect::<Vec<_>>());
    }

    /// Always answers, because answers are matched by their order.
    fn count(&self, count: wire::Count) {
        if count.statistics {
            self.agent.send_statistics(&self.ingress);
        }
        let counts = |attempt: wire::Attempt| match convert_required("replica", attempt.replica) {
            Ok(replica) => wire::AttemptCounts {
                in_flight: self.ingress.in_flight(replica),
                connections: self.ingress.connections(replica),
                has_answered: self.ingress.has_answered(replica, attempt.attempt),
            },
            Err(_) => wire::AttemptCounts::default(),
        };
        self.agent.send(Answer::Counts(wire::Counts { attempts: count.attempts.into_iter().map(counts).collect() }));
    }

    fn activate(&mut self) -> io::Result<()> {
        self.ingress.set_has_agent(true);
        if let Some(named) = self.named.take() {
            let unknown: Vec<_> = self.containers.keys().filter(|id| !named.containers.contains(id)).copied().collect();
            unknown.into_iter().for_each(|replica| self.remove_container(replica));
            let unknown =
                self.ingress.state.local_replicas.ids().into_iter().filter(|id| !named.endpoints.contains(id));
            unknown.for_each(|replica| self.ingress.remove_local_replica(replica));
        }
        if std::mem::replace(&mut self.is_active, true) {
            return Ok(());
        }
        for (role, sockets) in &self.listeners {
            self.ingress.listen(*role, duplicate(sockets)?);
        }
        self.containers.values().try_for_each(|container| container.serve_calls(&self.ingress))
    }

    fn hand_over(&mut self, message: &wire::HandOver, descriptors: Vec<OwnedFd>) -> Result<(), ControlError> {
        self.ingress.finish_connections(Duration::from_millis(message.within_ms));
        self.close_listeners();
        if message.successor.is_empty() {
            return Ok(());
        }
        let socket = first(descriptors)?;
        Ok(report_to_successor(self.ingress.hand_over(&message.successor), socket)?)
    }

    /// Without this, connections would wait for an ingress that accepts none, also when the agent has ended.
    pub(super) fn close_listeners(&mut self) {
        self.listeners.clear();
        self.containers.values_mut().for_each(|container| container.calls = None);
    }
}

impl KnownContainer {
    fn is_same(&self, attempt: u32, calls: Option<&CallSockets>) -> bool {
        let inode = |calls: &CallSockets| rustix::fs::fstat(&calls.connections).map(|file| file.st_ino);
        self.identity.attempt == attempt && self.calls.as_ref().map(inode) == calls.map(inode)
    }

    fn serve_calls(&self, ingress: &Ingress) -> io::Result<()> {
        ingress.add_caller(self.identity.clone(), self.calls.as_ref().map(CallSockets::try_clone).transpose()?);
        Ok(())
    }
}

fn first(descriptors: impl IntoIterator<Item = OwnedFd>) -> Result<OwnedFd, ControlError> {
    descriptors.into_iter().next().ok_or(ControlError::NoDescriptor)
}

fn duplicate(sockets: &[TcpListener]) -> io::Result<Vec<TcpListener>> {
    sockets.iter().map(TcpListener::try_clone).collect()
}
