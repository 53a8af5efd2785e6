//! Finds an app, and lists its revisions.

use crate::services::Services;
use crate::status::status_of_refusal;
use bellows_core::model::App;
use bellows_core::model::rollout::RolloutPhase;
use bellows_proto::operator::{AppRevision, ListRevisionsResponse};
use tonic::Status;

impl Services {
    pub(crate) async fn find_app(&self, (tenant, name): (String, String)) -> Result<App, Status> {
        let found = self.driver.read(move |core| core.model().find_app(&tenant, &name).cloned()).await?;
        found.map_err(|refusal| status_of_refusal(&refusal))
    }
}

/// `stays` serves while the newest revision cannot start.
pub(crate) fn revisions(app: &App, stays: Option<bellows_types::RevisionNumber>) -> ListRevisionsResponse {
    let serving = stays.unwrap_or(app.serving().number);
    let revisions = app.history().into_iter().map(|one| AppRevision {
        number: one.number.0,
        at_unix_ms: one.at.0,
        by: one.by.clone(),
        serving: one.number == serving && !app.is_stopped_for_run(),
        worked: one.proven,
        waiting: (stays.is_some() || app.rollout == RolloutPhase::Deferred || app.is_stopped_for_run())
            && one.number == app.current.number,
        stopped: matches!(app.rollout, RolloutPhase::Stopped(_)) && one.number == app.current.number,
        // People edit the newest one, which must not drop a volume.
        spec: Some(if one.number == app.current.number { (&*one.spec).into() } else { (&one.as_applied()).into() }),
    });
    ListRevisionsResponse { revisions: revisions.collect(), generation: app.generation.0, wanted: app.wanted }
}
