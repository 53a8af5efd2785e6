//! What the dashboard needs from a controller.

use std::net::IpAddr;
use std::time::Duration;

use bellows_core::model::App;
use bellows_core::model::access::Account;
use bellows_core::view::demand::{ScalingSignal, SignalRow};
use bellows_core::view::pools::PoolRow;
use bellows_proto::member::{PageContent, PageRequest};
use bellows_proto::node::call::Body as CallBody;
use bellows_proto::node::call_reply::Body as ReplyBody;
use bellows_proto::operator::{
    self as wire, AppLogRequest, AppLogResponse, ClusterProblem, Event, Explanation, Member, Operation,
};
use bellows_types::pool::HourlyPrice;
use bellows_types::{AppId, Millis, NodeId, ReplicaId, Timestamp};
use tokio::sync::watch;
use tonic::Status;

use crate::reading::CoreSource;

/// Stands for all apps together.
pub const CLUSTER: AppId = AppId(0);

/// Where a request comes from.
#[derive(Clone)]
pub struct PageClient {
    pub address: IpAddr,
    pub is_tls: bool,
    /// The id of the account whose API token it has.
    pub token_account: Result<Option<String>, Status>,
}

/// The controller that a visitor is connected to. It need not be the leader.
#[tonic::async_trait]
pub trait PageHost: Send + Sync {
    /// Waits for the rate limit of the account with this id, or of the address.
    async fn wait_for_turn(&self, account: Option<&str>, address: IpAddr) -> Result<(), Status>;

    /// Renders a view or performs an action, through the leader.
    async fn page(&self, request: PageRequest) -> Result<PageContent, Status>;

    /// Returns a name that no other controller of any cluster has.
    fn unique_name(&self) -> String;

    /// Returns the account of a log-in token that has not expired.
    fn account_of_login(&self, token: &[u8]) -> Option<Account>;

    /// Waits until the account is revoked. Without one, it waits until pages need a log-in.
    async fn access_ended(&self, account: Option<&str>);

    /// Returns the state for `/live`. `with_logs` adds the last log line to the reasons of failing apps.
    async fn overview(&self, with_logs: bool) -> Result<Overview, Status>;

    /// Returns the events after this sequence number, the oldest first.
    fn events_after(&self, sequence: u64) -> Vec<Event>;

    /// Returns a counter that rises when visible state may have changed. Its current value counts as unseen.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Waits until the controller has stopped.
    async fn stopped(&self);
}

/// The controller that renders a view. Except for `members`, only the leader's answers are complete.
#[tonic::async_trait]
pub trait ViewSource: CoreSource {
    /// Returns the account for which the other functions check and filter. A reader of the core must do that itself.
    fn visitor(&self) -> &Account;

    /// Returns the controller as the visitor would see it with a grant for only this tenant. The caller has checked that it may.
    fn limited_to(&self, tenant: &str) -> Box<dyn ViewSource + '_>;

    fn now(&self) -> Timestamp;

    /// Finds an app. The error suggests a similar name.
    async fn app(&self, tenant: &str, name: &str) -> Result<App, Status>;

    async fn node_of(&self, replica: ReplicaId) -> Result<NodeId, Status>;

    async fn members(&self) -> Result<Vec<Member>, Status>;

    /// Returns what `bellows doctor` lists.
    async fn problems(&self) -> Result<Vec<ClusterProblem>, Status>;

    /// Returns what `bellows operation ls` lists.
    async fn operations(&self) -> Result<Vec<Operation>, Status>;

    /// Returns what `bellows explain` shows for an app, a node or a replica.
    async fn explain(&self, tenant: &str, subject: &str) -> Result<Vec<Explanation>, Status>;

    /// Returns the newest events that contain `text` and are selected: up to `limit` about replicas, and as many others.
    fn latest_events(&self, text: &str, limit: usize, selected: &dyn Fn(&Event) -> bool) -> Vec<Event>;

    /// Returns samples with their Unix times in milliseconds, the oldest first.
    fn samples(&self, app: AppId, resolution: SampleResolution, since_unix_ms: u64) -> Vec<(u64, AppSample)>;

    /// As `samples`, with the same times. Some times may lack one.
    fn usage(&self, app: AppId, resolution: SampleResolution, since_unix_ms: u64) -> Vec<(u64, UsageSample)>;

    /// As `usage`.
    fn signal(
        &self,
        app: AppId,
        signal: &ScalingSignal,
        resolution: SampleResolution,
        since_unix_ms: u64,
    ) -> Vec<(u64, SignalSample)>;

    /// As `samples`. There are none for the time without node pools.
    fn fleet(&self, resolution: SampleResolution, since_unix_ms: u64) -> Vec<(u64, FleetSample)>;

    fn traffic(&self, app: AppId) -> TrafficSummary;

    fn disk_free_bytes(&self, node: NodeId) -> Option<u64>;

    /// Returns the last log line of a failing replica of the app, if its agent answers in time.
    async fn last_log_line(&self, app: AppId) -> Option<String>;

    /// Returns the first `limit` lines of what `bellows logs` gets for this request. The caller has checked that the visitor may read them.
    async fn app_log(&self, request: AppLogRequest, limit: usize) -> Result<AppLogResponse, Status>;

    /// Returns all replies of an agent to a call. It has no timeout.
    async fn call_agent(&self, node: NodeId, call: CallBody) -> Result<Vec<ReplyBody>, Status>;

    /// Changes an app (`TENANT/APP`) or a node. Repeating it with the same `key` changes nothing more.
    async fn perform(&self, key: &str, name: &str, action: PageAction) -> Result<(), Status>;
}

#[derive(Clone, Copy, Debug)]
pub enum PageAction {
    Scale {
        replicas: u32,
    },
    /// Overrides a policy with a number for a time. `None` ends that.
    Override {
        replicas_for: Option<(u32, Millis)>,
    },
    Restart,
    /// Revision 0 means the latest earlier one, preferably one that worked.
    RollBack {
        revision: u32,
    },
    Drain {
        within: Millis,
    },
    Uncordon,
}

/// Data of the web page.
pub struct Overview {
    pub status: wire::StatusResponse,
    pub apps: Vec<wire::App>,
    pub nodes: Vec<wire::Node>,
    /// The first [`Self::MAX_REPLICAS`].
    pub replicas: Vec<wire::Replica>,
    pub replicas_total: usize,
}

impl Overview {
    pub const MAX_REPLICAS: usize = 500;
}

#[derive(Clone, Copy, Debug, Default)]
pub struct TrafficSummary {
    /// The shares of its status classes are those of the last minute.
    pub latest: AppSample,
    /// Responses under this leader, by status class.
    pub responses: [u64; 5],
}

#[derive(Clone, Copy, Debug)]
pub enum SampleResolution {
    /// Kept for one hour.
    Fine,
    /// Kept for 25 hours.
    Coarse,
}

impl SampleResolution {
    pub const fn interval(self) -> Duration {
        match self {
            Self::Fine => Duration::from_secs(5),
            Self::Coarse => Duration::from_secs(120),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct AppSample {
    pub wanted: f32,
    pub ready: f32,
    pub held: f32,
    pub p50_ms: f32,
    pub p99_ms: f32,
    /// Per second, by status class.
    pub responses: [f32; 5],
}

impl AppSample {
    pub fn requests(&self) -> f32 {
        self.responses.iter().sum()
    }
}

/// CPU is in CPUs, and memory in MiB.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct UsageSample {
    pub starting: f32,
    pub standby: f32,
    /// The mean number of replicas that are not in standby.
    pub running: f32,
    /// The `max` that applies. 0 for a fixed number of replicas.
    pub max: f32,
    pub cpu_used: f32,
    pub cpu_reserved: f32,
    /// Of a single replica.
    pub cpu_of_busiest: f32,
    pub memory_used: f32,
    pub memory_reserved: f32,
    /// Of a single replica.
    pub memory_of_largest: f32,
}

/// The rented servers of all node pools.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FleetSample {
    pub servers: MeanAndPeak,
    /// In the currency of the pools' prices. `None` without prices.
    pub hourly_cost: Option<MeanAndPeak>,
}

impl FleetSample {
    /// Returns `None` without pools.
    pub fn of(pools: &[PoolRow]) -> Option<Self> {
        let servers = pools.iter().map(|pool| pool.rented as f32).reduce(|sum, servers| sum + servers)?;
        let costs = pools.iter().filter_map(PoolRow::hourly_cost).map(|cost| cost.0 as f32 / HourlyPrice::UNIT as f32);
        Some(Self { servers: servers.into(), hourly_cost: costs.reduce(|sum, cost| sum + cost).map(Into::into) })
    }
}

/// A figure during one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MeanAndPeak {
    pub mean: f32,
    pub peak: f32,
}

impl From<f32> for MeanAndPeak {
    fn from(reading: f32) -> Self {
        Self { mean: reading, peak: reading }
    }
}

/// In the unit of its [`ScalingSignal`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SignalSample {
    /// For the whole app. `None` for a metric that cannot be read.
    pub value: Option<f32>,
    /// For each replica.
    pub target: f32,
}

impl SignalSample {
    /// Returns the replicas that the signal requires, before they are rounded up.
    pub fn required(&self) -> Option<f32> {
        Some(self.value? / self.target)
    }

    /// Returns the one that requires more replicas.
    pub fn peak(self, other: Self) -> Self {
        if other.required() >= self.required() { other } else { self }
    }
}

impl From<&SignalRow> for SignalSample {
    fn from(row: &SignalRow) -> Self {
        Self { value: row.value.map(|value| value as f32 / 1e3), target: row.target as f32 / 1e3 }
    }
}
