//! The views of the dashboard. The leader renders them as HTML; maud escapes every text. Lists are filtered, sorted and cut here, so a view has the
//! same size in any cluster.

mod actions;
mod app;
mod app_list;
mod attention;
mod chart;
mod charts;
mod cost;
mod details;
mod events;
mod infrastructure;
mod jobs;
mod lists;
mod log;
mod overview;
mod parts;
mod quotas;
mod revisions;
mod routes;
mod sizing;
mod suggestion;
mod table;
mod tenants;
mod text;
mod timeline;
mod traffic;
mod view;

use bellows_core::model::grant::{AccessAction, AccessTarget};
use bellows_proto::member::{PageContent, PageRequest};
use lists::ReplicaSelection;
use maud::{Markup, html};
pub(crate) use text::sentence;
use tonic::Status;
use view::PageView;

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
    #[strum(serialize = "/jobs")]
    Jobs,
    #[strum(serialize = "/quotas")]
    Quotas,
    #[strum(serialize = "/routes")]
    Routes,
    #[strum(serialize = "/volumes")]
    Volumes,
    #[strum(serialize = "/pools")]
    Pools,
    #[strum(serialize = "/operations")]
    Operations,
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
    #[strum(serialize = "/logs")]
    Logs,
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
            Self::Nodes | Self::Node | Self::Pools | Self::Controllers | Self::Live => true,
            Self::Overview
            | Self::Action
            | Self::Apps
            | Self::App
            | Self::Replicas
            | Self::Replica
            | Self::Logs
            | Self::Jobs
            | Self::Quotas
            | Self::Routes
            | Self::Volumes
            | Self::Operations
            | Self::Images
            | Self::Events
            | Self::Search => false,
        }
    }

    /// Returns whether the parameter `tenant` limits it. Views of the cluster and of single objects ignore that parameter.
    pub(crate) fn lists_tenants(self) -> bool {
        !self.shows_cluster() && !matches!(self, Self::Action | Self::App | Self::Replica | Self::Logs)
    }
}

const WITHOUT_LEADER: &str = "Replicas keep serving, but none are placed or replaced, and no controller can be replaced. \
    Start or reconnect controllers until more than half answer. If they are gone for good, see `bellows member recover --help`.";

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
    Ok(PageParts::new(
        "No leader",
        html! { div.card.problem { p { (sentence(cause)) } p { (sentence(WITHOUT_LEADER)) } } (members) },
    )
    .into())
}

/// Renders a view or performs an action.
pub async fn render_on_leader(source: &dyn ViewSource, request: PageRequest) -> Result<PageContent, Status> {
    let kind: PageKind = request.path.parse().map_err(|_| Status::not_found("there is no such page"))?;
    let checked = match kind.shows_cluster() {
        true => source.visitor().check(AccessAction::Read, AccessTarget::Cluster),
        false => source.visitor().check_action(AccessAction::Read),
    };
    checked.map_err(view::denied)?;

    let picked = tenants::picked(source, &request)?;
    let choices = tenants::choices(source, picked).await?;
    let limited = picked.filter(|_| kind.lists_tenants()).map(|tenant| source.limited_to(tenant));
    let parts = render_view(PageView { source: limited.as_deref().unwrap_or(source), request }, kind).await?;
    Ok(PageContent { tenants: choices, ..parts.into() })
}

async fn render_view(page: PageView<'_>, kind: PageKind) -> Result<PageParts, Status> {
    let name = page.get("name");
    let scope = html! { @if let Some(tenant) = page.listed_tenant() { span.quiet { "of tenant " (tenant) } } };
    let list = |title: &str, body| PageParts::new(title, body).beside_title(scope.clone());
    Ok(match kind {
        PageKind::Action if page.request.is_action => PageParts::new("Done", page.perform().await?),
        PageKind::Action => PageParts::new(format!("Confirm: {} {name}", page.get("action")), page.confirmation()?),
        PageKind::Overview if !page.shows_cluster() => page.tenant_overview().await?,
        PageKind::Overview => page.overview().await?,
        PageKind::Apps => list("Apps", page.apps(page.app_rows(&page.problems().await?).await?)),
        PageKind::Nodes => list("Nodes", page.nodes(page.node_rows().await?)),
        PageKind::Replicas => list("Replicas", page.replicas(ReplicaSelection::All).await?),
        PageKind::Jobs => list("Jobs", page.jobs().await?),
        PageKind::Quotas => page.quotas().await?,
        PageKind::Routes => list("Routes", page.routes(None).await?),
        PageKind::Volumes => list("Volumes", page.volumes(None).await?),
        PageKind::Pools => list("Pools", page.pools().await?),
        PageKind::Operations => list("Operations", page.operations().await?),
        PageKind::Images => list("Images", page.images().await?),
        PageKind::Controllers => list("Controllers", page.controllers().await?),
        PageKind::Events => {
            let events = page.source.latest_events(page.get("q"), 2_000, &|_| true);
            list("Events", events::event_list(&events, events::COARSE_STEPS_MS, 100))
        }
        PageKind::Search => list(&format!("Search: {}", page.get("q")), page.search().await?),
        PageKind::App => page.app().await?,
        PageKind::Logs => page.app_log().await?,
        PageKind::Node => page.node().await?,
        PageKind::Replica => page.replica().await?,
        PageKind::Live => list("", html! {}),
    })
}

/// A view before it is put together.
pub(crate) struct PageParts {
    title: String,
    /// The state of the page's object, and its actions.
    beside_title: Markup,
    body: Markup,
}

impl PageParts {
    pub(crate) fn new(title: impl Into<String>, body: Markup) -> Self {
        Self { title: title.into(), beside_title: html! {}, body }
    }

    fn beside_title(self, beside_title: Markup) -> Self {
        Self { beside_title, ..self }
    }
}

impl From<PageParts> for PageContent {
    fn from(PageParts { title, beside_title, body }: PageParts) -> Self {
        let html = html! { div.heading { h1 { (title) } (beside_title) } (body) }.into_string();
        Self { html, title, tenants: Vec::new() }
    }
}
