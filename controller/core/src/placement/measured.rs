//! Corrects the declared memory of apps by what their replicas were measured to need.
//!
//! Each app has one measurement, its peak. It counts for apps without `resources.memory`, and for apps with standby
//! replicas. Each wake causes a start in the background, so standby would fill a node beyond its memory if these starts
//! counted as declared.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bellows_types::app::AppSpec;
use bellows_types::report::{StandbyReport, memory_pressure_threshold};
use bellows_types::units::{Bytes, Millis, Resources};

use crate::autoscale::quota::replica_size;
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::model::{App, MemoryPeak, Model, Revision};
use crate::state::node::NodeStatus;
use crate::state::replica::Replica;

/// What even an empty node uses, for example for prepared containers. An app that reserves the whole node must still fit.
const NODE_OVERHEAD: Bytes = Bytes(32 << 20);
/// Measurements leave out a program's code and the kernel's memory for it. Without a margin, the trials of many apps would leave no room for those.
const MAX_TRIAL_MARGIN: Bytes = Bytes(64 << 20);
/// A start in the background keeps its [`unmeasured_reservation`] for this long.
const UNMEASURED_START: Millis = Millis(30_000);
/// The margin above measured memory. The Vertical Pod Autoscaler of Kubernetes has the same.
const MARGIN_PERCENT: u64 = 15;
/// Measured reservations are rounded up to this, so that they change rarely.
const RESERVATION_STEP: u64 = 4 << 20;

/// Returns whether the leader lets reservations follow the app's peak. With standby, the peak only places new replicas:
/// their agents then compute the reservations, because a part of the memory is in swap.
pub fn follows_peak(spec: &AppSpec) -> bool {
    spec.measures_memory && spec.standby().is_none()
}

/// Returns the app whose peak counts: the runs of a job share one. A migration or a command says nothing about its
/// service.
pub fn measured_app<'a>(model: &'a Model, declared: &'a App) -> &'a App {
    let parent = declared.run.as_ref().and_then(|run| model.apps.get(&run.app));
    parent.filter(|parent| parent.current.spec.job().is_some()).unwrap_or(declared)
}

pub fn peak_of(view: &ClusterView<'_>, declared: &App) -> Option<MemoryPeak> {
    view.state.apps.get(&declared.id).and_then(|status| status.memory.peak).or(declared.memory_peak)
}

/// Returns the reservation for a replica that needs this much.
pub fn with_margin(spec: &AppSpec, needed: Bytes) -> Bytes {
    let bytes = (needed.0 + needed.0 / 100 * MARGIN_PERCENT).next_multiple_of(RESERVATION_STEP);
    Bytes(bytes).min(spec.memory_limit()).max(spec.resources().memory)
}

/// Returns what each replica of an app reserves for the app's peak.
pub fn peak_reservation(view: &ClusterView<'_>, declared: &App, spec: &AppSpec) -> Bytes {
    let peak = peak_of(view, measured_app(view.model, declared)).unwrap_or_default().bytes.min(spec.memory_limit());
    let peak = share_of_quota(view, declared).map_or(peak, |share| share.min(peak));
    let reservation = with_margin(spec, peak);
    // An app that nearly fills its node must still get replicas.
    let fits = || view.state.nodes().any(|(_, node)| reservation <= node.facts.capacity.memory);
    if reservation == spec.resources().memory || fits() { reservation } else { peak.max(spec.resources().memory) }
}

/// Returns what a quota counts for a replica, and its part of the unused rest. Quotas do not count peaks, so a tenant
/// could otherwise reserve the whole cluster with them.
fn share_of_quota(view: &ClusterView<'_>, declared: &App) -> Option<Bytes> {
    let tenant = &declared.current.spec.tenant;
    let limit = view.model.access.quotas.get(tenant)?.memory?;
    let used = view.state.quotas.of(tenant).all;
    let rest = u128::from(limit.0).saturating_sub(used.memory()) / used.replicas().max(1);
    Some(replica_size(view, declared).memory + Bytes(u64::try_from(rest).ok()?))
}

/// Returns the memory by which a new replica is placed if that follows the app's peak, and otherwise zero.
pub fn memory_by_peak(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Bytes {
    if follows_peak(&revision.spec) { placed_resources(view, app, revision).memory } else { Bytes(0) }
}

/// Returns whether the app's peak is that of this revision.
pub fn is_measured(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> bool {
    let peak = view.model.apps.get(&app).and_then(|declared| peak_of(view, declared));
    peak.is_some_and(|peak| revision.runs_like(peak.revision))
}

/// Returns what a replica will need after its start. Until a revision is measured, an earlier one is the best estimate.
fn expected_memory(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Option<Bytes> {
    Some(peak_of(view, view.model.apps.get(&app)?)?.bytes.min(revision.spec.memory_limit()))
}

fn with_trial_margin(view: &ClusterView<'_>, app: AppId, revision: &Revision, expected: Bytes) -> Bytes {
    let is_trial = view.model.apps.get(&app).is_some_and(|declared| declared.serving().number != revision.number);
    let larger = (expected + Bytes(expected.0 / 2).min(MAX_TRIAL_MARGIN)).min(revision.spec.memory_limit());
    // An app that nearly fills its node must still get new revisions.
    let has_margin = is_trial && view.state.nodes().any(|(_, node)| larger <= node.facts.capacity.memory);
    if has_margin { larger } else { expected }
}

/// Returns a warning if a replica has more memory than its limit. The kernel does not count the part in swap.
pub fn limit_warning(spec: &AppSpec, report: &StandbyReport) -> Option<String> {
    let size = awake_size(report);
    let limit = spec.memory_limit();
    (size > limit).then(|| {
        format!("it has {size} in memory and swap, and is killed if it reads more than its limit of {limit} back; raise `resources.memory_limit`")
    })
}

fn awake_size(report: &StandbyReport) -> Bytes {
    report.reserved.memory + report.needed_to_wake.memory
}

/// Returns the resources by which new replicas of a revision are placed.
pub fn placed_resources(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Resources {
    let spec = &revision.spec;
    let measured = if follows_peak(spec) {
        view.model.apps.get(&app).map(|declared| peak_reservation(view, declared, spec))
    } else {
        let expected = spec.standby().and_then(|_| expected_memory(view, app, revision));
        expected.map(|expected| with_trial_margin(view, app, revision, expected))
    };
    spec.resources().with_memory_of_at_least(measured.unwrap_or_default())
}

/// Returns the revision's spec with [`placed_resources`], for the node that has its files if there is one.
pub fn placed_spec<'r>(view: &ClusterView<'_>, app: AppId, revision: &'r Revision) -> Cow<'r, AppSpec> {
    let (spec, resources) = (revision.spec.as_ref(), placed_resources(view, app, revision));
    let is_as_declared = resources == spec.resources();
    let sized = if is_as_declared { Cow::Borrowed(spec) } else { Cow::Owned(spec.clone().with_resources(resources)) };
    super::layers::with_files(view, app, revision, sized)
}

/// Returns what is set aside for a start in the background whose need is not known: up to its limit, as far as the node has room.
pub fn unmeasured_reservation(spec: &AppSpec, node: &NodeStatus) -> Resources {
    reservation_up_to(spec.memory_limit(), spec, node)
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
    spec.resources().with_memory_of_at_least(memory.min(node.free().memory))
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
        let has_volume = !revision.spec.volumes().is_empty();
        let grown = reported.filter(|(digest, _)| has_volume || *digest == revision.digest);
        let grown = grown.map(|(_, memory)| memory.min(revision.spec.memory_limit()));
        let known = expected_memory(view, app, revision).max(grown);
        Self { expected_memory: known.or_else(|| smallest_grown_size(view, app)) }
    }

    /// Lets a replica use reservations that are not in use, as without standby, when its measured memory fits on no node.
    /// Returns `None` if the revision is placed by what it declares anyway, or has no standby replicas.
    pub fn for_overcommit(view: &ClusterView<'_>, app: AppId, revision: &Revision) -> Option<Self> {
        revision.spec.standby()?;
        let placed = placed_resources(view, app, revision);
        (placed != revision.spec.resources()).then(|| Self { expected_memory: expected_memory(view, app, revision) })
    }

    /// Returns whether the memory is really free, whatever the replicas on the node declare, and the agent would not end the replica at once.
    pub fn fits(self, view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> bool {
        let Some(node) = view.state.node(node) else { return false };
        let capacity = node.facts.capacity.memory;
        // An app that reserves a whole node must be able to start once, so that it is measured.
        let unmeasured = if node.replicas.is_empty() { Bytes(0) } else { spec.resources().memory };
        let fits_beside = |used: Bytes| {
            used + spec.resources().memory <= capacity + NODE_OVERHEAD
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
        .filter(|one| one.has_delayed_wake() && one.counts().standby > 0 && !has_outgrown_node(one, spec.resources()));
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
