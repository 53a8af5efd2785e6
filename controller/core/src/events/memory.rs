//! Takes in the memory that the replicas of a node need, and records each app's peak for later leaders.

use bellows_types::{AppId, Bytes, NodeId, RevisionNumber};

use crate::autoscale::quota::note_present_use;
use crate::context::LeaderContext;
use crate::model::App;
use crate::model::command::Change;
use crate::placement::measured::{measured_app, peak_of};
use crate::plan::reservations;
use crate::state::memory::MemorySample;
use crate::state::replica::ReplicaCounts;

/// Call it after all reports of a message, and so before anything is placed in the capacity of ended replicas.
pub fn reported(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let mut apps: Vec<AppId> = ctx.view().replicas_of_node(node).map(|replica| replica.app).collect();
    apps.dedup();
    let model = ctx.model;
    let mut has_measured_app = false;
    for declared in apps.iter().filter_map(|app| model.apps.get(app)) {
        note_present_use(ctx, declared.id);
        has_measured_app |= measures_memory(declared);
        follow_peak(ctx, declared);
    }
    if has_measured_app {
        reservations::follow_use(ctx, node);
    }
}

fn measures_memory(declared: &App) -> bool {
    declared.revisions().any(|revision| revision.spec.measures_memory)
}

/// Returns what each replica needs, and the revision of all measured replicas. Returns `None` if that is not known, or
/// if the app is placed by what it declares.
fn measure(declared: &App, owner: &App, counts: ReplicaCounts) -> Option<(Bytes, Option<RevisionNumber>)> {
    // The present use of an app with standby says little, because a part of its memory is in swap.
    let serving = declared.serving();
    if serving.spec.standby().is_some() {
        return Some((counts.memory_after_start()?, Some(serving.number)));
    }
    let bytes = Some(counts.memory_of_each()).filter(|bytes| measures_memory(declared) && *bytes > Bytes(0))?;
    let is_rolling_out = owner.fallback().is_some() || counts.outdated > 0;
    Some((bytes, (!is_rolling_out).then_some(owner.current.number)))
}

fn follow_peak(ctx: &mut LeaderContext<'_>, declared: &App) {
    let view = ctx.view();
    let owner = measured_app(ctx.model, declared);
    let status = view.state.apps.get(&declared.id);
    let Some((bytes, revision)) = status.and_then(|status| measure(declared, owner, status.counts)) else { return };
    let before = peak_of(&view, owner).unwrap_or_default();

    // Time without replicas does not count, so the peak stays while an app is at zero.
    let memory = &mut ctx.state.apps.entry(owner.id).or_default().memory;
    let elapsed = (ctx.now - memory.measured_at).min(ctx.limits.node_late_after);
    let sample = MemorySample { bytes, revision, elapsed };
    let peak = before.following(sample, !owner.current.runs_like(before.revision));
    memory.peak = Some(peak);
    memory.measured_at = ctx.now;

    // A peak whose reservation is the default one is not worth an entry in the log. Nor is that of an app with standby
    // and declared memory: its agents report the same measurement to the next leader.
    let is_large = peak.bytes.0 * 2 > owner.current.spec.resources().memory.0;
    let is_recorded = owner.run.is_none() && measures_memory(declared);
    if is_recorded && owner.memory_peak.map_or(is_large, |recorded| peak.differs_from(recorded)) {
        ctx.state.peaks_to_record.insert(owner.id, peak);
    }
}

/// Proposes the changed peaks in one batch. The next measurement repeats one that was dropped.
pub fn record(ctx: &mut LeaderContext<'_>) {
    if !ctx.state.peaks_to_record.is_empty() && ctx.state.has_quorum {
        let peaks = std::mem::take(&mut ctx.state.peaks_to_record);
        ctx.propose(Change::RecordMemory { peaks });
    }
}
