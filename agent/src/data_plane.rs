//! Connects the ingress to the agent's driver and to the container runtime.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::traffic::{BackendUpdate, LocalReplica, RoutedApp};
use bellows_agent_core::{AppId, ReplicaId};
use bellows_ingress::{CallerIdentity, Dialer, Ingress};
use bellows_proto::node::{AppStatistics, IngressCertificate};
use bellows_runtime::CallSockets;

use crate::containers::{ContainerRuntime, container_id};
use crate::traffic::{DataPlane, DemandChanges};

pub(crate) struct ContainerDialer(pub(crate) Arc<dyn ContainerRuntime>);

impl Dialer for ContainerDialer {
    fn send_dns_reply(
        &self,
        replica: ReplicaId,
        attempt: u32,
        to: std::net::SocketAddrV4,
        message: &[u8],
    ) -> io::Result<()> {
        self.0.send_dns_reply(&container_id(replica, attempt), to, message).map_err(io::Error::other)
    }

    fn socket(&self, replica: ReplicaId, attempt: u32) -> io::Result<OwnedFd> {
        self.0.socket(&container_id(replica, attempt)).map_err(io::Error::other)
    }
}

impl DataPlane for Ingress {
    fn add_caller(&self, identity: CallerIdentity, sockets: Option<CallSockets>) {
        self.add_caller(identity, sockets);
    }
    fn remove_caller(&self, replica: ReplicaId) {
        self.remove_caller(replica);
    }
    fn first_certificate_to_end(&self) -> Option<IngressCertificate> {
        self.first_certificate_to_end()
    }
    fn take_statistics(&self) -> Vec<AppStatistics> {
        self.take_statistics()
    }
    fn update_routes(&self, full: bool, changed: Vec<RoutedApp>, removed: &[AppId]) {
        self.update_routes(full, changed, removed);
    }
    fn revoke_nodes(&self, nodes: &[u32]) {
        self.revoke_nodes(nodes);
    }
    fn update_backends(&self, app: AppId, update: BackendUpdate) {
        self.update_backends(app, update);
    }
    fn forget_remote_replicas(&self, app: AppId) {
        self.forget_remote_replicas(app);
    }
    fn update_local_replica(&self, app: AppId, replica: LocalReplica) {
        self.update_local_replica(app, replica);
    }
    fn remove_local_replica(&self, replica: ReplicaId) {
        self.remove_local_replica(replica);
    }
    fn in_flight(&self, replica: ReplicaId) -> u32 {
        self.in_flight(replica)
    }
    fn has_answered(&self, replica: ReplicaId, attempt: u32) -> bool {
        self.has_answered(replica, attempt)
    }
    fn connections(&self, replica: ReplicaId) -> u32 {
        self.connections(replica)
    }
    fn drain(&self, within: Duration) {
        self.drain(within);
    }
    fn shut_down(&self, within: Duration) {
        self.shut_down(within);
    }
    fn demand_changes(&self) -> DemandChanges<'_> {
        Box::pin(self.demand_changes())
    }
}
