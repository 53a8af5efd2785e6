//! The pages of one node or replica.

use std::time::Duration;

use bellows_core::Core;
use bellows_core::model::grant::{AccessAction, AccessTarget};
use bellows_core::model::object_key;
use bellows_proto::node::call::Body as CallBody;
use bellows_proto::node::call_reply::Body as ReplyBody;
use bellows_proto::node::{LoggedApp, LogsCall, StatsCall};
use bellows_types::{NodeId, ReplicaId};
use maud::{Markup, html};
use tonic::Status;

use super::PageParts;
use super::events::{COARSE_STEPS_MS, event_list};
use super::lists::{ReplicaSelection, labels, node_state};
use super::log::without_colors;
use super::parts::{bytes, capacity, cores, link, needs_login, no_value, section, section_with, state_badge, tile};
use super::view::PageView;

const LOG_LINES: u32 = 200;
const MAX_LOG_BYTES: usize = 32 << 10;
const AGENT_TIMEOUT: Duration = Duration::from_secs(1);

impl PageView<'_> {
    pub(super) async fn node(&self) -> Result<PageParts, Status> {
        let name = self.get("name").to_owned();
        let node = self.read(move |core| core.view().node(core.view().find_node(&name)?)).await?;
        let node = node.ok_or_else(|| Status::not_found("there is no such node"))?;
        let disk = self.source.disk_free_bytes(node.id).map_or_else(no_value, |free| html! { (bytes(free)) });
        let (problems, why, replicas) = tokio::try_join!(
            self.own_problems("node"),
            self.explain("", &node.name),
            self.replicas(ReplicaSelection::OnNode(node.id))
        )?;
        let attention = self.attention(&problems).await;
        let events = self.source.latest_events(&node.name, 500, &|event| event.node == node.name);
        let body = html! {
            dl.tiles {
                (tile("Replicas", node.replicas, ""))
                @if node.age.is_some() { (capacity(node.reserved, node.used, node.capacity)) }
                (tile("Free disk", disk, ""))
                @if let Some(architecture) = node.architecture { (tile("Architecture", architecture.name(), "")) }
                (tile("Version", &node.version, labels(&node.labels)))
            }
            (attention) (section("Replicas", replicas)) (why)
            (section("Events", event_list(&events, COARSE_STEPS_MS, 30)))
        };
        let action = self.action(if node.state == "active" { "drain" } else { "uncordon" }, 0);
        let heading = html! { (state_badge(node_state(&node))) div.tools { (action) } };
        Ok(PageParts::new(format!("Node {}", node.name), body).beside_title(heading))
    }

    /// The link names the replica, or a run.
    pub(super) async fn replica(&self) -> Result<PageParts, Status> {
        let id: ReplicaId = match self.get("run") {
            "" => self.get("name").parse().map_err(|_| Status::not_found("there is no such replica"))?,
            run => self.replica_of_run(run).await?,
        };
        let node = self.source.node_of(id).await?;
        let read = move |core: &Core| {
            let app = core.view().locate(id).and_then(|(app, _)| match core.view().target_of(app) {
                AccessTarget::App(tenant, name) => Some(LoggedApp { tenant: tenant.to_owned(), name: name.to_owned() }),
                _ => None,
            });
            (app, core.view().node_name(node), core.view().replica(id))
        };
        let (app, node_name, row) = self.read(read).await?;
        let stats = self.ask(node, CallBody::Stats(StatsCall { replicas: vec![id.into()] })).await;
        let usage = stats
            .into_iter()
            .flatten()
            .find_map(|reply| if let ReplyBody::Stats(mut stats) = reply { stats.usages.pop() } else { None });
        let why = self.explain("", &id.to_string()).await?;
        let log = if self.has_action(AccessAction::Logs) {
            self.log(node, id, app.clone()).await
        } else {
            section("Log", needs_login())
        };
        let body = html! {
            @if let Some(row) = &row { dl.tiles {
                (tile("Attempt", row.attempt, format!("revision {}", row.revision.0)))
                (tile("CPU", cores(row.used.cpu.0), format!("{} reserved", cores(row.declared.cpu.0))))
                @if let Some(usage) = usage {
                    (tile("Memory", bytes(usage.memory_bytes), format!("{} reserved", bytes(row.declared.memory.0))))
                    (tile("Processes", usage.processes, ""))
                    (tile("Received", bytes(usage.received_bytes), format!("{} written to disk", bytes(usage.written_bytes))))
                }
            } }
            (log) (why)
        };
        let heading = html! {
            (state_badge(row.as_ref().map_or("ended", |row| &row.state)))
            span.quiet { @if let Some(app) = app { "of " (link("app", &object_key(&app.tenant, &app.name))) " " } "on " (self.node_link(&node_name)) }
            @if let Some(row) = row.as_ref().filter(|row| !row.address.is_empty()) { code title="Its address on its node" { (row.address) } }
        };
        Ok(PageParts::new(format!("Replica {id}"), body).beside_title(heading))
    }

    /// With `app`, the agent also finds the lines of a replica whose own files are deleted.
    async fn log(&self, node: NodeId, id: ReplicaId, app: Option<LoggedApp>) -> Markup {
        let previous = self.get("attempt") == "previous";
        let call =
            LogsCall { replica: Some(id.into()), tail_lines: Some(LOG_LINES), previous, app, ..LogsCall::default() };
        let data: Vec<u8> = match self.ask(node, CallBody::Logs(call)).await {
            Ok(replies) => replies
                .into_iter()
                .flat_map(|reply| if let ReplyBody::Data(data) = reply { data } else { Vec::new() })
                .collect(),
            Err(status) => status.message().into(),
        };
        let attempts = html! {
            div.tools { span.segments { @for name in ["current", "previous"] {
                a href=(self.with("attempt", name)) aria-current=(previous == (name == "previous")) { (name) " attempt" }
            } } }
        };
        let lines = String::from_utf8_lossy(&data[data.len().saturating_sub(MAX_LOG_BYTES)..]);
        let body = html! {
            @if data.is_empty() { p.card.empty { "The log is empty." } }
            @else { div.log.card tabindex="0" role="region" aria-label="log" { pre { (without_colors(&lines)) } } }
        };
        section_with("Log", attempts, body)
    }

    async fn ask(&self, node: NodeId, call: CallBody) -> Result<Vec<ReplyBody>, Status> {
        tokio::time::timeout(AGENT_TIMEOUT, self.source.call_agent(node, call))
            .await
            .map_err(|_| Status::unavailable("the node does not answer"))?
    }

    /// Shows what `bellows explain` says about the object of the page.
    pub(super) async fn explain(&self, tenant: &str, name: &str) -> Result<Markup, Status> {
        let all = self.source.explain(tenant, name).await?;
        let advice = |text| self.advice(text, (self.request.path.trim_start_matches('/'), self.get("name")));
        let answers = html! {
            dl.answers.card { @for one in &all { div {
                dt { (one.question) }
                dd { p { (advice(&one.answer)) } @if !one.facts.is_empty() { ul { @for fact in &one.facts { li { (advice(fact)) } } } } }
            } } }
        };
        Ok(section("Explanation", answers))
    }
}
