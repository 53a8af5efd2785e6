//! Marks replicas that are needed only if demand returns. Ingresses send them fewer requests, so that they are idle when the count
//! falls. All others share the load.

use std::collections::BTreeSet;

use super::victims::future_victims;
use crate::context::LeaderContext;
use crate::ids::{AppId, ReplicaId};

pub fn mark(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let count = status.scaling.as_ref().map_or(0, |scaling| scaling.surplus);
    if count == 0 && status.surplus.is_empty() {
        return;
    }
    let before = std::mem::take(&mut status.surplus);
    // Canaries carry a part of the load, and of the surplus.
    let replicas = status.counts.current + status.counts.canary;
    let count = u64::from(count) * u64::from(status.counts.current) / u64::from(replicas.max(1));
    let victims = future_victims(&ctx.view(), app, count as usize);
    let marked: BTreeSet<ReplicaId> = victims.into_iter().map(|slot| ctx.state.replicas.at(slot).id).collect();
    for id in before.symmetric_difference(&marked) {
        if let Some(slot) = ctx.state.replicas.find(*id) {
            ctx.state.change(slot, |replica| replica.surplus = marked.contains(id));
        }
    }
    if let Some(status) = ctx.state.apps.get_mut(&app) {
        status.surplus = marked;
    }
}
