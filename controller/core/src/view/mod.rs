//! What people and programs see. Read only; every row is a value of its own with stable field names.

mod access;
pub mod backups;
pub mod certificates;
pub mod demand;
mod errors;
pub mod explain;
mod explain_capacity;
mod explain_node;
mod explain_replica;
mod images;
mod limits;
mod memory;
pub mod mounts;
pub mod moves;
pub mod pools;
pub mod release;
pub mod rows;
pub mod runs;
mod scaling;
pub mod scraping;
pub mod settled;
mod signals;
pub mod standby;
mod stopped;
pub mod tenants;
pub mod trouble;
pub mod usage;

use crate::context::ClusterView;
use crate::ids::{AppId, NodeId, ReplicaId};
use crate::model::{App, Model};
use crate::state::app::AppStatus;
use crate::state::cluster::ClusterState;
use crate::state::node::NodeStatus;
use crate::step::Core;
use bellows_types::app::{Autoscaling, Scale};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, CpuMilli, Resources};

/// Queries on a core at one moment.
#[derive(Clone, Copy)]
pub struct View<'a> {
    core: &'a Core,
}

impl Core {
    pub fn view(&self) -> View<'_> {
        View { core: self }
    }
}

impl<'a> View<'a> {
    /// Only a leader knows nodes and replicas.
    pub fn leads(&self) -> bool {
        self.core.state().is_some()
    }

    fn model(&self) -> &'a Model {
        self.core.model()
    }

    fn state(&self) -> Option<&'a ClusterState> {
        self.core.state()
    }

    fn now(&self) -> Timestamp {
        self.core.now()
    }

    fn app_status(&self, app: AppId) -> Option<&'a AppStatus> {
        self.state()?.apps.get(&app)
    }

    /// Returns the bounds that apply now. A follower knows only those of the policy.
    fn bounds(&self, declared: &'a App) -> Option<&'a Autoscaling> {
        let Scale::Auto(policy) = &declared.current.spec.scale else { return None };
        self.cluster().map_or(Some(policy), |cluster| cluster.bounds(declared))
    }

    fn node_status(&self, node: NodeId) -> Option<&'a NodeStatus> {
        self.state()?.node(node)
    }

    pub fn find_app(&self, tenant: &str, name: &str) -> Option<&'a App> {
        let id = self.model().app_names.get(&(tenant.to_owned(), name.to_owned()))?;
        self.model().apps.get(id)
    }

    pub fn find_node(&self, name: &str) -> Option<NodeId> {
        self.model().node_names.get(name).copied()
    }

    /// Returns the latest removed node of that name.
    pub fn find_removed_node(&self, name: &str) -> Option<NodeId> {
        self.model().removed.iter().rev().find(|node| node.name == name).map(|node| node.id)
    }

    /// Works for removed nodes too.
    pub fn node_name(&self, node: NodeId) -> String {
        self.model().node_name(node).into_owned()
    }

    /// Works for removed apps too.
    pub fn app_name(&self, app: AppId) -> String {
        if let Some(declared) = self.model().apps.get(&app) {
            return declared.current.spec.name.clone();
        }
        let name = self.app_status(app).map(|status| status.name.clone()).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| app.to_string())
    }

    /// Returns where a replica runs, or ran while its end is remembered.
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.locate(replica).map(|(_, node)| node)
    }

    /// The same, with the replica's app.
    pub fn locate(&self, replica: ReplicaId) -> Option<(AppId, NodeId)> {
        let state = self.state()?;
        let terminated = state.apps.values().flat_map(|status| &status.terminated);
        let running = state.replicas.get(replica).map(|replica| (replica.app, replica.node));
        let of_runs = self
            .model()
            .apps
            .values()
            .flat_map(|app| self.runs_of(app))
            .filter_map(|run| Some((run.app, run.last_attempt.as_ref()?)));
        let mut ended = of_runs.chain(terminated.map(|one| (one.app, one)));
        running.or_else(|| ended.find(|(_, one)| one.id == replica).map(|(app, one)| (app, one.node)))
    }

    /// Returns the mean of the resources that the replicas declare. Standby replicas count with their full size.
    pub fn average_replica(&self) -> Option<Resources> {
        let (mut cpu, mut memory, mut replicas) = (0_u128, 0_u128, 0_u128);
        for app in self.model().apps.values() {
            let count = u128::from(self.app_status(app.id).map_or(0, |status| status.counts.alive()));
            let each = app.serving().spec.resources();
            cpu += count * u128::from(each.cpu.0);
            memory += count * u128::from(each.memory.0);
            replicas += count;
        }
        let mean = |sum: u128| u64::try_from(sum.checked_div(replicas)?).ok();
        Some(Resources { cpu: CpuMilli(mean(cpu)?), memory: Bytes(mean(memory)?) })
    }

    /// Returns the planner's own view, so that explanations use the same filters and words as decisions.
    pub fn cluster(&self) -> Option<ClusterView<'a>> {
        let config = self.core.config();
        let (now, limits, rules, seed) = (self.now(), &config.limits, self.core.rules(), config.seed);
        Some(ClusterView { now, limits, rules, seed, model: self.model(), state: self.state()? })
    }
}
