//! The replicas of this node as callers of other apps. The socket on which a call arrives identifies its caller.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bellows_agent_core::names::CallerScope;
use bellows_agent_core::{AppId, ReplicaId};
use bellows_runtime::CallSockets;
use bellows_runtime::handle::Ipv4Subnet;
use tokio::sync::Notify;

use crate::resolver::LookupLimits;

/// Limits the descriptors of the ingress that one replica can occupy.
const MAX_CONNECTIONS: u32 = 8_192;
/// Two sockets and two pipes.
const DESCRIPTORS_PER_CALL: u64 = 6;

/// A replica as the caller of other apps.
#[derive(Debug, Clone)]
pub struct CallerIdentity {
    pub replica: ReplicaId,
    pub attempt: u32,
    pub app: AppId,
    pub name: String,
    pub tenant: String,
    /// It may look up names outside the cluster.
    pub egress: bool,
    pub project: Option<String>,
}

impl CallerIdentity {
    pub(crate) fn scope(&self) -> CallerScope<'_> {
        CallerScope { tenant: &self.tenant, project: self.project.as_deref() }
    }
}

#[derive(Debug)]
pub(crate) struct CallingReplica {
    pub(crate) identity: CallerIdentity,
    /// Absent if the replica cannot call other apps.
    range: Option<Ipv4Subnet>,
    connections: AtomicU32,
    pub(crate) ended: Notify,
    pub(crate) lookups: LookupLimits,
}

impl CallingReplica {
    fn new(identity: CallerIdentity, range: Option<Ipv4Subnet>) -> Arc<Self> {
        Arc::new(Self {
            identity,
            range,
            connections: AtomicU32::new(0),
            ended: Notify::new(),
            lookups: LookupLimits::default(),
        })
    }

    /// Returns the virtual address with this number.
    pub(crate) fn address(&self, number: u32) -> Option<Ipv4Addr> {
        self.range?.address(number)
    }
}

/// A connection from a replica to a virtual address.
#[derive(Debug)]
pub(crate) struct AppCall {
    pub(crate) caller: Arc<CallingReplica>,
    /// Number of the address. Zero is the name server.
    pub(crate) address: u32,
    pub(crate) port: u16,
}

impl AppCall {
    /// For a call that the agent makes for an app.
    pub(crate) fn without_replica(identity: CallerIdentity, address: u32, port: u16) -> Self {
        let caller = CallingReplica::new(identity, None);
        caller.connections.fetch_add(1, Ordering::Relaxed);
        Self { caller, address, port }
    }

    /// Returns `None` if the replica has too many connections. It may occupy half of the process's descriptors.
    pub(crate) fn open(
        caller: Arc<CallingReplica>,
        address: Ipv4Addr,
        port: u16,
        descriptor_limit: u64,
    ) -> Option<Self> {
        let address = u32::from(address).checked_sub(caller.address(0)?.into())?;
        let open = caller.connections.fetch_add(1, Ordering::Relaxed);
        // Dropping it lowers the count again, also after a refusal.
        let call = Self { caller, address, port };
        (open < MAX_CONNECTIONS && u64::from(open) * DESCRIPTORS_PER_CALL < descriptor_limit / 2).then_some(call)
    }
}

impl Drop for AppCall {
    fn drop(&mut self) {
        self.caller.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Where a connection has entered the ingress.
#[derive(Debug, Clone)]
pub(crate) enum EntryPoint {
    Port(u16),
    /// A port after a TLS handshake in which the client has named a host.
    Https {
        port: u16,
        server_name: Arc<str>,
    },
    Call(Arc<AppCall>),
}

impl EntryPoint {
    pub(crate) fn caller(&self) -> Option<&CallerIdentity> {
        match self {
            Self::Port(_) | Self::Https { .. } => None,
            Self::Call(call) => Some(&call.caller.identity),
        }
    }
}

/// A connection that one thread accepted and another one serves.
#[derive(Debug)]
pub(crate) struct AcceptedConnection {
    pub(crate) stream: TcpStream,
    pub(crate) client: IpAddr,
    pub(crate) entry: EntryPoint,
}

#[derive(Default)]
pub(crate) struct Callers {
    state: Mutex<CallerTable>,
    added: Notify,
    connected: Notify,
}

#[derive(Default)]
struct CallerTable {
    all: BTreeMap<ReplicaId, Arc<CallingReplica>>,
    /// No thread serves these yet.
    new: Vec<(Arc<CallingReplica>, CallSockets)>,
    /// Calls of the agent that no thread serves yet. It has at most one open for each metric.
    connections: Vec<AcceptedConnection>,
}

impl Callers {
    pub(crate) fn add(&self, identity: CallerIdentity, sockets: Option<CallSockets>) {
        self.remove(identity.replica);
        let range = sockets.as_ref().map(|sockets| sockets.range);
        let (caller, mut table) = (CallingReplica::new(identity, range), self.lock());
        table.all.insert(caller.identity.replica, caller.clone());
        table.new.extend(sockets.map(|sockets| (caller, sockets)));
        self.added.notify_one();
    }

    pub(crate) fn remove(&self, replica: ReplicaId) {
        self.lock().all.remove(&replica).inspect(|caller| caller.ended.notify_one());
    }

    /// Waits for new callers. The threads get them in turn.
    pub(crate) async fn take_new(&self) -> Vec<(Arc<CallingReplica>, CallSockets)> {
        self.added.notified().await;
        std::mem::take(&mut self.lock().new)
    }

    pub(crate) fn add_connection(&self, connection: AcceptedConnection) {
        self.lock().connections.push(connection);
        self.connected.notify_one();
    }

    pub(crate) async fn take_connections(&self) -> Vec<AcceptedConnection> {
        self.connected.notified().await;
        std::mem::take(&mut self.lock().connections)
    }

    pub(crate) fn connections(&self, replica: ReplicaId) -> u32 {
        self.lock().all.get(&replica).map_or(0, |caller| caller.connections.load(Ordering::Relaxed))
    }

    /// Returns the app of each replica that cannot call other apps.
    pub(crate) fn without_names(&self) -> Vec<AppId> {
        self.lock().all.values().filter(|caller| caller.range.is_none()).map(|caller| caller.identity.app).collect()
    }

    fn lock(&self) -> MutexGuard<'_, CallerTable> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
