//! Computes the memory that counts as load. What a replica needs without work does not: more replicas would not lower it.

use bellows_types::app::{Autoscaling, ScalingPolicy};
use bellows_types::units::{Bytes, Millis, Permille};

use crate::context::ClusterView;
use crate::input::Activity;
use crate::model::App;
use crate::state::app::AppStatus;
use crate::state::cluster::ClusterState;
use crate::state::replica::{ObservedReplica, ReplicaRole};

/// Above this number of replicas all memory counts as load, because a scan would cost too much.
const MAX_SCANNED: u32 = 10_000;
/// An earlier measurement may be from the start.
const MEASURED_AFTER: Millis = Millis(1_000);

/// Remembers the least memory that an idle replica of the serving revision has used. It starts again when added replicas have risen above the
/// target as well, for example by filling a cache.
pub(super) fn note_idle_memory(state: &mut ClusterState, declared: &App, bounds: &Autoscaling) {
    let Some(most) = memory_target(bounds).map(|target| target_bytes(declared.current.spec.resources().memory, target))
    else {
        return;
    };
    let Some(status) = state.apps.get_mut(&declared.id) else { return };
    let Some(scaling) = status.scaling.as_mut().filter(|_| status.counts.measured <= MAX_SCANNED) else { return };
    let revision = declared.serving().number;
    let replicas = status.replicas.values().map(|slot| state.replicas.at(*slot));
    // After a wake, a replica has only the pages that it has used since.
    let current = replicas
        .filter(|replica| replica.role == ReplicaRole::Current && replica.standby.is_none())
        .map(|replica| &replica.observed);
    let started: Vec<&ObservedReplica> = current.filter(|observed| has_started(observed)).collect();
    let least = started.iter().filter(|observed| is_idle(observed)).map(|observed| observed.used.memory).min();
    let starts_again =
        least.is_some() && started.len() > 1 && started.iter().all(|observed| observed.used.memory > most);
    let known = scaling.idle_memory.filter(|(of, _)| *of == revision && !starts_again).map(|(_, memory)| memory);
    scaling.idle_memory = least.into_iter().chain(known).min().map(|least| (revision, least));
}

pub fn memory_target(bounds: &Autoscaling) -> Option<Permille> {
    bounds.policies.iter().find_map(|policy| match policy {
        ScalingPolicy::Memory { target } => Some(*target),
        _ => None,
    })
}

fn is_idle(observed: &ObservedReplica) -> bool {
    matches!(observed.activity, Activity::Idle { .. }) && observed.used.memory > Bytes(0)
}

fn has_started(observed: &ObservedReplica) -> bool {
    observed.ready && observed.ready_after.is_some_and(|after| observed.running_for >= after + MEASURED_AFTER)
}

pub fn target_bytes(declared: Bytes, target: Permille) -> Bytes {
    Bytes(declared.0 / 1_000 * u64::from(target.0))
}

/// Returns the memory of an idle replica, if that alone is above the target.
pub fn idle_memory_above(status: &AppStatus, most: Bytes) -> Option<Bytes> {
    status.scaling.as_ref()?.idle_memory.map(|(_, memory)| memory).filter(|memory| *memory > most)
}

/// Returns the memory that fewer replicas would have to hold. An idle replica's memory ends with it, unless it is above the target.
pub(crate) fn memory_load(view: &ClusterView<'_>, status: &AppStatus, declared: Bytes, target: Permille) -> Bytes {
    let most = target_bytes(declared, target);
    if idle_memory_above(status, most).is_some() {
        return Bytes(0);
    }
    if status.counts.measured > MAX_SCANNED {
        return status.counts.used_memory;
    }
    let replicas = status.replicas.values().map(|slot| view.state.replicas.at(*slot));
    let started =
        replicas.filter(|replica| has_started(&replica.observed) && !replica.is_stopping() && replica.is_awake());
    let loaded = started
        .map(|replica| &replica.observed)
        .filter(|observed| matches!(observed.activity, Activity::Busy { .. }) || observed.used.memory > most);
    loaded.fold(Bytes(0), |sum, observed| sum + observed.used.memory)
}
