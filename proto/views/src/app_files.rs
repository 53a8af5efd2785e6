//! Apps as files, and the differences between them.

use bellows_appfile::to_app_file;
use bellows_proto::operator::{AppChanged, ListRevisionsResponse, PrunedApp};
use bellows_proto::types::app_spec::Scale;

use crate::objects::{ChangeView, change};

/// After this time, a diff is still right, but may be longer than necessary.
const DIFF_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(500);

/// Has the number of replicas that `bellows scale` has set.
pub fn current_file(all: &ListRevisionsResponse) -> String {
    let mut spec = all.revisions.first().and_then(|newest| newest.spec.clone()).unwrap_or_default();
    if let Some(Scale::Replicas(replicas)) = &mut spec.scale {
        *replicas = all.wanted;
    }
    to_app_file(&spec)
}

pub fn unified_diff(app: &str, in_cluster: &str, in_file: &str) -> String {
    let [old, new] = ["cluster", "file"].map(|place| format!("{place}/{app}"));
    similar::TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(in_cluster, in_file)
        .unified_diff()
        .header(&old, &new)
        .to_string()
}

pub fn removal(app: &PrunedApp, dry_run: bool) -> Option<ChangeView> {
    let spec = app.spec.as_ref()?;
    let changed = AppChanged { id: app.id, generation: app.generation, changed: true, ..AppChanged::default() };
    let diff = dry_run.then(|| unified_diff(&spec.name, &to_app_file(spec), ""));
    Some(ChangeView { dry_run, diff, removed: true, ..change(changed, &spec.tenant, &spec.name) })
}
