//! Settings of an agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bellows_ingress::{IngressConfig, TlsConfig};
use bellows_runtime::handle::{Capacity, Ipv4Subnet, LauncherCommand};

/// Default of `join_timeout`. A cluster that starts together with this agent is ready within seconds.
pub const DEFAULT_JOIN_TIMEOUT: Duration = Duration::from_secs(60);

pub const DEFAULT_IMAGE_MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Default of `handover_time`. Most pools of database connections renew each connection within this time.
pub const DEFAULT_HANDOVER_TIME: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// Name of this node, unique in the cluster.
    pub name: String,
    /// State directory: identity, journal, logs. Used by one agent at a time.
    pub state: PathBuf,
    /// Directory of the image store. Agents of one machine may share it.
    pub store: PathBuf,
    /// Images that have been unused for this long are removed.
    pub image_max_age: Duration,
    /// Addresses of any controllers, as `https://HOST:PORT`. They name the leader.
    pub controllers: Vec<String>,
    /// Needed until this node has joined the cluster.
    pub token: Option<String>,
    /// How long to try to join before giving up with an error.
    pub join_timeout: Duration,
    /// Used by placement constraints and by spreading.
    pub labels: BTreeMap<String, String>,
    /// Resources that all replicas may use together. `None`: the whole machine.
    pub capacity: Option<Capacity>,
    /// With a capacity: does not report how busy the rest of the machine is.
    pub ignore_machine_load: bool,
    /// Name of the cgroup that is created in each hierarchy, such as `bellows/node-1`.
    pub cgroup_parent: String,
    /// Addresses of replicas. They are local to the node. `None`: those of the last start, at first the cluster's.
    pub subnet: Option<Ipv4Subnet>,
    /// First host user id of the replicas' ranges. Each has 65,536 ids, with one unused between them.
    pub uid_base: u32,
    /// `None`: this node accepts no requests for apps.
    pub ingress: Option<NodeIngress>,
    /// Address at which the ingresses of other nodes reach this one.
    pub links: Links,
    /// Where `/metrics` is served.
    pub metrics: Option<SocketAddr>,
    /// Name servers for replicas with egress. `None`: those of the node.
    pub name_servers: Option<Vec<IpAddr>>,
    /// Starts a launcher: a program and arguments that call `bellows_runtime::launch::launcher_main`.
    pub launcher: LauncherCommand,
}

/// The ingress of a node, as its agent starts it.
#[derive(Debug, Clone)]
pub struct NodeIngress {
    /// Address that the ports of routes are opened on.
    pub address: IpAddr,
    /// Refuses to start when another process uses a shared port. Otherwise this is only logged, once a route needs the port.
    pub require_shared_ports: bool,
    pub certificates: Option<TlsConfig>,
    pub health: Option<HealthAddress>,
    /// How long a replaced ingress serves its open connections.
    pub handover_time: Duration,
    pub command: IngressCommand,
    /// The agent adds the node's identity.
    pub settings: IngressConfig,
}

/// Where load balancers check the node.
#[derive(Debug, Clone, Copy)]
pub struct HealthAddress {
    pub address: SocketAddr,
    /// Refuses to start when another process uses it. Otherwise this is only logged.
    pub required: bool,
}

#[derive(Debug, Clone)]
pub struct IngressCommand {
    /// Has the hidden commands of [`bellows_ingress::process`].
    pub program: PathBuf,
    /// In the syntax of `$BELLOWS_LOG`.
    pub log_filter: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// Other nodes cannot reach this node's replicas.
    Off,
    Fixed(SocketAddr),
    /// Port 7443 of the address towards the controllers. If it is not `required`, the agent also starts when another process uses it.
    Auto {
        required: bool,
    },
}

/// What happens to the replicas when the agent shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaShutdown {
    /// End them and the ingress, and remove everything they used.
    End,
    /// Let them and the ingress run. The next agent with this state directory adopts them.
    Leave,
}
