//! Apps, replicas, nodes, events and images.

use bellows_proto::operator;
use bellows_proto::types::{self, ended::Exit};
use bellows_types::{AppId, Fence, NodeId, ReplicaId};
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema, Clone, Debug)]
pub struct ReasonView {
    pub code: String,
    pub text: String,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct AppView {
    pub id: String,
    pub app: String,
    pub tenant: String,
    pub image: String,
    pub state: &'static str,
    pub generation: u64,
    pub revision: u32,
    pub wanted: u32,
    pub ready: u32,
    pub starting: u32,
    pub stopping: u32,
    pub parked: u32,
    pub unplaced: u32,
    pub policy: Option<String>,
    pub reason: Option<ReasonView>,
    pub standby: Option<StandbyView>,
    pub start_ms: Option<u64>,
}

#[derive(Serialize, JsonSchema, Debug, Clone, Copy)]
pub struct StandbyView {
    pub declared: u32,
    pub ready: u32,
    pub preparing: u32,
    pub reserved_bytes: u64,
    pub saved_bytes: u64,
    pub wakes: u64,
    pub wake_ms: Option<u64>,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct ReplicaView {
    pub id: String,
    pub app: String,
    pub tenant: String,
    pub node: String,
    pub state: &'static str,
    pub ready: bool,
    pub parked: bool,
    pub unknown: bool,
    pub activity: Option<&'static str>,
    pub requests: u32,
    pub idle_ms: Option<u64>,
    pub address: Option<String>,
    pub revision: u32,
    pub attempt: u32,
    pub last_exit: Option<ExitView>,
    pub running_ms: u64,
    pub cpu_milli: u64,
    pub memory_bytes: u64,
    pub reason: Option<ReasonView>,
    pub ended: Option<TerminationView>,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct ExitView {
    pub exit: &'static str,
    pub exit_code: Option<i32>,
    pub signal: Option<i32>,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct TerminationView {
    #[serde(flatten)]
    pub exit: ExitView,
    pub reason: Option<ReasonView>,
    pub at_unix_ms: u64,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct NodeView {
    pub id: String,
    pub node: String,
    pub ready: bool,
    pub liveness: &'static str,
    pub state: String,
    pub replicas: u32,
    pub load_permille: u32,
    pub load_age_ms: u64,
    pub pressure_permille: Option<u32>,
    /// How many more replicas the kernel's limits allow, and the scarcest of them.
    pub headroom: Option<u32>,
    pub limited_by: Option<String>,
    pub capacity: ResourcesView,
    pub used: ResourcesView,
    pub declared: ResourcesView,
    pub labels: std::collections::BTreeMap<String, String>,
    pub version: String,
    /// `amd64` or `arm64`. Absent until the node has reported to the leader.
    pub architecture: Option<String>,
    /// Where other nodes reach its replicas.
    pub link_address: Option<String>,
    /// Its agent is below the cluster's feature level, so it gets no new replicas.
    pub needs_upgrade: bool,
    pub broken_links: Vec<BrokenLinkView>,
}

/// Another node that does not reach this one.
#[derive(Serialize, JsonSchema, Debug)]
pub struct BrokenLinkView {
    pub from: String,
    pub cause: String,
}

#[derive(Serialize, JsonSchema, Debug, Clone, Copy)]
pub struct ResourcesView {
    pub cpu_milli: u64,
    pub memory_bytes: u64,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct EventView {
    pub sequence: u64,
    pub at_unix_ms: u64,
    pub kind: String,
    pub tenant: Option<String>,
    pub app: Option<String>,
    pub replica: Option<String>,
    pub node: Option<String>,
    pub reason: Option<ReasonView>,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct ImageView {
    pub image: String,
    /// Absent for an image that all tenants share.
    pub tenant: Option<String>,
    pub digest: String,
    /// The digest of its manifest for each architecture.
    pub manifests: std::collections::BTreeMap<String, String>,
    /// Registry and repository. Absent for an image that was loaded from a file.
    pub source: Option<String>,
    pub size_bytes: u64,
    pub at_unix_ms: u64,
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct ChangeView {
    pub id: String,
    pub app: String,
    pub tenant: String,
    pub generation: u64,
    pub changed: bool,
    pub image_digest: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notice: Option<String>,
    pub dry_run: bool,
    /// After a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diff: Option<String>,
    /// By `--prune`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// Its fixed number, for the text of `bellows apply`.
    #[serde(skip)]
    pub replicas: Option<u32>,
    #[serde(flatten)]
    pub waited: Option<WaitResult>,
}

#[derive(Serialize, JsonSchema, Debug, Clone, Copy)]
pub struct WaitResult {
    pub wanted: u32,
    pub ready: u32,
    pub waited_ms: u64,
}

impl From<operator::App> for AppView {
    fn from(app: operator::App) -> Self {
        Self {
            id: AppId(app.id).to_string(),
            state: app_state(&app),
            app: app.name,
            tenant: app.tenant,
            image: app.image,
            generation: app.generation,
            revision: app.revision,
            wanted: app.wanted,
            ready: app.ready,
            starting: app.starting,
            stopping: app.stopping,
            parked: app.parked,
            unplaced: app.unplaced,
            policy: non_empty(app.policy),
            reason: reason(app.reason),
            standby: app.standby.map(StandbyView::from),
            start_ms: app.start_ms,
        }
    }
}

impl From<operator::AppStandby> for StandbyView {
    fn from(standby: operator::AppStandby) -> Self {
        let operator::AppStandby { declared, ready, preparing, reserved_bytes, saved_bytes, wakes, wake_ms } = standby;
        Self { declared, ready, preparing, reserved_bytes, saved_bytes, wakes, wake_ms }
    }
}

fn app_state(app: &operator::App) -> &'static str {
    match app {
        operator::App { removing: true, .. } => "removing",
        operator::App { unplaced: 1.., .. } => "short",
        operator::App { wanted, ready, starting: 0, stopping: 0, parked: 0, unstable: false, .. }
            if ready == wanted =>
        {
            "settled"
        }
        _ => "settling",
    }
}

impl From<operator::Replica> for ReplicaView {
    fn from(replica: operator::Replica) -> Self {
        let used = resources_view(replica.used);
        let activity = replica.activity;
        Self {
            id: replica.id.map(|id| replica_id(&id)).unwrap_or_default(),
            state: match replica.standby() {
                operator::replica::Standby::Preparing => "preparing",
                operator::replica::Standby::SwappedOut => "standby",
                operator::replica::Standby::Waking => "waking",
                operator::replica::Standby::Unspecified => lifecycle(replica.lifecycle()),
            },
            app: replica.app,
            tenant: replica.tenant,
            node: replica.node,
            ready: replica.ready,
            parked: replica.parked,
            unknown: replica.unknown,
            activity: activity.map(|activity| if activity.busy { "busy" } else { "idle" }),
            requests: activity.map_or(0, |activity| activity.requests),
            idle_ms: activity.filter(|activity| !activity.busy).map(|activity| activity.idle_ms),
            address: non_empty(replica.address),
            revision: replica.revision,
            attempt: replica.attempt,
            last_exit: replica.last_exit.map(|last| exit_view(last.exit)),
            running_ms: replica.running_ms,
            cpu_milli: used.cpu_milli,
            memory_bytes: used.memory_bytes,
            reason: reason(replica.reason),
            ended: replica.ended.map(termination),
        }
    }
}

fn exit_view(exit: Option<Exit>) -> ExitView {
    let (exit, exit_code, signal) = match exit {
        Some(Exit::Code(code)) => ("code", Some(code), None),
        Some(Exit::Signal(signal)) => ("signal", None, Some(signal)),
        Some(Exit::OutOfMemory(_)) => ("out_of_memory", None, None),
        Some(Exit::NotStarted(_)) => ("not_started", None, None),
        Some(Exit::Unknown(_)) | None => ("unknown", None, None),
    };
    ExitView { exit, exit_code, signal }
}

fn termination(ended: types::Ended) -> TerminationView {
    TerminationView { exit: exit_view(ended.exit), reason: reason(ended.why), at_unix_ms: ended.at_unix_ms }
}

impl From<operator::Node> for NodeView {
    fn from(node: operator::Node) -> Self {
        let liveness = match node.liveness() {
            operator::node::Liveness::Up => "up",
            operator::node::Liveness::Down => "down",
            operator::node::Liveness::Unknown | operator::node::Liveness::Unspecified => "unknown",
        };
        Self {
            id: NodeId(node.id).to_string(),
            ready: liveness == "up" && node.state == "active",
            node: node.name,
            liveness,
            state: node.state,
            replicas: node.replicas,
            load_permille: node.load_permille,
            load_age_ms: node.load_age_ms,
            pressure_permille: node.pressure_permille,
            headroom: node.headroom.as_ref().map(|headroom| headroom.replicas),
            limited_by: node.headroom.map(|headroom| headroom.limited_by),
            capacity: resources_view(node.capacity),
            used: resources_view(node.used),
            declared: resources_view(node.declared),
            labels: node.labels,
            version: node.version,
            architecture: non_empty(node.architecture),
            needs_upgrade: node.needs_upgrade,
            link_address: Some(node.link_address).filter(|address| !address.is_empty()),
            broken_links: node
                .broken_links
                .into_iter()
                .map(|link| BrokenLinkView { from: link.from, cause: link.cause })
                .collect(),
        }
    }
}

impl NodeView {
    /// For tables: the state, and the liveness unless it is up.
    pub fn state_text(&self) -> String {
        match self.liveness {
            "up" if !self.broken_links.is_empty() => format!("{}, unreachable", self.state),
            "up" => self.state.clone(),
            other => format!("{}, {other}", self.state),
        }
    }
}

impl ExitView {
    pub fn text(&self) -> String {
        match (self.exit_code, self.signal) {
            (Some(code), _) => format!("exit code {code}"),
            (_, Some(signal)) => format!("signal {signal}"),
            _ => self.exit.replace('_', " "),
        }
    }
}

impl TerminationView {
    pub fn text(&self) -> String {
        let exit = self.exit.text();
        match reason_text(&self.reason) {
            reason if reason.is_empty() => exit,
            reason => format!("{exit}: {reason}"),
        }
    }
}

impl From<operator::Event> for EventView {
    fn from(event: operator::Event) -> Self {
        Self {
            sequence: event.sequence,
            at_unix_ms: event.at_unix_ms,
            kind: event.kind,
            tenant: non_empty(event.tenant),
            app: non_empty(event.app),
            replica: event.replica.map(|id| replica_id(&id)),
            node: non_empty(event.node),
            reason: reason(event.reason),
        }
    }
}

impl From<operator::Image> for ImageView {
    fn from(image: operator::Image) -> Self {
        Self {
            image: image.name,
            tenant: non_empty(image.tenant),
            source: non_empty(image.source),
            manifests: match image.manifests.is_empty() {
                true => [(bellows_types::Architecture::Amd64.to_string(), image.digest.clone())].into(),
                false => image.manifests,
            },
            digest: image.digest,
            size_bytes: image.size_bytes,
            at_unix_ms: image.at_unix_ms,
        }
    }
}

/// Formats an id as `1-2-57`.
pub fn replica_id(id: &types::ReplicaId) -> String {
    let fence = id.fence.unwrap_or_default();
    let fence = Fence { incarnation: fence.incarnation, term: fence.term };
    ReplicaId { fence, counter: id.counter }.to_string()
}

pub fn wire_replica_id(id: ReplicaId) -> types::ReplicaId {
    let fence = types::Fence { incarnation: id.fence.incarnation, term: id.fence.term };
    types::ReplicaId { fence: Some(fence), counter: id.counter }
}

/// Returns nothing for an empty reason.
pub fn reason(reason: Option<types::Reason>) -> Option<ReasonView> {
    let reason = reason.filter(|reason| !reason.code.is_empty() || !reason.text.is_empty())?;
    Some(ReasonView { code: reason.code, text: reason.text })
}

/// Returns the reason's text, else its code, else an empty string.
pub fn reason_text(reason: &Option<ReasonView>) -> String {
    reason
        .as_ref()
        .map(|reason| if reason.text.is_empty() { reason.code.clone() } else { reason.text.clone() })
        .unwrap_or_default()
}

fn resources_view(resources: Option<types::Resources>) -> ResourcesView {
    let resources = resources.unwrap_or_default();
    ResourcesView { cpu_milli: resources.cpu_milli, memory_bytes: resources.memory_bytes }
}

fn lifecycle(lifecycle: types::Lifecycle) -> &'static str {
    match lifecycle {
        types::Lifecycle::Unspecified => "unknown",
        types::Lifecycle::Ordered => "ordered",
        types::Lifecycle::Pulling => "pulling",
        types::Lifecycle::Starting => "starting",
        types::Lifecycle::Running => "running",
        types::Lifecycle::Stopping => "stopping",
        types::Lifecycle::Ended => "ended",
    }
}

pub fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

pub fn change(response: operator::AppChanged, tenant: &str, app: &str) -> ChangeView {
    ChangeView {
        replicas: response.replicas,
        id: AppId(response.id).to_string(),
        app: app.to_owned(),
        tenant: tenant.to_owned(),
        generation: response.generation,
        changed: response.changed,
        image_digest: non_empty(response.image_digest),
        notice: non_empty(response.notice),
        dry_run: false,
        diff: None,
        removed: false,
        waited: None,
    }
}

#[derive(Serialize, JsonSchema, Debug)]
pub struct MetricView {
    pub app: String,
    pub tenant: String,
    pub metric: String,
    pub value: f64,
}

impl From<operator::SetMetricRequest> for MetricView {
    fn from(set: operator::SetMetricRequest) -> Self {
        Self { app: set.app, tenant: set.tenant, metric: set.name, value: set.value_milli as f64 / 1_000.0 }
    }
}
