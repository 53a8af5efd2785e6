//! The lists of apps, nodes, replicas, images and controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellows_core::Core;
use bellows_core::model::grant::Grant;
use bellows_core::model::{ImageRecord, object_key};
use bellows_core::state::node::Liveness;
use bellows_core::view::rows::{AppRow, NodeRow, state_word};
use bellows_proto::operator::{ClusterProblem, Member};
use bellows_types::{AppId, NodeId, ReplicaId, Resources};
use maud::{Markup, html};
use tonic::Status;

use super::table::SortKey::{Number, Text};
use super::table::{Column, text};
use super::view::{PageView, bytes, cores, link, section, sentence, share, time};
use crate::source::AppSample;

struct ListedApp {
    key: String,
    state: String,
    latest: AppSample,
    row: AppRow,
}

/// Without texts of its own, because there may be 100,000.
struct ListedReplica {
    id: ReplicaId,
    app: Arc<str>,
    node: Arc<str>,
    state: &'static str,
    revision: u32,
    attempt: u32,
    used: Resources,
}

const TROUBLE: &str = "trouble: ";

impl PageView<'_> {
    pub(super) async fn search(&self) -> Result<Markup, Status> {
        let mut lists = vec![
            ("Apps", self.apps(&self.problems().await?).await?),
            ("Replicas", self.replicas(None, None).await?),
            ("Images", self.images().await?),
        ];
        if self.shows_cluster() {
            lists.insert(1, ("Nodes", self.nodes(self.node_rows().await?)));
        }
        Ok(html! { @for (title, list) in lists { (section(title, list)) } })
    }

    pub(super) async fn apps(&self, problems: &[ClusterProblem]) -> Result<Markup, Status> {
        let causes: BTreeMap<_, _> =
            problems.iter().filter(|one| one.kind == "app").map(|one| (&one.name, &one.cause)).collect();
        let grant = self.grant();
        let read = move |core: &Core| {
            core.view().readable_apps(&grant).iter().filter_map(|app| core.view().app(app.id)).collect()
        };
        let rows: Vec<AppRow> = self.read(read).await?;
        let listed = |row: AppRow| {
            let key = object_key(&row.tenant, &row.name);
            let state = match (causes.get(&key), &row.release) {
                (Some(cause), _) => format!("{TROUBLE}{cause}"),
                (None, Some(release)) => release.text.clone(),
                _ if row.ready != row.wanted || row.starting + row.stopping > 0 => "settling".to_owned(),
                _ if row.wanted == 0 && row.standby.ready > 0 => "in standby".to_owned(),
                _ => (if row.wanted == 0 { "at zero" } else { "running" }).to_owned(),
            };
            ListedApp { key, state, latest: self.source.traffic(row.id).latest, row }
        };
        let mut apps: Vec<_> = rows.into_iter().map(listed).collect();
        apps.sort_by_key(|app| (!app.state.starts_with(TROUBLE), app.row.wanted == 0));
        let columns: [Column<ListedApp>; 6] = [
            ("App", |app| text(&app.key)),
            ("State", |app| text(&app.state)),
            ("Ready", |app| Number(app.row.ready.into())),
            ("Requests", |app| Number((app.latest.requests() * 10.0) as u64)),
            ("p99", |app| Number((app.latest.p99_ms * 10.0) as u64)),
            ("Image", |app| text(&app.row.image)),
        ];
        Ok(self.table("apps", apps, &columns, |ListedApp { key, state, latest, row }| {
            html! {
                td { (link("app", key)) }
                td.wide.bad[state.starts_with(TROUBLE)] { (sentence(state)) }
                td { (self.small_plot(row.id, |sample| sample.ready)) (row.ready) "/" (row.wanted) @if row.standby.ready > 0 { " + " (row.standby.ready) " standby" } }
                td { (self.small_plot(row.id, AppSample::requests)) (format!("{:.1}/s", latest.requests())) }
                td { (format!("{:.1} ms", latest.p99_ms)) }
                td { (link("image", &row.image)) }
            }
        }))
    }

    pub(super) async fn node_rows(&self) -> Result<Vec<NodeRow>, Status> {
        self.read(|core| core.view().nodes()).await
    }

    pub(super) fn nodes(&self, mut nodes: Vec<NodeRow>) -> Markup {
        nodes.sort_by_key(|node| (node.liveness == Liveness::Up, node.state == "active"));
        let columns: [Column<NodeRow>; 7] = [
            ("Node", |node| text(&node.name)),
            ("State", |node| text(node_state(node))),
            ("Replicas", |node| Number(node.replicas.into())),
            ("Load", |node| Number(node.load.0.into())),
            ("CPU booked", |node| Number(node.reserved.cpu.0)),
            ("Memory booked", |node| Number(node.reserved.memory.0)),
            ("Labels", |node| Text(labels(node).into())),
        ];
        self.table("nodes", nodes, &columns, |node| {
            html! {
                td { (link("node", &node.name)) }
                td.bad[node.liveness != Liveness::Up] { (node_state(node)) }
                td { (node.replicas) }
                td { (share("load", node.load.0.into(), 1_000)) }
                td { (share("CPU booked", node.reserved.cpu.0, node.capacity.cpu.0)) }
                td { (share("memory booked", node.reserved.memory.0, node.capacity.memory.0)) }
                td.wide { (labels(node)) }
            }
        })
    }

    pub(super) async fn replicas(&self, app: Option<AppId>, node: Option<NodeId>) -> Result<Markup, Status> {
        let grant = self.grant();
        let mut replicas = self.read(move |core| list_replicas(core, &grant, app, node)).await?;
        replicas.sort_by_key(|replica| (replica.state == "ready", replica.id));
        let columns: [Column<ListedReplica>; 8] = [
            ("Replica", |one| Text(one.id.to_string().into())),
            ("App", |one| text(&one.app)),
            ("Node", |one| text(&one.node)),
            ("State", |one| text(one.state)),
            ("Revision", |one| Number(one.revision.into())),
            ("Attempt", |one| Number(one.attempt.into())),
            ("CPU", |one| Number(one.used.cpu.0)),
            ("Memory", |one| Number(one.used.memory.0)),
        ];
        Ok(self.table("replicas", replicas, &columns, |one| html! {
            td { (link("replica", &one.id.to_string())) } td { (link("app", &one.app)) } td { (link("node", &one.node)) }
            td { (one.state) } td { (one.revision) } td.bad[one.attempt > 1] { (one.attempt) }
            td { (cores(one.used.cpu.0)) } td { (bytes(one.used.memory.0)) }
        }))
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
            html! {
                td { (link("image", name)) } td { @if one.source.is_empty() { "loaded" } (one.source) }
                td { (bytes(one.size.0)) } td { (time(one.at.0)) } td { code { (one.digest) } }
            }
        }))
    }

    pub(super) async fn controllers(&self) -> Result<Markup, Status> {
        let columns: [Column<Member>; 6] = [
            ("Member", |one| Text(format!("m{}", one.id).into())),
            ("Role", |one| text(&one.role)),
            ("Address", |one| text(&one.address)),
            ("Version", |one| text(&one.version)),
            ("Entries behind", |one| Number(one.behind)),
            ("Problems", |one| Text(one.problems.concat().into())),
        ];
        Ok(self.table("controllers", self.source.members().await?, &columns, |one| {
            html! {
                td { (link("controller", &format!("m{}", one.id))) } td { (one.role) } td { (one.address) }
                td { (one.version) } td { (one.behind) } td.wide.bad { (sentence(&one.problems.join(". "))) }
            }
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

pub(super) fn labels(node: &NodeRow) -> String {
    node.labels.iter().map(|(key, value)| format!("{key}={value} ")).collect()
}

pub(super) fn app_key(core: &Core, app: AppId) -> String {
    object_key(core.view().target_of(app).tenant().unwrap_or("default"), &core.view().app_name(app))
}

fn list_replicas(core: &Core, grant: &Grant, app: Option<AppId>, node: Option<NodeId>) -> Vec<ListedReplica> {
    let (mut apps, mut nodes) = (BTreeMap::new(), BTreeMap::new());
    let all = core.state().into_iter().flat_map(|state| state.replicas.iter());
    let selected = all.filter(|one| app.is_none_or(|app| app == one.app) && node.is_none_or(|node| node == one.node));
    let listed = selected.filter(|one| core.view().may_read(grant, one.app)).map(|one| ListedReplica {
        id: one.id,
        app: Arc::clone(apps.entry(one.app).or_insert_with(|| app_key(core, one.app).into())),
        node: Arc::clone(nodes.entry(one.node).or_insert_with(|| core.view().node_name(one.node).into())),
        state: state_word(one),
        revision: one.revision.0,
        attempt: one.observed.attempt,
        used: one.observed.used,
    });
    listed.collect()
}
