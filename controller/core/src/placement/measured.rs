//! Corrects the declared memory of apps with standby replicas by what they were measured to need.
//!
//! An app may use more than it declares, up to its limit. Each wake causes a start in the background, so standby would fill a node
//! beyond its memory if these starts counted as declared.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bellows_types::app::AppSpec;
use bellows_types::report::{StandbyReport, memory_pressure_threshold};
use bellows_types::units::{Bytes, Millis, Resources};

use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::model::Revision;
use crate::state::node::NodeStatus;
use crate::state::replica::Replica;

/// What even an empty node uses, for example for prepared containers. An app that reserves the whole node must still fit.
const NODE_OVERHEAD: Bytes = Bytes(32 << 20);
/// Measurements leave out a program's code and the kernel's memory for it. Without a margin, the trials of many apps would leave no room for those.
const MAX_TRIAL_MARGIN: Bytes = Bytes(64 << 20);
/// A start in the background keeps its [`unmeasured_reservation`] for this long.
const UNMEASURED_START: Millis = Millis(30_000);

pub fn start_memory(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Option<Bytes> {
    view.state.apps.get(&app)?.standby.start_memory_of(revision.digest)
}

/// Returns what a replica will need after its start. Until a revision is measured, an earlier one is the best estimate.
fn expected_memory(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Option<Bytes> {
    let (_, measured) = view.state.apps.get(&app)?.standby.start_memory?;
    Some(measured.min(memory_limit(&revision.spec)))
}

fn with_trial_margin(view: &ClusterView<'_>, app: AppId, revision: &Revision, expected: Bytes) -> Bytes {
    let is_trial = view.model.apps.get(&app).is_some_and(|declared| declared.serving().number != revision.number);
    let with_margin = (expected + Bytes(expected.0 / 2).min(MAX_TRIAL_MARGIN)).min(memory_limit(&revision.spec));
    // An app that nearly fills its node must still get new revisions.
    let has_margin = is_trial && view.state.nodes().any(|(_, node)| with_margin <= node.facts.capacity.memory);
    if has_margin { with_margin } else { expected }
}

/// Returns a warning if a replica has more memory than its limit. The kernel does not count the part in swap.
pub fn limit_warning(spec: &AppSpec, report: &StandbyReport) -> Option<String> {
    let size = awake_size(report);
    let limit = memory_limit(spec);
    (size > limit).then(|| {
        format!("it has {size} in memory and swap, and is killed if it reads more than its limit of {limit} back; raise `resources.memory_limit`")
    })
}

fn awake_size(report: &StandbyReport) -> Bytes {
    report.reserved.memory + report.needed_to_wake.memory
}

fn memory_limit(spec: &AppSpec) -> Bytes {
    spec.limits.memory_limit.unwrap_or(spec.resources.memory)
}

/// Returns the resources by which new replicas of a revision are placed.
pub fn placed_resources(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Resources {
    let declared = revision.spec.resources;
    let measured = expected_memory(view, app, revision).filter(|_| revision.spec.standby().is_some());
    let measured = measured.map(|expected| with_trial_margin(view, app, revision, expected));
    Resources { memory: declared.memory.max(measured.unwrap_or_default()), ..declared }
}

/// Returns the revision's spec with [`placed_resources`].
pub fn placed_spec<'r>(view: &ClusterView<'_>, app: AppId, revision: &'r Revision) -> Cow<'r, AppSpec> {
    let (spec, resources) = (revision.spec.as_ref(), placed_resources(view, app, revision));
    if resources == spec.resources { Cow::Borrowed(spec) } else { Cow::Owned(AppSpec { resources, ..spec.clone() }) }
}

/// Returns what is set aside for a start in the background whose need is not known: up to its limit, as far as the node has room.
pub fn unmeasured_reservation(spec: &AppSpec, node: &NodeStatus) -> Resources {
    reservation_up_to(memory_limit(spec), spec, node)
}

/// Returns what a start in the background keeps of its reservation. One that never ends must not keep other apps out of standby.
pub fn still_set_aside(view: &ClusterView<'_>, replica: &Replica) -> Resources {
    let declared = view.model.apps.get(&replica.app).filter(|_| replica.observed.running_for >= UNMEASURED_START);
    let Some(declared) = declared else { return replica.resources };
    let expected = placed_resources(view, replica.app, declared.serving()).memory;
    Resources { memory: expected.min(replica.resources.memory), ..replica.resources }
}

/// Returns the declared resources, with more memory as far as the node has room.
pub fn reservation_up_to(memory: Bytes, spec: &AppSpec, node: &NodeStatus) -> Resources {
    Resources { memory: spec.resources.memory.max(memory.min(node.free().memory)), ..spec.resources }
}

/// Rejects nodes by their measured memory.
#[derive(Clone, Copy, Debug)]
pub struct UnusedMemoryFilter {
    pub expected_memory: Option<Bytes>,
}

impl UnusedMemoryFilter {
    /// Also counts what earlier replicas have grown to. That may be too much, so it never delays a start for requests.
    pub fn for_background(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Self {
        let reported = view.state.apps.get(&app).and_then(|status| status.standby.replacement_memory);
        let has_volume = !revision.spec.mounts.volumes.is_empty();
        let grown = reported.filter(|(digest, _)| has_volume || *digest == revision.digest);
        let grown = grown.map(|(_, memory)| memory.min(memory_limit(&revision.spec)));
        let known = expected_memory(view, app, revision).max(grown);
        Self { expected_memory: known.or_else(|| smallest_grown_size(view, app)) }
    }

    /// Lets a replica use reservations that are not in use, as without standby, when its measured memory fits on no node.
    /// Returns `None` if the revision is placed by what it declares anyway.
    pub fn for_overcommit(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Option<Self> {
        let placed = placed_resources(view, app, revision);
        (placed != revision.spec.resources).then(|| Self { expected_memory: expected_memory(view, app, revision) })
    }

    /// Returns whether the memory is really free, whatever the replicas on the node declare, and the agent would not end the replica at once.
    pub fn fits(self, view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> bool {
        let Some(node) = view.state.node(node) else { return false };
        let capacity = node.facts.capacity.memory;
        // An app that reserves a whole node must be able to start once, so that it is measured.
        let unmeasured = if node.replicas.is_empty() { Bytes(0) } else { spec.resources.memory };
        let fits_beside = |used: Bytes| {
            used + spec.resources.memory <= capacity + NODE_OVERHEAD
                && used + self.expected_memory.unwrap_or(unmeasured) <= memory_pressure_threshold(capacity)
        };
        let used = node.measured.used.memory + node.unmeasured.memory;
        let replicas = node.replicas.values().map(|slot| view.state.replicas.at(*slot));
        // The first test saves the sum on full nodes.
        fits_beside(used) && fits_beside(replicas.fold(used, |sum, replica| sum + still_in_swap(replica)))
    }
}

/// Returns an estimate for an app whose replicas have all started for service.
fn smallest_grown_size(view: &ClusterView<'_>, app: AppId) -> Option<Bytes> {
    let ids = &view.state.apps.get(&app)?.standby.replicas;
    ids.iter().filter_map(|id| grown_size(view.state.replicas.get(*id)?)).min()
}

/// Returns the memory and swap of a replica in service. Reports tell that only for one that is larger than it declares.
fn grown_size(replica: &Replica) -> Option<Bytes> {
    let size = awake_size(&replica.standby.as_ref()?.report);
    (!replica.is_standby() && size > replica.declared_resources().memory).then_some(size)
}

/// Returns what a woken replica may still read back.
fn still_in_swap(replica: &Replica) -> Bytes {
    grown_size(replica).unwrap_or_default() - replica.observed.used.memory
}

/// Returns the nodes where a wake of the app will not happen soon, and what each must free beyond what it is freeing already.
///
/// A start there would not fit either, even if the declared resources say so. Nodes on which it would are left out.
pub fn delayed_wakes(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> BTreeMap<NodeId, Resources> {
    let ids = view.state.apps.get(&app).into_iter().flat_map(|status| &status.standby.replicas);
    let replicas = ids.filter_map(|id| view.state.replicas.get(*id));
    let delayed = replicas
        .filter(|one| one.has_delayed_wake() && one.counts().standby > 0 && !has_outgrown_node(one, spec.resources));
    delayed.filter_map(|replica| Some((replica.node, replica.standby.as_ref()?.report.shortage))).collect()
}

/// Returns whether a replica has grown so much that its node has room for a new one, but not for its wake.
pub fn has_outgrown_node(replica: &Replica, new_one: Resources) -> bool {
    replica.standby.as_ref().is_some_and(|standby| {
        let shortage = standby.report.shortage;
        let room = standby.report.needed_to_wake - shortage;
        shortage.memory.0 > 0 && shortage.cpu.0 == 0 && new_one.memory <= room.memory
    })
}
