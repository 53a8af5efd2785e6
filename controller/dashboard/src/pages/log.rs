//! The log of an app.

use bellows_core::Core;
use bellows_core::model::grant::AccessAction;
use bellows_types::{AppId, NodeId, ReplicaId};
use futures_util::future::join_all;
use maud::html;
use tonic::Status;

use super::PageParts;
use super::parts::needs_login;
use super::view::PageView;

/// Each one is a call to an agent.
const MAX_REPLICAS: usize = 5;

impl PageView<'_> {
    pub(super) async fn app_log(&self) -> Result<PageParts, Status> {
        let (app, title) = (self.named_app().await?.id, format!("App {}", self.get("name")));
        if !self.has_action(AccessAction::Logs) {
            return Ok(PageParts::new(title, html! { (self.app_tabs()) (needs_login()) }));
        }
        let replicas = self.read(move |core| newest_replicas(core, app)).await?;
        let logs =
            join_all(replicas.iter().map(async |(id, node)| self.log(&format!("Replica {id}"), *node, *id).await));
        let logs = logs.await;
        let body = html! {
            (self.app_tabs())
            @if logs.is_empty() { p.card.empty { "No replica has run yet." } }
            @for log in logs { (log) }
        };
        Ok(PageParts::new(title, body))
    }
}

/// Includes ended ones.
fn newest_replicas(core: &Core, app: AppId) -> Vec<(ReplicaId, NodeId)> {
    let Some(state) = core.state() else { return Vec::new() };
    let mut replicas = Vec::new();
    for status in core.view().with_runs_of_job(app).filter_map(|app| state.apps.get(&app)) {
        let running = status.replicas.values().take(MAX_REPLICAS).map(|slot| state.replicas.at(*slot));
        replicas.extend(running.map(|one| (one.id, one.node)));
        replicas.extend(status.terminated.iter().map(|one| (one.id, one.node)));
    }
    replicas.sort_by_key(|(id, _)| std::cmp::Reverse(*id));
    replicas.truncate(MAX_REPLICAS);
    replicas
}
