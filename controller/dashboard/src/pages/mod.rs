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

use bellows_core::model::grant::{AccessAction, AccessTarget};
use bellows_proto::member::{PageContent, PageRequest};
use maud::{Markup, html};
use tonic::Status;
use view::PageView;
pub(crate) use view::sentence;

use crate::source::ViewSource;

/// The views, by their paths.
#[derive(Clone, Copy, strum::EnumString, strum::VariantNames)]
pub enum PageKind {
    #[strum(serialize = "/")]
    Overview,
    #[strum(serialize = "/action")]
    Action,
    #[strum(serialize = "/apps")]
    Apps,
    #[strum(serialize = "/nodes")]
    Nodes,
    #[strum(serialize = "/replicas")]
    Replicas,
    #[strum(serialize = "/images")]
    Images,
    #[strum(serialize = "/controllers")]
    Controllers,
    #[strum(serialize = "/events")]
    Events,
    #[strum(serialize = "/search")]
    Search,
    #[strum(serialize = "/app")]
    App,
    #[strum(serialize = "/node")]
    Node,
    #[strum(serialize = "/replica")]
    Replica,
    /// Has no content. It asks the leader whether the visitor may read `/live`.
    #[strum(serialize = "/live")]
    Live,
}

impl PageKind {
    pub const PATHS: &[&str] = <Self as strum::VariantNames>::VARIANTS;

    /// Returns whether an account with a tenant may not open it. The other views show such an account only its own apps.
    pub(crate) fn shows_cluster(self) -> bool {
        match self {
            Self::Nodes | Self::Node | Self::Controllers | Self::Live => true,
            Self::Overview
            | Self::Action
            | Self::Apps
            | Self::App
            | Self::Replicas
            | Self::Replica
            | Self::Images
            | Self::Events
            | Self::Search => false,
        }
    }
}

/// Shows why there is no leader, and the members as this controller sees them.
pub async fn render_without_leader(
    source: &dyn ViewSource,
    request: PageRequest,
    cause: &str,
) -> Result<PageContent, Status> {
    if !source.visitor().grant.permits(AccessAction::Read, AccessTarget::Cluster) {
        return Err(Status::unavailable(cause));
    }
    let members = PageView { source, request }.controllers().await?;
    Ok(content("No leader", &html! { p.problem { (cause) } (members) }))
}

/// Renders a view or performs an action.
pub async fn render_on_leader(source: &dyn ViewSource, request: PageRequest) -> Result<PageContent, Status> {
    let page = PageView { source, request };
    let name = page.get("name");
    let kind: PageKind = page.request.path.parse().map_err(|_| Status::not_found("there is no such page"))?;
    let checked = match kind.shows_cluster() {
        true => source.visitor().check(AccessAction::Read, AccessTarget::Cluster),
        false => source.visitor().check_action(AccessAction::Read),
    };
    checked.map_err(view::denied)?;
    let (title, body) = match kind {
        PageKind::Action if page.request.is_action => ("Done".to_owned(), page.perform().await?),
        PageKind::Action => (format!("Confirm: {} {name}", page.get("action")), page.confirmation()?),
        PageKind::Overview if !page.shows_cluster() => {
            (format!("Tenant {}", source.visitor().tenant().unwrap_or_default()), page.tenant_overview().await?)
        }
        PageKind::Overview => {
            (page.read(|core| format!("Cluster {}", core.model().cluster)).await?, page.overview().await?)
        }
        PageKind::Apps => ("Apps".to_owned(), page.apps(&page.problems().await?).await?),
        PageKind::Nodes => ("Nodes".to_owned(), page.nodes(page.node_rows().await?)),
        PageKind::Replicas => ("Replicas".to_owned(), page.replicas(None, None).await?),
        PageKind::Images => ("Images".to_owned(), page.images().await?),
        PageKind::Controllers => ("Controllers".to_owned(), page.controllers().await?),
        PageKind::Events => {
            ("Events".to_owned(), events::grouped(&source.latest_events(page.get("q"), 2_000, &|_| true), 100))
        }
        PageKind::Search => (format!("Search: {}", page.get("q")), page.search().await?),
        PageKind::App => (format!("App {name}"), page.app().await?),
        PageKind::Node => (format!("Node {name}"), page.node().await?),
        PageKind::Replica => (format!("Replica {name}"), page.replica().await?),
        PageKind::Live => (String::new(), html! {}),
    };
    Ok(content(&title, &body))
}

pub(crate) fn content(title: &str, body: &Markup) -> PageContent {
    PageContent { title: title.to_owned(), html: html! { h1 { (title) } (body) }.into_string() }
}
