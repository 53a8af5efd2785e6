//! Provides the certificates of routes. `published` decides what the nodes serve, and `orders` gets certificates from the ACME authority.

mod orders;
mod published;

use bellows_types::{AppId, NodeId};

use crate::context::LeaderContext;
use crate::model::acme::{AcmeChange, AcmeHostChange};
use crate::model::command::Change;
use crate::task::{TaskId, TaskResult};

pub use orders::{nodes_without_challenge, obstacle};

pub fn advance(ctx: &mut LeaderContext<'_>) {
    if !ctx.state.has_quorum {
        return;
    }
    if std::mem::take(&mut ctx.state.certificates.outdated) {
        published::update(ctx);
        ctx.state.certificates.next_scan = ctx.now;
        ctx.state.certificates.due = true;
    }
    if std::mem::take(&mut ctx.state.certificates.due) {
        orders::advance_all(ctx);
    }
}

/// Notes whether an app needs certificates. Apps without any cause no further work.
pub fn app_changed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let routes = ctx.model.apps.get(&app).map_or(&[][..], |declared| declared.published_routes());
    let status = &mut ctx.state.certificates;
    status.outdated |= status.apps.remove(&app);
    if routes.iter().any(|route| route.certificate.is_some()) {
        status.apps.insert(app);
        status.outdated = true;
    }
}

pub fn committed(ctx: &mut LeaderContext<'_>, change: &Change) {
    match change {
        // Many of these follow each other when many apps are removed, and none changes what is served or due.
        Change::Acme(AcmeChange::Host(_, AcmeHostChange::Used(_) | AcmeHostChange::Forget)) => return,
        Change::Acme(change) => orders::committed(ctx, change),
        // An operation's start may store a version of a secret.
        Change::SetSecret { .. } | Change::StartOperation(_) | Change::RemoveSecret { .. } => {}
        Change::ApplyApps { secrets, .. } if !secrets.is_empty() => {}
        _ => return,
    }
    ctx.state.certificates.outdated = true;
}

pub fn challenges_served(ctx: &mut LeaderContext<'_>, node: NodeId, version: u64) {
    let status = &mut ctx.state.certificates;
    if version <= status.challenges_version {
        status.confirmed.insert(node, version);
    }
}

/// Takes in a result. Does nothing if the task was not for a certificate.
pub fn task_ended(ctx: &mut LeaderContext<'_>, task: TaskId, result: &TaskResult) {
    let status = &mut ctx.state.certificates;
    if status.reading_task.take_if(|reading| *reading == task).is_some() {
        if let TaskResult::CertificatesRead(readings) = result {
            status.readings.extend(readings.clone());
        }
        status.outdated = true;
    }
    orders::task_ended(ctx, task, result);
}
