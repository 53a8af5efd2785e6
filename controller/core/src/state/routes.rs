//! What ingresses know of apps and replicas, as this leader told them. `routing` keeps it up to date.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::app::AppStatus;
use crate::ids::{AppId, NodeId, ReplicaId, VolumeGeneration};
use bellows_types::app::{AppNames, FallbackReplica, HoldLimits, Port, Route, Traffic};
use bellows_types::time::Timestamp;
use bellows_types::units::{Millis, Permille};

/// Changes to the apps and nodes that an ingress knows.
#[derive(Debug, PartialEq, Eq)]
pub struct PublishedChanges {
    /// Apps that are not named are gone.
    pub whole: bool,
    /// New and changed ones.
    pub apps: Vec<PublishedApp>,
    pub gone: Vec<AppId>,
    /// Removed nodes, whose certificates must be rejected. Empty when there are no new ones.
    pub removed: Vec<NodeId>,
}

/// A service as every ingress knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedApp {
    pub app: AppId,
    pub name: String,
    pub tenant: String,
    pub routes: Vec<Route>,
    pub ports: Vec<Port>,
    /// Requests may start replicas.
    pub elastic: bool,
    /// A route has `no_wake`, and no replica is wanted.
    #[serde(default)]
    pub asleep: bool,
    /// How long open requests may continue when the agent of an ingress stops.
    pub drain_deadline: Millis,
    /// Number of its virtual address.
    pub address: u32,
    /// Apps of other tenants that may call it.
    pub allow: Vec<String>,
    #[serde(default)]
    pub logs: bellows_types::app::LogOptions,
    #[serde(default)]
    pub names: AppNames,
    #[serde(default)]
    pub sticky: Option<bellows_types::app::Sticky>,
    /// A ready replica need not listen on the declared ports.
    #[serde(default)]
    pub is_like_docker: bool,
    /// See `plan::docker::refused_ports`.
    #[serde(default)]
    pub refused_ports: Vec<u16>,
    /// The newest generation of each of its volumes, by name. Replicas with an older one get no requests.
    pub volume_generations: BTreeMap<String, VolumeGeneration>,
    /// The node with these generations.
    pub volume_node: Option<NodeId>,
    /// A node that has not reported since a restore may have newer generations.
    pub volumes_unconfirmed: bool,
    /// `None` while a new leader does not know all replicas yet. Ingresses then keep what they have.
    #[serde(default)]
    pub fallback: Option<PublishedFallback>,
}

/// What an ingress uses for an app until it gets a [`RouteUpdate`]. Without a leader it gets none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedFallback {
    pub replicas: Vec<FallbackReplica>,
    /// Maximum of concurrent requests in one replica.
    pub limit: Option<u32>,
    pub hold: HoldLimits,
}

/// A change of one app's replicas, sent to the ingresses that subscribed to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteUpdate {
    pub app: AppId,
    /// Rises with every change, also under later leaders.
    pub version: u64,
    /// Replicas that are not named are gone.
    pub whole: bool,
    /// The limit and the hold limits.
    pub terms: Traffic,
    /// See `AppSpec::requests_per_replica`.
    pub target: Option<u32>,
    /// New and changed replicas.
    pub replicas: Vec<RouteReplica>,
    pub gone: Vec<ReplicaId>,
    /// The app was removed.
    pub removed: bool,
    /// Why no replica is ready; shown to clients whose requests wait.
    pub waiting: String,
    /// Replicas that are starting while requests are held.
    #[serde(default)]
    pub starting: u32,
    /// Share of the requests for the replicas with `is_canary`. Absent: they get requests like all others.
    #[serde(default)]
    pub canary_share: Option<Permille>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteReplica {
    pub id: ReplicaId,
    pub node: NodeId,
    /// Address of the ingress on the replica's node.
    pub owner: String,
    pub ready: bool,
    /// Gets no new requests.
    pub parked: bool,
    /// Gets fewer requests, so that it becomes idle and can be stopped.
    pub surplus: bool,
    /// A request that no other replica accepts wakes it. It is `parked` too.
    #[serde(default)]
    pub standby: bool,
    /// It runs a revision that is still being tested.
    #[serde(default)]
    pub is_canary: bool,
    /// Reachable on its own node only.
    pub address: String,
}

/// The part of a replica's state that ingresses need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RouteStatus {
    pub ready: bool,
    pub parked: bool,
    pub surplus: bool,
    pub standby: bool,
    pub is_canary: bool,
}

impl RouteStatus {
    /// Returns whether a request can go to it, at once or after a wake.
    pub fn takes_requests(self) -> bool {
        self.ready && (!self.parked || self.standby)
    }
}

/// Replicas of one app as its subscribers know them.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RouteTable {
    /// Replicas whose node has got another address since the last update.
    pub moved: BTreeSet<ReplicaId>,
    /// Version of the last update.
    pub version: u64,
    pub subscribers: BTreeSet<NodeId>,
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub replicas: BTreeMap<ReplicaId, RouteStatus>,
    pub terms: Traffic,
    /// See `AppSpec::requests_per_replica`.
    pub target: Option<u32>,
    pub waiting: String,
    pub starting: u32,
    pub canary_share: Option<Permille>,
}

/// The drain state and the link peers that the leader sends to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct NodeNotice {
    pub draining: bool,
    /// It checks that it reaches these.
    pub peers: Vec<LinkPeer>,
    /// Present while its server shuts down.
    pub shutdown: Option<bellows_types::report::ShutdownProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct LinkPeer {
    pub node: NodeId,
    /// Of its ingress.
    pub address: String,
}

/// Changes that are sent at the end of the step.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RouteChanges {
    pub replicas: BTreeSet<(AppId, ReplicaId)>,
    /// Apps whose routes, terms or waiting reason may have changed.
    pub apps: BTreeSet<AppId>,
    /// Apps that have routes.
    pub published: BTreeSet<AppId>,
    /// See `App::publishes_earlier_routes`. A change of any app may take or free one of their routes.
    pub with_earlier_routes: BTreeSet<AppId>,
    /// Apps whose fallback replicas may have to change. They wait for `fallbacks_due`.
    pub fallbacks: BTreeSet<AppId>,
    pub fallbacks_due: Timestamp,
    /// Number of updates so far, over all apps: a table that is dropped and made again continues above its old version.
    updates: u32,
    /// The last removed node that all ingresses know of.
    pub last_removed: Option<NodeId>,
    /// All nodes were accounted for, and subscribers know that their replicas are all there are.
    pub complete: bool,
    /// The state, liveness or session of a node has changed since notices were sent.
    pub nodes_changed: bool,
    /// Those nodes.
    pub changed_nodes: BTreeSet<NodeId>,
    /// The addresses of the nodes that others check their links to.
    pub link_ring: BTreeMap<NodeId, String>,
    /// Nodes whose peers may differ from those in their last notice.
    pub outdated_peers: BTreeSet<NodeId>,
    /// All published apps, for new sessions. `None` after a change.
    #[serde(skip)]
    pub all_apps: Option<std::sync::Arc<PublishedChanges>>,
}

/// The ports that the agents' flags set.
#[derive(Clone, Debug, Default, Serialize)]
pub struct KnownPorts {
    /// The different settings of the nodes. One that no node has any more is dropped with the next notices.
    pub settings: BTreeSet<crate::input::NodePorts>,
    /// The reported ports of a node may differ from the stored ones.
    pub may_be_unrecorded: bool,
    pub record_due: Timestamp,
}

impl RouteChanges {
    /// Notes that the route status of a replica has changed.
    pub fn replica_changed(&mut self, status: &AppStatus, app: AppId, replica: ReplicaId) {
        if status.routes.is_some() {
            self.replicas.insert((app, replica));
        }
        if status.published.as_ref().is_some_and(|app| !app.ports.is_empty() || app.names.all_ports) {
            self.fallbacks.insert(app);
        }
    }

    /// Returns a version above all earlier ones, also of earlier leaders: the upper half is the term.
    pub fn next_version(&mut self, term: u64) -> u64 {
        self.updates = self.updates.wrapping_add(1);
        term << 32 | u64::from(self.updates)
    }
}
