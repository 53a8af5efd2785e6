//! The views of the dashboard. The leader renders them as HTML; maud escapes every text. Lists are filtered, sorted and cut here, so a view has the
//! same size in any cluster.

mod actions;
mod details;
mod events;
mod lists;
mod overview;
mod plot;
mod table;
mod view;

use bellows_proto::member::{PageContent, PageRequest};
use maud::{Markup, html};
use tonic::Status;
use view::PageView;

use crate::source::ViewSource;

/// Shows why there is no leader, and the members as this controller sees them.
pub async fn render_without_leader(
    source: &dyn ViewSource,
    request: PageRequest,
    cause: &str,
) -> Result<PageContent, Status> {
    let members = PageView { source, request }.controllers().await?;
    Ok(content("No leader", &html! { p.problem { (cause) } (members) }))
}

/// Renders a view or performs an action.
pub async fn render_on_leader(source: &dyn ViewSource, request: PageRequest) -> Result<PageContent, Status> {
    let page = PageView { source, request };
    let name = page.get("name");
    let (title, body) = match page.request.path.as_str() {
        "/action" if page.request.is_action => ("Done".to_owned(), page.perform().await?),
        "/action" => (format!("Confirm: {} {name}", page.get("action")), page.confirmation()?),
        "/" => (page.read(|core| format!("Cluster {}", core.model().cluster)).await?, page.overview().await?),
        "/apps" => ("Apps".to_owned(), page.apps(&page.problems().await?).await?),
        "/nodes" => ("Nodes".to_owned(), page.nodes(page.node_rows().await?)),
        "/replicas" => ("Replicas".to_owned(), page.replicas(None, None).await?),
        "/images" => ("Images".to_owned(), page.images().await?),
        "/controllers" => ("Controllers".to_owned(), page.controllers().await?),
        "/events" => {
            ("Events".to_owned(), events::grouped(&source.latest_events(page.get("q"), 2_000, &|_| true), 100))
        }
        "/search" => (format!("Search: {}", page.get("q")), page.search().await?),
        "/app" => (format!("App {name}"), page.app().await?),
        "/node" => (format!("Node {name}"), page.node().await?),
        "/replica" => (format!("Replica {name}"), page.replica().await?),
        _ => return Err(Status::not_found("there is no such page")),
    };
    Ok(content(&title, &body))
}

pub(crate) fn content(title: &str, body: &Markup) -> PageContent {
    PageContent { title: title.to_owned(), html: html! { h1 { (title) } (body) }.into_string() }
}
