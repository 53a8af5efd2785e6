//! Takes in the results of requests: for the views, as evidence about a new revision, and as news of ejected replicas.

use bellows_types::outcomes::ReplicaOutcomes;
use bellows_types::{AppId, Reason};

use crate::context::{EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::model::App;
use crate::plan::replacements;
use crate::state::replica::{Replica, ReplicaSlot};

pub(super) fn take_in(ctx: &mut LeaderContext<'_>, app: AppId, outcomes: ReplicaOutcomes) {
    let Some(declared) = ctx.model.apps.get(&app) else { return };
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };
    let Some(&slot) = status.replicas.get(&outcomes.replica) else { return };
    let revision = ctx.state.replicas.at(slot).revision;
    status.outcomes.add(ctx.now, outcomes.replica, revision, outcomes.counts);

    if status.release.previous.is_some() && declared.current.runs_like(revision) {
        return add_evidence(ctx, declared, outcomes);
    }
    status.outcomes.of_good_revision.add(outcomes.counts);
    if status.release.compared_since.is_some() {
        status.release.of_previous.add(outcomes.counts);
    }
    if outcomes.is_ejected {
        note_ejection(ctx, slot);
    }
    if outcomes.needs_replacement {
        replacements::replace_failing(ctx, slot);
    }
}

fn add_evidence(ctx: &mut LeaderContext<'_>, declared: &App, outcomes: ReplicaOutcomes) {
    // An ingress can compare a failure only while the previous revision gets requests too.
    let is_alone = !declared.is_on_trial();
    let failed = outcomes.counts.failed;
    let (failures, successes) = if is_alone {
        (failed, outcomes.counts.successes())
    } else {
        (outcomes.compared_failures, outcomes.compared_successes)
    };

    let Some(status) = ctx.state.apps.get_mut(&declared.id) else { return };
    let check = &mut status.release;
    check.latest.add(outcomes.counts);
    check.totals.add(outcomes.counts);
    check.compared_failures = check.compared_failures.saturating_add(outcomes.compared_failures);
    if failed > 0 {
        check.failed_at = Some(ctx.now);
    }
    check.evidence.add_batch(failures, successes, status.outcomes.of_good_revision.failure_probability());
    if failures > 0 || failed > 0 {
        ctx.state.to_plan.insert(declared.id);
    }
}

fn note_ejection(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let Replica { id, app, node, .. } = *ctx.state.replicas.at(slot);
    let Some(record) = ctx.state.apps.get_mut(&app).and_then(|status| status.outcomes.by_replica.get_mut(&id)) else {
        return;
    };
    let is_news = !record.was_ejected_lately(ctx.now);
    record.ejected_at = Some(ctx.now);
    if is_news {
        let text = "it fails requests that other replicas answer, so it gets only probes until it recovers";
        ctx.emit(EventKind::Parked, EventSubject::replica(app, id, node), Reason::new("ejected", text));
    }
}
