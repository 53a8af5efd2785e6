//! Load balancing of an app's requests over its replicas, without I/O or a clock.
//!
//! [`route_table`] maps port, host and path to an app. [`update`] holds what the leader and this agent report about replicas, [`backend`]
//! one replica as the ingress sees it, [`balance`] the choice between them and [`hold`] the queue. [`balancer`] combines them for one app.
//! `eligibility` excludes replicas of other apps, and those with outdated data. `sharing` keeps held requests for replicas that are
//! about to be ready, and `meter` measures times for the autoscaler, without the waits that `inner_queue` estimates.
//! `combined` sums up the demand at the ingress processes of one node. `wake` chooses a standby replica when no awake one accepts a request.
//! `outliers` ejects replicas that fail more than their siblings, and `affinity` keeps sticky sessions and the shares
//! of a canary.
//!
//! ```text
//!   arrive ──▶ Forward(replica) ─────────────────────▶ done(replica)
//!     │           ▲   │ declined: full, parked, unreachable
//!     │           │   ▼
//!     └──▶ Hold(ticket) ──▶ Forward(replica), in order of arrival
//!              └──▶ Reject(reason): queue full at once, or held too long
//! ```
//!
//! The agent that owns a replica counts its requests exactly, because only its ingress connects to it. Ingresses of other nodes estimate
//! the load from their own requests and the count that the owner sent last. The owner may decline what they propose.

mod affinity;
pub mod backend;
mod balance;
pub mod balancer;
mod combined;
mod eligibility;
pub mod hold;
mod inner_queue;
mod meter;
mod node_health;
mod outliers;
pub mod route_table;
mod sharing;
pub mod update;
mod wake;

pub use affinity::StickySession;
pub use balancer::{
    Admission, AppBalancer, DeclineReason, Dequeued, LinkFault, RequestDecision, RequestOutcome, RequestResult,
    ResponseStart, ResultKind,
};
pub use combined::{CombinedDemand, IngressId};
pub use eligibility::{LocalOrigin, VolumeRoute};
pub use hold::{HoldLimits, Ticket, Unavailable};
pub use node_health::NodeHealth;
pub use outliers::RequestKey;
pub use route_table::{
    AffectedRoutes, IngressRoute, Protocol, RouteChange, RouteMatch, RouteTable, RouteTimeouts, RoutedApp,
};
pub use sharing::StartingReplicas;
pub use update::{BackendUpdate, FallbackReplica, FallbackRoute, LocalReplica, Owner, RoutedReplica, TrafficPolicy};
pub use wake::WAKE_TIMEOUT;

use crate::ids::ReplicaId;

/// Demand for an app at one ingress. Reported whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Demand {
    /// Exact number of requests in each replica of this node.
    pub in_flight: Vec<(ReplicaId, u32)>,
    /// Requests of this ingress's own clients that are in replicas now, on any node.
    pub forwarded: u32,
    /// Requests in the queue of this ingress.
    pub held: u32,
    /// Requests that clients sent to this ingress since it started.
    pub arrivals: u64,
    /// Arrival of the oldest held request, in milliseconds of the ingress's clock.
    pub oldest_held: Option<crate::units::Timestamp>,
    #[serde(default)]
    pub refused: RejectedRequests,
    #[serde(default)]
    pub metered: bellows_types::request_totals::MeteredRequests,
    /// When a request last ended in each replica of this node. `in_flight` misses requests that are shorter than a report's delay.
    #[serde(default)]
    pub last_requests: Vec<(ReplicaId, crate::units::Timestamp)>,
    /// For each replica of this node that a request has woken: the time from that request to the first answer. Absent in standby.
    #[serde(default)]
    pub wake_times: Vec<(ReplicaId, crate::units::Millis)>,
    /// The apps whose replicas have called it since a second before its oldest queued or its latest request.
    #[serde(default)]
    pub callers: Vec<crate::ids::AppId>,
    /// The results since the previous report. Unlike the other fields, each report has only what is new.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outcomes: Vec<bellows_types::outcomes::ReplicaOutcomes>,
}

/// Requests that an ingress answered with 503.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RejectedRequests {
    pub count: u64,
    /// Reason of the latest rejection; empty if there was none.
    pub why: String,
    /// Time of the latest rejection, in milliseconds of the ingress's clock.
    pub at: crate::units::Timestamp,
}
