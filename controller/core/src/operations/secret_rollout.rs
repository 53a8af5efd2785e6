//! Gives each app of a secret a revision with its newest version. The planner then replaces or signals the replicas.

use super::Next;
use crate::context::ClusterView;
use crate::model::command::{AppDeclaration, Change};
use crate::model::operations::OperationPhase;
use crate::model::{App, split_key};

pub(super) fn next(view: &ClusterView<'_>, key: &str) -> Next {
    let releases = releases(view, key);
    if releases.is_empty() { Next::Enter(OperationPhase::Succeeded) } else { Next::Propose(releases) }
}

/// Returns one change for each app, so that an app that is changed meanwhile does not delay the others.
pub fn releases(view: &ClusterView<'_>, key: &str) -> Vec<Change> {
    let Some(newest) = view.model.newest_secret(key) else { return Vec::new() };
    let release = |app: &App| {
        let mut spec = app.with_wanted(*app.current.spec.clone());
        spec.set_secret_version(split_key(key).1, newest.version);
        let digest = (view.rules.spec_digest)(&spec);
        AppDeclaration { spec: Box::new(spec), digest, expected: Some(app.generation) }.into()
    };
    view.model.apps_behind_secret(key).map(release).collect()
}
