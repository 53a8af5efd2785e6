//! Rows of the tables that people and programs read.

use std::collections::BTreeMap;

use serde::Serialize;

use super::View;
use super::standby::StandbyRow;
use crate::ids::{AppId, Generation, NodeId, ReplicaId, RevisionNumber};
use crate::input::{Activity, ExitStatus, Lifecycle};
use crate::model::App;
use crate::model::apply::state_name;
use crate::placement::reason::placement_reason;
use crate::state::app::Unplaced;
use crate::state::node::{Liveness, NodeStatus};
use crate::state::replica::{OwnershipStatus, Reachability, Replica, ReplicaSlot, RetirementStage};
use crate::state::schedule::BoundsSource;
use bellows_types::app::AppSpec;
use bellows_types::reason::Reason;
use bellows_types::report::StandbyState;
use bellows_types::time::Timestamp;
use bellows_types::units::{Millis, Permille, Resources};

#[derive(Clone, Debug, Serialize)]
pub struct AppRow {
    pub id: AppId,
    pub tenant: String,
    pub name: String,
    pub generation: Generation,
    pub revision: RevisionNumber,
    /// The last revision that worked.
    pub last_good: Option<RevisionNumber>,
    pub image: String,
    pub wanted: u32,
    /// The `min` and `max` that apply now, when policies decide.
    pub bounds: Option<(u32, u32)>,
    pub bounds_source: BoundsSource,
    /// Why a metric has no value.
    pub metric: Option<Reason>,
    pub ready: u32,
    pub starting: u32,
    /// Parked or stopping.
    pub stopping: u32,
    pub lost: u32,
    /// Crashed replicas whose replacements wait.
    pub backing_off: u32,
    pub unplaced: Option<Unplaced>,
    /// Used by ready replicas.
    pub used: Resources,
    /// Why the newest revision does not run yet, or fails.
    pub release: Option<Reason>,
    /// Why it is stopped for a transfer, or what is wrong with one of its volumes.
    pub volume: Option<Reason>,
    /// Many of its requests fail, or a replica was ejected.
    pub errors: Option<Reason>,
    /// A problem of a replica that runs, or a schedule whose runs are skipped.
    pub warning: Option<Reason>,
    /// Why a route has no certificate, or why its renewal fails.
    pub certificate: Option<Reason>,
    /// It has not settled even if its wanted replicas are ready: a release is on trial, or replicas keep crashing.
    pub unstable: bool,
    /// It is at `policy.max` and needs more replicas, or its CPU limit throttles it.
    pub limited: Option<Reason>,
    /// Why the count is what it is, when policies decide.
    pub scaling: Option<Reason>,
    pub standby: StandbyRow,
    /// How long a new replica takes until its first answer, once that was measured.
    pub start_time: Option<Millis>,
}

impl AppRow {
    /// Says what decides the count. `None` for a fixed number.
    pub fn policy_text(&self) -> Option<String> {
        self.bounds.map(|(min, max)| match self.bounds_source {
            BoundsSource::Policy => format!("by policy, {min} to {max}"),
            BoundsSource::Schedule => format!("by schedule, {min} to {max}"),
            BoundsSource::Override { until } => format!("overridden with {min} until {}", until.utc()),
        })
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct ReplicaRow {
    pub id: ReplicaId,
    pub app: AppId,
    /// Empty if the replica's app was removed.
    pub tenant: String,
    pub app_name: String,
    pub revision: RevisionNumber,
    pub node: NodeId,
    pub node_name: String,
    /// One word: ordered, pulling, starting, running, ready, unready, preparing, standby, waking, parked, stopping, unknown, lost, orphan.
    pub state: String,
    pub lifecycle: Lifecycle,
    pub ready: bool,
    pub parked: bool,
    pub activity: Activity,
    /// Reachable on its own node only.
    pub address: String,
    pub attempt: u32,
    /// Exit status of the latest earlier attempt whose end was seen.
    pub last_exit: Option<ExitStatus>,
    /// Age of the current attempt.
    pub running_for: Millis,
    /// Since when this leader knows it.
    pub since: Timestamp,
    pub declared: Resources,
    pub used: Resources,
    /// Why it runs on this node.
    pub reason: Reason,
    /// Why it is being retired.
    pub ending: Option<Reason>,
}

#[derive(Clone, Debug, Serialize)]
pub struct NodeRow {
    pub id: NodeId,
    pub name: String,
    /// active, cordoned or draining.
    pub state: String,
    pub liveness: Liveness,
    pub heard: Timestamp,
    pub capacity: Resources,
    pub reserved: Resources,
    pub used: Resources,
    /// Of CPU or memory, whichever is larger. Replicas that are not measured yet count as declared.
    pub load: Permille,
    /// Age of the measurement; none before the first.
    pub age: Option<Millis>,
    /// None where the kernel does not report it.
    pub pressure: Option<Permille>,
    pub headroom: Option<(bellows_types::report::KernelResource, u32)>,
    pub replicas: u32,
    pub labels: BTreeMap<String, String>,
    /// Of the agent.
    pub version: String,
    /// None until it has reported to this leader.
    pub architecture: Option<bellows_types::Architecture>,
    /// Empty if other nodes cannot reach it.
    pub link_address: String,
    /// See `ClusterView::has_outdated_agent`.
    pub is_outdated: bool,
}

impl<'a> View<'a> {
    pub fn apps(&self) -> Vec<AppRow> {
        self.model().declared_apps().filter_map(|app| self.app(app.id)).collect()
    }

    /// Returns `ready` and `wanted` of the app's row, which takes far longer to build.
    pub fn ready_and_wanted(&self, declared: &App) -> (u32, u32) {
        let ready = self.app_status(declared.id).map_or(0, |status| status.counts.ready());
        (ready, self.cluster().map_or(declared.wanted, |cluster| cluster.wanted(declared.id)))
    }

    pub fn app(&self, id: AppId) -> Option<AppRow> {
        let declared = self.model().apps.get(&id)?;
        let spec = &declared.current.spec;
        let status = self.app_status(id);
        let counts = status.map(|status| status.counts).unwrap_or_default();
        let (ready, wanted) = self.ready_and_wanted(declared);
        let now = self.now();
        let backing_off =
            status.map_or(0, |status| status.backoff.delay.retry_at.iter().filter(|at| **at > now).count());
        let is_standby_failing = status.is_some_and(|status| self.is_standby_failing(status));
        Some(AppRow {
            id,
            tenant: spec.tenant.clone(),
            name: spec.name.clone(),
            generation: declared.generation,
            revision: declared.current.number,
            last_good: declared.last_good.as_ref().map(|good| good.number),
            image: spec.template.main.image.clone(),
            wanted,
            bounds: self.bounds(declared).map(|bounds| (bounds.min, bounds.max)),
            bounds_source: self.bounds_source(id),
            metric: self.metric_trouble(id),
            ready,
            starting: counts.current + counts.outdated + counts.trial - ready,
            stopping: counts.abandoned + counts.retiring + counts.stopping,
            lost: counts.lost + counts.held,
            backing_off: u32::try_from(backing_off).unwrap_or(u32::MAX),
            unplaced: status.and_then(|status| status.unplaced.clone()),
            used: Resources { cpu: counts.used_cpu, memory: counts.used_memory },
            release: self
                .lost_secret(id)
                .or_else(|| self.orphaned_replicas(id))
                .or_else(|| self.release(id))
                .or_else(|| self.oom_kill(id)),
            volume: self.volume_reason(declared),
            errors: self.errors(id),
            warning: self.warning(id).or_else(|| self.skipped_runs(declared)),
            certificate: self.certificate_reason(declared),
            unstable: self.cluster().is_some_and(|cluster| cluster.needs_trial(declared))
                || self.rollout_trouble(declared).is_some()
                || self.crash_loop(id).is_some()
                || self.awaits_run(declared)
                || is_standby_failing,
            limited: self
                .reached_limits(id)
                .reduce(|first, next| Reason { text: format!("{}; {}", first.text, next.text), ..first }),
            scaling: status.and_then(|status| status.scaling.as_ref()).map(|scaling| scaling.reason.clone()),
            standby: self.standby_row(declared),
            start_time: status.and_then(|status| self.start_time(status)),
        })
    }

    /// Returns all replicas, or those of one app or node.
    pub fn replicas(&self, app: Option<AppId>, node: Option<NodeId>) -> Vec<ReplicaRow> {
        self.replica_ids(app, node).into_iter().filter_map(|id| self.replica(id)).collect()
    }

    /// Returns the ids of the rows of [`Self::replicas`].
    pub fn replica_ids(&self, app: Option<AppId>, node: Option<NodeId>) -> Vec<ReplicaId> {
        let Some(state) = self.state() else {
            return Vec::new();
        };
        let slots: Vec<ReplicaSlot> = match (app, node) {
            (Some(app), _) => {
                let statuses = self.with_runs_of_job(app).filter_map(|app| self.app_status(app));
                statuses.flat_map(|status| status.replicas.values().copied()).collect()
            }
            (None, Some(node)) => state.replicas_on(node),
            (None, None) => return state.replicas.ids().collect(),
        };
        let replicas = slots.into_iter().map(|slot| state.replicas.at(slot));
        let here = replicas.filter(|replica| node.is_none_or(|node| replica.node == node));
        let is_other_app = |replica: &Replica| {
            let named = self.reported_spec(replica).map(|spec| self.model().app_named(spec).map(|named| named.id));
            app.is_some_and(|app| self.model().apps.contains_key(&app) && named.is_some_and(|named| named != Some(app)))
        };
        here.filter(|replica| !is_other_app(replica)).map(|replica| replica.id).collect()
    }

    /// Returns the app, and its runs if it is a job. Those of a service are left out, so that `exec` and `logs` do not take them for it.
    pub fn with_runs_of_job(&self, app: AppId) -> impl Iterator<Item = AppId> {
        let job = self.model().apps.get(&app).filter(|app| app.current.spec.job().is_some());
        job.into_iter().flat_map(|job| self.runs_of(job)).map(|run| run.id).chain([app])
    }

    pub fn replica(&self, id: ReplicaId) -> Option<ReplicaRow> {
        self.state()?.replicas.get(id).map(|replica| self.replica_row(replica))
    }

    /// Returns the spec of a replica that may belong to another app than its id says.
    fn reported_spec(&self, replica: &Replica) -> Option<&'a AppSpec> {
        self.state()?.reported_specs.get(&replica.digest).filter(|_| !replica.ownership.counts())
    }

    fn replica_row(&self, replica: &Replica) -> ReplicaRow {
        let observed = &replica.observed;
        let reported = self.reported_spec(replica);
        let spec = reported.or_else(|| self.model().apps.get(&replica.app).map(|app| &*app.current.spec));
        ReplicaRow {
            id: replica.id,
            app: replica.app,
            tenant: self.target_of(replica.app).tenant().unwrap_or_default().to_owned(),
            app_name: spec.map_or_else(|| self.app_name(replica.app), |spec| spec.name.clone()),
            revision: replica.revision,
            node: replica.node,
            node_name: self.node_name(replica.node),
            state: state_word(replica).to_owned(),
            lifecycle: observed.lifecycle,
            ready: observed.ready && replica.is_awake() && replica.reachability != Reachability::Lost,
            parked: observed.parked,
            activity: observed.activity,
            address: observed.address.clone(),
            attempt: observed.attempt,
            last_exit: observed.failures().last_exit,
            running_for: observed.running_for,
            since: replica.since,
            declared: replica.declared_resources(),
            used: observed.used,
            reason: self.cluster().map(|cluster| placement_reason(&cluster, replica)).unwrap_or_default(),
            ending: replica.retirement.as_ref().map(|retirement| retirement.reason.clone()),
        }
    }

    pub fn nodes(&self) -> Vec<NodeRow> {
        self.model().nodes.keys().filter_map(|node| self.node(*node)).collect()
    }

    pub fn node_ids(&self) -> Vec<NodeId> {
        self.model().nodes.keys().copied().collect()
    }

    pub fn node(&self, id: NodeId) -> Option<NodeRow> {
        let declared = self.model().nodes.get(&id)?;
        let unheard = NodeStatus::new(declared.joined);
        let status = self.node_status(id).unwrap_or(&unheard);
        let now = self.now();
        Some(NodeRow {
            id,
            name: declared.name.clone(),
            state: state_name(declared.state).to_owned(),
            liveness: status.liveness,
            heard: status.heard,
            capacity: status.facts.capacity,
            reserved: status.reserved,
            used: status.measured.used,
            load: status.load(),
            age: status.measured_at.map(|at| now - at),
            pressure: status.measured.pressure,
            headroom: status.measured.headroom,
            replicas: u32::try_from(status.replicas.len()).unwrap_or(u32::MAX),
            labels: if status.ever_heard { status.facts.labels.clone() } else { declared.labels.clone() },
            version: status.facts.version.clone(),
            architecture: status.ever_heard.then_some(status.facts.architecture),
            link_address: status.facts.ingress.clone(),
            is_outdated: self.cluster().is_some_and(|cluster| cluster.has_outdated_agent(id)),
        })
    }
}

/// Returns the replica's state in one word, for tables.
pub fn state_word(replica: &Replica) -> &'static str {
    let observed = &replica.observed;
    match replica.reachability {
        Reachability::Lost | Reachability::PresumedRunning(_) => return "lost",
        Reachability::Silent => return "unknown",
        Reachability::Reachable => {}
    }
    let stage = replica.retirement.as_ref().map(|retirement| retirement.stage);
    match observed.lifecycle {
        _ if replica.ownership == OwnershipStatus::Orphan => "orphan",
        Lifecycle::Ended => "ended",
        Lifecycle::Stopping => "stopping",
        _ if stage >= Some(RetirementStage::StoppingIfIdle) => "stopping",
        _ if observed.parked || stage.is_some() => "parked",
        _ if replica.standby_state() == Some(StandbyState::SwappedOut) => "standby",
        _ if replica.standby_state().is_some_and(StandbyState::lacks_room) => "waking",
        _ if replica.is_standby() => "preparing",
        Lifecycle::Ordered => "ordered",
        Lifecycle::Pulling => "pulling",
        Lifecycle::Starting => "starting",
        Lifecycle::Running if observed.ready => "ready",
        Lifecycle::Running if observed.ever_ready => "unready",
        Lifecycle::Running => "running",
    }
}
