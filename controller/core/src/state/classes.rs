//! Candidate nodes in order, per equivalence class: requests with the same constraints and spread label. An app with many replicas
//! gets a class of its own, whose keys include the app's replicas per node.
//!
//! Data only. `placement::classes` computes the keys and brings a class up to date when it is used.

use std::collections::BTreeMap;

use super::candidate_tree::{CandidateTree, EXCLUDED, Key};
use super::rejections::Rejections;
use crate::ids::{AppId, NodeId};
use bellows_types::Architecture;
use bellows_types::app::{AppSpec, Constraint};
use bellows_types::time::Timestamp;
use bellows_types::units::Resources;

/// What the requests of a class have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClassKey {
    pub constraints: Vec<Constraint>,
    /// Label of the spread. None for a spread over nodes, which replicas per node answer.
    pub spread_label: Option<String>,
    /// Set for the class of one app.
    pub app: Option<AppId>,
    pub volume_node: Option<NodeId>,
    /// Which of them the image has.
    pub architectures: [bool; Architecture::ALL.len()],
}

impl ClassKey {
    /// True when the class has to count nodes by their number of replicas.
    pub fn counts_levels(&self, spec: &AppSpec) -> bool {
        self.app.is_some() && spec.spread.as_ref().is_some_and(|spread| spread.by == "node")
    }
}

#[derive(Clone, Debug, Default)]
pub struct EquivalenceClass {
    /// Includes the node changes before this position.
    pub position: u64,
    pub last_used: u64,
    /// Why the nodes rejected the last request that asked all of them, and when.
    pub rejections: Option<(Timestamp, Rejections)>,
    /// By node id.
    entries: Vec<Option<ClassEntry>>,
    /// One per value of the spread label, and one for nodes without it.
    pub zones: Vec<Zone>,
    zone_by_value: BTreeMap<String, usize>,
    unlabelled_zone: Option<usize>,
    /// In the class of one app with a spread over nodes: eligible nodes by their number of replicas.
    levels: BTreeMap<u32, u32>,
}

#[derive(Clone, Copy, Debug)]
pub struct ClassEntry {
    pub zone: u32,
    /// In the zone's tree.
    pub leaf: u32,
    /// `NodeStatus::revision` for which `zone` and `eligible` were determined.
    pub node_revision: u32,
    /// In service and meets the constraints.
    pub eligible: bool,
    /// The app's replicas there, in the class of one app; those that are leaving or on lost nodes do not count.
    pub replicas: u32,
}

/// Nodes with the same value of the spread label.
#[derive(Clone, Debug, Default)]
pub struct Zone {
    pub labelled: bool,
    pub tree: CandidateTree,
    /// Eligible nodes.
    pub eligible: u32,
    /// Replicas of the app, in the class of one app.
    pub replicas: u32,
}

#[derive(Clone, Debug, Default)]
pub struct ClassCache {
    classes: BTreeMap<ClassKey, EquivalenceClass>,
    clock: u64,
}

/// Leaves of all classes together: about 40 MiB, or 26 classes of 10,000 nodes. More would gain little, because heartbeats
/// change all leaves within a second.
const MAX_LEAVES: usize = 1 << 18;

impl ClassCache {
    /// Drops the class of an app whose rules changed.
    pub fn remove_app(&mut self, app: AppId) {
        self.classes.retain(|key, _| key.app != Some(app));
    }

    /// Takes a class out, or returns an empty one. Return it with `put`.
    pub fn take(&mut self, key: &ClassKey) -> EquivalenceClass {
        self.clock += 1;
        EquivalenceClass { last_used: self.clock, ..self.classes.remove(key).unwrap_or_default() }
    }

    /// Stores a class, and drops the least recently used one when there are too many.
    pub fn put(&mut self, key: ClassKey, class: EquivalenceClass) {
        let leaves = class.entries.len().max(1);
        self.classes.insert(key, class);
        if self.classes.len() * leaves > MAX_LEAVES && self.classes.len() > 1 {
            let oldest = self.classes.iter().min_by_key(|(_, class)| class.last_used).map(|(key, _)| key.clone());
            oldest.and_then(|key| self.classes.remove(&key));
        }
    }
}

impl EquivalenceClass {
    pub fn clear(&mut self) {
        *self = Self { last_used: self.last_used, ..Self::default() };
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn entry(&self, node: NodeId) -> Option<ClassEntry> {
        self.entries.get(node.0 as usize).copied().flatten()
    }

    /// Returns the node's entry, after adding the node to the zone if it is new there.
    pub fn entry_in_zone(&mut self, node: NodeId, zone: u32) -> ClassEntry {
        let at = node.0 as usize;
        if self.entries.len() <= at {
            self.entries.resize(at + 1, None);
        }
        self.entries[at].unwrap_or_else(|| {
            let leaf = self.zones[zone as usize].tree.push(node);
            let leaf = u32::try_from(leaf).expect("there are as many leaves as nodes");
            ClassEntry { zone, leaf, node_revision: 0, eligible: false, replicas: 0 }
        })
    }

    /// Stores whether a node is eligible.
    pub fn set_eligible(&mut self, node: NodeId, entry: ClassEntry, eligible: bool, counts_levels: bool) -> ClassEntry {
        let zone = &mut self.zones[entry.zone as usize];
        zone.eligible = zone.eligible + u32::from(eligible) - u32::from(entry.eligible);
        if counts_levels {
            self.move_level(entry.eligible.then_some(entry.replicas), eligible.then_some(entry.replicas));
        }
        let entry = ClassEntry { eligible, ..entry };
        self.entries[node.0 as usize] = Some(entry);
        entry
    }

    /// Stores a node's entry and its key in the tree; `EXCLUDED` for a node that may not take a replica.
    pub fn set(&mut self, node: NodeId, entry: ClassEntry, counts_levels: bool, (key, free): (Key, Resources)) {
        let before = self.entries[node.0 as usize].map_or(0, |old| old.replicas);
        if entry.replicas != before && counts_levels {
            self.move_level(entry.eligible.then_some(before), entry.eligible.then_some(entry.replicas));
        }
        let zone = &mut self.zones[entry.zone as usize];
        zone.replicas = zone.replicas + entry.replicas - before;
        zone.tree.set(entry.leaf as usize, key, free);
        self.entries[node.0 as usize] = Some(entry);
    }

    /// Removes a node that left the cluster or its zone.
    pub fn remove(&mut self, node: NodeId) {
        let Some(entry) = self.entries.get_mut(node.0 as usize).and_then(Option::take) else {
            return;
        };
        let zone = &mut self.zones[entry.zone as usize];
        zone.eligible -= u32::from(entry.eligible);
        zone.replicas -= entry.replicas;
        zone.tree.set(entry.leaf as usize, EXCLUDED, Default::default());
        self.move_level(entry.eligible.then_some(entry.replicas), None);
    }

    fn move_level(&mut self, from: Option<u32>, to: Option<u32>) {
        if from == to {
            return;
        }
        if let Some(count) = from.and_then(|from| self.levels.get_mut(&from)) {
            *count -= 1;
        }
        if let Some(from) = from.filter(|from| self.levels.get(from) == Some(&0)) {
            self.levels.remove(&from);
        }
        if let Some(to) = to {
            *self.levels.entry(to).or_default() += 1;
        }
    }

    /// Returns the fewest replicas on an eligible node, if the class counts levels.
    pub fn lowest_level(&self) -> Option<u32> {
        self.levels.first_key_value().map(|(replicas, _)| *replicas)
    }

    /// Returns the zone of a label's value, after adding it if it is new.
    pub fn zone_for(&mut self, value: Option<&str>) -> u32 {
        let known = match value {
            Some(value) => self.zone_by_value.get(value).copied(),
            None => self.unlabelled_zone,
        };
        let zone = known.unwrap_or_else(|| {
            let next = self.zones.len();
            self.zones.push(Zone { labelled: value.is_some(), ..Zone::default() });
            match value {
                Some(value) => drop(self.zone_by_value.insert(value.to_owned(), next)),
                None => self.unlabelled_zone = Some(next),
            }
            next
        });
        u32::try_from(zone).expect("there are at most as many zones as nodes")
    }

    pub fn zone_of(&self, node: NodeId) -> Option<usize> {
        self.entry(node).map(|entry| entry.zone as usize)
    }

    /// Only for nodes that a tree of this class named.
    pub fn leaf_of(&self, node: NodeId) -> usize {
        self.entry(node).expect("each node in a tree has an entry").leaf as usize
    }

    /// Returns the number of eligible nodes.
    pub fn eligible(&self) -> u32 {
        self.zones.iter().map(|zone| zone.eligible).sum()
    }
}
