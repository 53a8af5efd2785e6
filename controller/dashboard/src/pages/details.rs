//! The pages of one app, node or replica.

use std::time::Duration;

use bellows_appfile::to_app_file;
use bellows_core::Core;
use bellows_core::model::App;
use bellows_core::model::grant::AccessAction;
use bellows_core::state::schedule::BoundsSource;
use bellows_proto::node::call::Body as CallBody;
use bellows_proto::node::call_reply::Body as ReplyBody;
use bellows_proto::node::{LogsCall, StatsCall};
use bellows_proto::operator::Event;
use bellows_types::{NodeId, ReplicaId};
use maud::{Markup, html};
use tonic::Status;

use super::events::{grouped, is_landmark};
use super::lists::{app_key, labels, node_state};
use super::view::{PageView, bytes, capacity, cores, facts, link, needs_login, section, sentence, time};

const LOG_LINES: u32 = 200;
const MAX_LOG_BYTES: usize = 32 << 10;
const AGENT_TIMEOUT: Duration = Duration::from_secs(1);

impl PageView<'_> {
    pub(super) async fn app(&self) -> Result<Markup, Status> {
        let app = self.named_app().await?;
        let (id, spec) = (app.id, &app.current.spec);
        let row = self
            .read(move |core| core.view().app(id))
            .await?
            .ok_or_else(|| Status::not_found("the app was removed"))?;
        let events =
            self.source.latest_events(&spec.name, 500, &|event| event.app == spec.name && event.tenant == spec.tenant);
        let decisions: Vec<Event> =
            events.iter().filter(|event| event.kind == "scaled" || is_landmark(event)).cloned().collect();
        let counts = self.source.traffic(id).responses;
        let by_status: Vec<_> =
            ["1xx", "2xx", "3xx", "4xx", "5xx"].into_iter().zip(counts.map(|count| count.to_string())).collect();
        let scaling = row.policy_text().unwrap_or_else(|| "fixed".to_owned());
        let mut state = vec![
            ("Ready", format!("{} of {}", row.ready, row.wanted)),
            ("Scaling", scaling),
            ("Image", row.image),
            ("Uses", format!("{}, {}", cores(row.used.cpu.0), bytes(row.used.memory.0))),
        ];
        let standby = row.standby;
        state.extend(standby.is_used().then(|| {
            let (reserved, saved) = (bytes(standby.reserved.0), bytes(standby.saved.0));
            ("Standby", format!("{} of {}, reserving {reserved}, saving {saved}", standby.ready, standby.declared))
        }));
        state.extend(row.start_time.map(|time| ("Start", time.to_string())));
        state.extend(standby.wake_time.map(|time| ("Wake", time.to_string())));
        let (attention, why, replicas) = (
            self.own_problems("app").await?,
            self.explain(&spec.tenant, &spec.name).await?,
            self.replicas(Some(id), None).await?,
        );
        let file = if self.is_logged_in() {
            html! { pre tabindex="0" { (to_app_file(&(&**spec).into())) } }
        } else {
            needs_login()
        };
        Ok(html! {
            (facts(&state))
            p.choices {
                (self.action(if row.bounds.is_none() { "scale" } else { "override" }, row.wanted))
                @if matches!(row.bounds_source, BoundsSource::Override { .. }) { (self.action("resume", 0)) }
                (self.action("restart", 0))
                @if app.current.number.0 > 1 { (self.action("roll back", 0)) }
            }
            (attention)
            div.columns { (self.plots(id, &decisions)) (section("Decisions", grouped(&decisions, 8))) }
            (why)
            (section("Replicas", replicas))
            (section("Release", self.revisions(&app)))
            (section("Responses under this leader", facts(&by_status)))
            (section("Events", grouped(&events, 50)))
            (section("Configuration", file))
        })
    }

    fn revisions(&self, app: &App) -> Markup {
        html! {
            ul.events { @for one in app.history() { li {
                strong { "revision " (one.number.0) } " " (time(one.at.0)) " by " (one.by) ", " (link("image", &one.spec.image))
                @if one.number == app.serving().number { strong { ", serves" } } @else if one.proven { ", worked" }
                @if one.number != app.current.number { " " (self.action("roll back", one.number.0)) }
            } } }
        }
    }

    pub(super) async fn node(&self) -> Result<Markup, Status> {
        let name = self.get("name").to_owned();
        let node = self.read(move |core| core.view().node(core.view().find_node(&name)?)).await?;
        let node = node.ok_or_else(|| Status::not_found("there is no such node"))?;
        let disk = self.source.disk_free_bytes(node.id).map(bytes);
        let (attention, why, replicas) = (
            self.own_problems("node").await?,
            self.explain("", &node.name).await?,
            self.replicas(None, Some(node.id)).await?,
        );
        Ok(html! {
            (facts(&[("State", node_state(&node).to_owned()), ("Version", node.version.clone()), ("Free disk", disk.unwrap_or_default()), ("Labels", labels(&node))]))
            p.choices { (self.action(if node.state == "active" { "drain" } else { "uncordon" }, 0)) }
            (attention) (section("Capacity", capacity(node.reserved, node.used, node.capacity))) (why)
            (section("Replicas", replicas))
            (section("Events", grouped(&self.source.latest_events(&node.name, 500, &|event| event.node == node.name), 30)))
        })
    }

    pub(super) async fn replica(&self) -> Result<Markup, Status> {
        let id: ReplicaId = self.get("name").parse().map_err(|_| Status::not_found("there is no such replica"))?;
        let node = self.source.node_of(id).await?;
        let row =
            self.read(move |core: &Core| core.view().replica(id).map(|row| (app_key(core, row.app), row))).await?;
        let stats = self.ask(node, CallBody::Stats(StatsCall { replicas: vec![id.into()] })).await;
        let usage = stats
            .into_iter()
            .flatten()
            .find_map(|reply| if let ReplyBody::Stats(mut stats) = reply { stats.usages.pop() } else { None });
        let (why, log) = (
            self.explain("", self.get("name")).await?,
            if self.has_action(AccessAction::Logs) { self.log(node, id).await } else { needs_login() },
        );
        Ok(html! {
            @if let Some((app, row)) = row {
                p { "Of " (link("app", &app)) " on " (link("node", &row.node_name)) }
                (facts(&[("State", row.state), ("Attempt", row.attempt.to_string()), ("Address", row.address), ("CPU", cores(row.used.cpu.0))]))
            }
            @if let Some(usage) = usage {
                (facts(&[("Memory", bytes(usage.memory_bytes)), ("Processes", usage.processes.to_string()), ("Received", bytes(usage.received_bytes)), ("Written", bytes(usage.written_bytes))]))
            }
            (why) (section("Log", log))
        })
    }

    async fn log(&self, node: NodeId, id: ReplicaId) -> Markup {
        let previous = self.get("attempt") == "previous";
        let call = LogsCall { replica: Some(id.into()), tail_lines: Some(LOG_LINES), previous, ..LogsCall::default() };
        let data: Vec<u8> = match self.ask(node, CallBody::Logs(call)).await {
            Ok(replies) => replies
                .into_iter()
                .flat_map(|reply| if let ReplyBody::Data(data) = reply { data } else { Vec::new() })
                .collect(),
            Err(status) => status.message().into(),
        };
        html! {
            p.choices { @for name in ["current", "previous"] { a href=(self.with("attempt", name)) aria-current=(previous == (name == "previous")) { (name) " attempt" } } }
            @if data.is_empty() { p.quiet { "The log is empty." } }
            div.log tabindex="0" role="region" aria-label="log" { pre { (String::from_utf8_lossy(&data[data.len().saturating_sub(MAX_LOG_BYTES)..])) } }
        }
    }

    async fn ask(&self, node: NodeId, call: CallBody) -> Result<Vec<ReplyBody>, Status> {
        tokio::time::timeout(AGENT_TIMEOUT, self.source.call_agent(node, call))
            .await
            .map_err(|_| Status::unavailable("the node does not answer"))?
    }

    async fn own_problems(&self, kind: &str) -> Result<Markup, Status> {
        let mut problems = self.problems().await?;
        problems.retain(|problem| problem.kind == kind && problem.name == self.get("name"));
        Ok(if problems.is_empty() {
            html! {}
        } else {
            self.attention(&problems).await
        })
    }

    async fn explain(&self, tenant: &str, subject: &str) -> Result<Markup, Status> {
        let all = self.source.explain(tenant, subject).await?;
        Ok(section(
            "Explanation",
            html! {
                @for one in all { h3 { (one.question) } p { (sentence(&one.answer)) } ul { @for fact in &one.facts { li { (sentence(fact)) } } } }
            },
        ))
    }
}
