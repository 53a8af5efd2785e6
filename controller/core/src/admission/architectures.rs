//! Checks the architectures of an image against those of the cluster.

use bellows_types::{AppSpec, Architecture};

use crate::context::ClusterView;
use crate::model::command::Refusal;

/// Returns a notice if no node or pool can run the app's image, because such a node may still join.
///
/// Fails if the app can run now: a rollout that stops the old replicas first would leave none.
pub(super) fn check(view: &ClusterView<'_>, spec: &AppSpec) -> Result<Option<String>, Refusal> {
    let present = view.architectures();
    let can_run = |spec: &AppSpec| present.iter().any(|architecture| spec.runs_on(*architecture));
    if present.is_empty() || can_run(spec) || view.may_miss_replicas() {
        return Ok(None);
    }
    let (offered, wanted) =
        (Architecture::list(spec.template.main.image_manifests.architectures()), Architecture::list(present.clone()));
    let problem = format!(
        "image {} is only for {offered}, but the cluster's nodes are {wanted}; build it for linux/{wanted}, or add an {offered} node",
        spec.template.main.image
    );
    match view.model.app_named(spec).is_some_and(|app| can_run(&app.serving().spec)) {
        true => Err(Refusal::Conflict(problem)),
        false => Ok(Some(problem)),
    }
}
