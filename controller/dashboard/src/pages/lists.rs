//! The lists of nodes, replicas, images and controllers, and the search in all lists.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellows_core::Core;
use bellows_core::model::grant::Grant;
use bellows_core::model::{ImageRecord, object_key};
use bellows_core::state::node::Liveness;
use bellows_core::view::rows::{NodeRow, state_word};
use bellows_proto::operator::Member;
use bellows_types::outcomes::OutcomeCounts;
use bellows_types::{AppId, NodeId, ReplicaId, Resources};
use maud::{Markup, html};
use tonic::Status;

use super::parts::{Tone, badge, bytes, cores, link, no_value, reserved_and_used, section, state_badge, time, whole};
use super::table::SortKey::{Number, Text};
use super::table::{Column, text};
use super::text::sentence;
use super::traffic::{failed_share, mean_time};
use super::view::PageView;
use crate::reading::read_rows;

/// Without texts of its own, because there may be 100,000.
struct ListedReplica {
    id: ReplicaId,
    app: Arc<str>,
    node: Arc<str>,
    state: &'static str,
    revision: u32,
    attempt: u32,
    used: Resources,
    /// Of the last minute.
    outcomes: OutcomeCounts,
}

#[derive(Clone, Copy)]
pub(super) enum ReplicaSelection {
    All,
    OfApp(AppId),
    OnNode(NodeId),
}

impl PageView<'_> {
    pub(super) async fn search(&self) -> Result<Markup, Status> {
        let mut lists = vec![("Apps", self.apps(self.app_rows(&self.problems().await?).await?))];
        if self.shows_cluster() {
            lists.push(("Nodes", self.nodes(self.node_rows().await?)));
        }
        lists.push(("Replicas", self.replicas(ReplicaSelection::All).await?));
        lists.push(("Routes", self.routes(None).await?));
        if self.whole_tenant().is_ok() {
            lists.push(("Volumes", self.volumes(None).await?));
        }
        lists.push(("Images", self.images().await?));
        Ok(html! { @for (title, list) in lists { (section(title, list)) } })
    }

    pub(super) async fn node_rows(&self) -> Result<Vec<NodeRow>, Status> {
        read_rows(self.source, |core| Ok(core.view().node_ids()), |core, id| core.view().node(id)).await
    }

    pub(super) fn nodes(&self, mut nodes: Vec<NodeRow>) -> Markup {
        nodes.sort_by_key(|node| (node.liveness == Liveness::Up, node.state == "active"));
        let columns: [Column<NodeRow>; 7] = [
            ("Node", |node| text(&node.name)),
            ("State", |node| text(node_state(node))),
            ("Replicas", |node| Number(node.replicas.into())),
            ("CPU reserved / used", |node| Number(1_000 * node.reserved.cpu.0 / node.capacity.cpu.0.max(1))),
            ("Memory reserved / used", |node| Number(node.reserved.memory.0 / (node.capacity.memory.0 / 1_000).max(1))),
            ("Architecture", |node| text(node.architecture.map_or("", |architecture| architecture.name()))),
            ("Labels", |node| Text(labels(&node.labels).into())),
        ];
        self.table("nodes", nodes, &columns, |node| {
            let is_lost = node.liveness == Liveness::Lost;
            let bar = |part: fn(Resources) -> u64| match is_lost {
                true => no_value(),
                false => reserved_and_used(part(node.reserved), part(node.used), part(node.capacity)),
            };
            [
                link("node", &node.name),
                html! { (state_badge(node_state(node))) @if is_lost { small { "last heard " @if node.age.is_none() { "before " } (time(node.heard.0)) } } },
                html! { (node.replicas) },
                bar(|one| one.cpu.0),
                bar(|one| one.memory.0),
                node.architecture.map_or_else(no_value, |architecture| html! { (architecture.name()) }),
                html! { @if !node.labels.is_empty() { span.quiet { (labels(&node.labels)) } } },
            ]
        })
    }

    pub(super) async fn replicas(&self, selection: ReplicaSelection) -> Result<Markup, Status> {
        let select = move |core: &Core| Ok(selection.ids(core));
        let mut replicas = read_rows(self.source, select, replica_reader(self.grant())).await?;
        replicas.sort_by_key(|replica| (replica.state == "ready", replica.id));
        let columns: [Column<ListedReplica>; 10] = [
            ("Replica", |one| Text(one.id.to_string().into())),
            ("App", |one| text(&one.app)),
            ("Node", |one| text(&one.node)),
            ("State", |one| text(one.state)),
            ("Revision", |one| Number(one.revision.into())),
            ("Attempt", |one| Number(one.attempt.into())),
            ("CPU", |one| Number(one.used.cpu.0)),
            ("Memory", |one| Number(one.used.memory.0)),
            ("Errors", |one| Number(one.outcomes.failed_percent().unwrap_or(0))),
            ("Mean latency", |one| Number(one.outcomes.mean_time().unwrap_or_default().0)),
        ];
        Ok(self.table("replicas", replicas, &columns, |one| {
            [
                whole(link("replica", &one.id.to_string())),
                link("app", &one.app),
                self.node_link(&one.node),
                state_badge(one.state),
                html! { (one.revision) },
                html! { span.bad[one.attempt > 1] { (one.attempt) } },
                whole(cores(one.used.cpu.0)),
                whole(bytes(one.used.memory.0)),
                failed_share(one.outcomes),
                mean_time(one.outcomes),
            ]
        }))
    }

    /// A tenant may not open the page of a node.
    pub(super) fn node_link(&self, name: &str) -> Markup {
        html! { @if self.shows_cluster() { (link("node", name)) } @else { (name) } }
    }

    pub(super) async fn images(&self) -> Result<Markup, Status> {
        let grant = self.grant();
        let read = move |core: &Core| {
            // Images belong to the whole tenant, so a token for some apps sees none.
            let listed =
                core.model().listed_images(grant.tenant.as_deref()).into_iter().filter(|_| grant.apps.is_empty());
            listed.map(|(name, _, image)| (name.to_owned(), image.clone())).collect()
        };
        let images = self.read(read).await?;
        let columns: [Column<(String, ImageRecord)>; 5] = [
            ("Image", |(name, _)| text(name)),
            ("Source", |(_, one)| text(&one.source)),
            ("Size", |(_, one)| Number(one.size.0)),
            ("Stored", |(_, one)| Number(one.at.0)),
            ("Digest", |(_, one)| text(&one.digest)),
        ];
        Ok(self.table("images", images, &columns, |(name, one)| {
            [
                html! { strong { (name) } },
                html! { @if one.source.is_empty() { "loaded" } (one.source) },
                whole(bytes(one.size.0)),
                time(one.at.0),
                html! { code.quiet { (one.digest) } },
            ]
        }))
    }

    pub(super) async fn controllers(&self) -> Result<Markup, Status> {
        let columns: [Column<Member>; 6] = [
            ("Controller", |one| Text(format!("m{}", one.id).into())),
            ("Role", |one| text(&one.role)),
            ("Address", |one| text(&one.address)),
            ("Version", |one| text(&one.version)),
            ("Entries behind", |one| Number(one.behind)),
            ("Problems", |one| Text(one.problems.concat().into())),
        ];
        Ok(self.table("controllers", self.source.members().await?, &columns, |one| {
            let tone = if one.role == "leader" { Tone::Good } else { Tone::Neutral };
            [
                html! { strong { "m" (one.id) } },
                if one.reachable { badge(tone, &one.role) } else { badge(Tone::Bad, "no answer") },
                html! { (one.address) },
                html! { (one.version) },
                html! { @if one.reachable { (one.behind) } },
                html! { @for problem in &one.problems { p.bad { (sentence(problem)) } } },
            ]
        }))
    }
}

pub(super) fn node_state(node: &NodeRow) -> &str {
    match node.liveness {
        Liveness::Up => &node.state,
        Liveness::Unknown => "unknown",
        Liveness::Lost => "lost",
    }
}

pub(super) fn labels(labels: &BTreeMap<String, String>) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value} ")).collect()
}

fn app_key(core: &Core, app: AppId) -> String {
    object_key(core.view().target_of(app).tenant().unwrap_or("default"), &core.view().app_name(app))
}

impl ReplicaSelection {
    fn ids(self, core: &Core) -> Vec<ReplicaId> {
        let Some(state) = core.state() else { return Vec::new() };
        match self {
            Self::All => state.replicas.ids().collect(),
            Self::OfApp(app) => {
                let view = core.view();
                let statuses = view.with_runs_of_job(app).filter_map(|app| state.apps.get(&app));
                statuses.flat_map(|status| status.replicas.keys()).copied().collect()
            }
            Self::OnNode(node) => core.view().replica_ids(None, Some(node)),
        }
    }
}

/// The rows share the names of their apps and nodes.
fn replica_reader(grant: Grant) -> impl FnMut(&Core, ReplicaId) -> Option<ListedReplica> {
    let (mut apps, mut nodes) = (BTreeMap::new(), BTreeMap::new());
    move |core, id| {
        let one = core.state()?.replicas.get(id).filter(|one| core.view().may_read(&grant, one.app))?;
        Some(ListedReplica {
            id,
            app: Arc::clone(apps.entry(one.app).or_insert_with(|| app_key(core, one.app).into())),
            node: Arc::clone(nodes.entry(one.node).or_insert_with(|| core.view().node_name(one.node).into())),
            state: state_word(one),
            revision: one.revision.0,
            attempt: one.observed.attempt,
            used: one.observed.used,
            outcomes: core.view().replica_outcomes(one.app, id),
        })
    }
}
