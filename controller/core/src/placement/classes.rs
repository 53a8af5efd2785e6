//! Brings an equivalence class up to date when it is used. A heartbeat only notes that its node changed.

use std::collections::BTreeMap;

use super::filters::out_of_service;
use super::rank::node_rank;
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::state::candidate_tree::{EXCLUDED, Key};
use crate::state::classes::{ClassCache, ClassEntry, ClassKey, EquivalenceClass};
use crate::state::node::{Liveness, NodeStatus};
use bellows_types::Architecture;
use bellows_types::app::AppSpec;
use bellows_types::units::Resources;

/// A class with the requests that it serves.
pub struct ClassOf<'a> {
    pub key: ClassKey,
    pub class: EquivalenceClass,
    pub spec: &'a AppSpec,
    /// The app's replicas that are about to end, by node. Empty except during rollouts, drains and scale-downs.
    leaving: BTreeMap<NodeId, u32>,
}

/// Takes the class of an app out of the cache, up to date.
pub fn take_class<'a>(
    cache: &mut ClassCache,
    view: &ClusterView<'_>,
    (app, spec): (AppId, &'a AppSpec),
    own: bool,
) -> ClassOf<'a> {
    let label = spec.spread.as_ref().map(|spread| &spread.by).filter(|by| *by != "node");
    let key = ClassKey {
        constraints: spec.constraints.clone(),
        spread_label: label.cloned(),
        app: own.then_some(app),
        volume_node: view.model.volume_node(spec),
        architectures: Architecture::ALL.map(|architecture| spec.runs_on(architecture)),
    };
    let class = cache.take(&key);
    let leaving = view.state.apps.get(&app).map(|status| status.leaving_per_node.clone()).unwrap_or_default();
    let mut taken = ClassOf { key, class, spec, leaving };
    let changes = view.state.node_changes.since(taken.class.position).filter(|_| !taken.class.is_empty());
    match changes {
        Some(changed) => without_repeats(changed).for_each(|node| taken.refresh(view, node)),
        None => {
            taken.class.clear();
            view.state.nodes().for_each(|(node, _)| taken.refresh(view, node));
        }
    }
    taken.class.position = view.state.node_changes.end();
    taken
}

/// After a few seconds of heartbeats, the log has every node several times.
fn without_repeats(changed: &[NodeId]) -> impl Iterator<Item = NodeId> {
    let mut seen = vec![0_u64; changed.iter().max().map_or(0, |last| last.0 as usize / 64 + 1)];
    changed.iter().copied().filter(move |node| {
        let (word, bit) = (&mut seen[node.0 as usize / 64], 1 << (node.0 % 64));
        std::mem::replace(word, *word | bit) & bit == 0
    })
}

impl ClassOf<'_> {
    /// True for the class of one app.
    pub fn is_own(&self) -> bool {
        self.key.app.is_some()
    }

    fn refresh(&mut self, view: &ClusterView<'_>, node: NodeId) {
        let Some(status) = view.state.node(node) else {
            return self.class.remove(node);
        };
        let entry = match self.class.entry(node) {
            Some(entry) if entry.node_revision == status.revision => entry,
            old => self.re_evaluate(view, (node, status), old),
        };
        let here = self.key.app.map_or(0, |app| view.replicas_on(app, node));
        let replicas = if status.liveness == Liveness::Lost { 0 } else { self.staying(node, here) };
        self.set(view, (node, status), ClassEntry { replicas, ..entry }, here);
    }

    /// Determines the node's zone and whether it is eligible. Both change rarely.
    fn re_evaluate(
        &mut self,
        view: &ClusterView<'_>,
        (node, status): (NodeId, &NodeStatus),
        old: Option<ClassEntry>,
    ) -> ClassEntry {
        let zone = self.class.zone_for(self.key.spread_label.as_ref().and_then(|label| view.label(node, label)));
        if old.is_some_and(|old| old.zone != zone) {
            self.class.remove(node);
        }
        let entry = ClassEntry { node_revision: status.revision, ..self.class.entry_in_zone(node, zone) };
        let eligible = out_of_service(view, node, self.spec).is_none();
        self.class.set_eligible(node, entry, eligible, self.key.counts_levels(self.spec))
    }

    /// Notes a replica of `app` that was just placed; nothing else about the node changed. During the rest of the request the
    /// node's key counts that app's replicas, also in a shared class: otherwise each further search would pass it first.
    pub fn note_placed(&mut self, view: &ClusterView<'_>, app: AppId, node: NodeId) {
        let (Some(status), Some(entry)) = (view.state.node(node), self.class.entry(node)) else {
            return;
        };
        if self.is_own() {
            let replicas = entry.replicas + 1;
            let here = replicas + self.leaving.get(&node).copied().unwrap_or(0);
            self.set(view, (node, status), ClassEntry { replicas, ..entry }, here);
        } else {
            self.set(view, (node, status), entry, view.replicas_on(app, node));
        }
    }

    /// Undoes `note_placed` in a shared class at the end of the request.
    pub fn restore(&mut self, view: &ClusterView<'_>, node: NodeId) {
        if let (Some(status), Some(entry)) = (view.state.node(node), self.class.entry(node)) {
            self.set(view, (node, status), entry, 0);
        }
    }

    /// Stores an entry. `here` are the app's replicas that the key counts, lost ones included.
    fn set(&mut self, view: &ClusterView<'_>, (node, status): (NodeId, &NodeStatus), entry: ClassEntry, here: u32) {
        let full = here > 0 && self.spec.max_per_node.is_some_and(|most| here >= most);
        let candidate: (Key, Resources) = match entry.eligible && !full {
            true => (node_rank(view, node, status, self.staying(node, here)).key(), status.free()),
            false => (EXCLUDED, Resources::default()),
        };
        self.class.set(node, entry, self.key.counts_levels(self.spec), candidate);
    }

    /// Returns how many of the app's replicas on a node will stay.
    pub fn staying(&self, node: NodeId, here: u32) -> u32 {
        match here == 0 || self.leaving.is_empty() {
            true => here,
            false => here.saturating_sub(self.leaving.get(&node).copied().unwrap_or(0)),
        }
    }

    /// Returns the class to the cache.
    pub fn put_back(self, cache: &mut ClassCache) {
        cache.put(self.key, self.class);
    }
}
