//! The start page: trouble first.

use bellows_core::model::grant::AccessAction;
use bellows_core::model::split_key;
use bellows_core::state::node::Liveness;
use bellows_core::view::rows::NodeRow;
use bellows_proto::operator::ClusterProblem;
use bellows_types::{Bytes, CpuMilli, Resources};
use futures_util::future::join_all;
use maud::{Markup, html};
use tonic::Status;

use super::events::{grouped, is_landmark};
use super::view::{PageView, bytes, capacity, cores, link, section, sentence};
use crate::source::CLUSTER;

const MAX_PROBLEMS: usize = 10;
const DEFAULT_REPLICA: Resources = Resources { cpu: CpuMilli(100), memory: Bytes(64 << 20) };

impl PageView<'_> {
    pub(super) async fn overview(&self) -> Result<Markup, Status> {
        let (problems, nodes) = tokio::try_join!(self.problems(), self.node_rows())?;
        let up = || nodes.iter().filter(|node| node.liveness == Liveness::Up);
        let sum = |part: fn(&NodeRow) -> Resources| up().map(part).fold(Resources::default(), |sum, one| sum + one);
        let booked = sum(|node| node.reserved);
        let replicas: u64 = up().map(|node| u64::from(node.replicas)).sum();
        let average = self.read(|core| core.view().average_replica()).await?.unwrap_or(DEFAULT_REPLICA);
        let capacity =
            html! { (capacity(booked, sum(|node| node.used), sum(|node| node.capacity))) (room(&nodes, average)) };
        let (attention, apps) = (self.attention(&problems).await, self.apps(&problems).await?);
        let marks = ["node_lost", ", by "].map(|text| self.source.latest_events(text, 100, &is_landmark)).concat();
        let events = grouped(&self.source.latest_events("", 1_000, &|_| true), 6);
        Ok(html! {
            p { "Nodes up: " strong { (up().count()) " of " (nodes.len()) } ". Replicas on them: " strong { (replicas) } "." }
            (attention)
            (section("Capacity", capacity))
            div.columns { (self.plots(CLUSTER, &marks)) (section("Events", events)) }
            (section("Apps", apps))
            (section("Nodes", self.nodes(nodes)))
        })
    }

    pub(super) async fn tenant_overview(&self) -> Result<Markup, Status> {
        let problems = self.problems().await?;
        let attention = self.attention(&problems).await;
        let apps = self.apps(&problems).await?;
        let events = grouped(&self.source.latest_events("", 1_000, &|_| true), 12);
        Ok(html! { (attention) (section("Apps", apps)) (section("Events", events)) })
    }

    pub(super) async fn problems(&self) -> Result<Vec<ClusterProblem>, Status> {
        self.source.problems().await
    }

    pub(super) async fn attention(&self, problems: &[ClusterProblem]) -> Markup {
        let shown = &problems[..problems.len().min(MAX_PROBLEMS)];
        let lines = join_all(shown.iter().map(|problem| self.last_log_line(problem))).await;
        let list = html! {
            @if problems.is_empty() { p.good { "Nothing needs attention." } }
            @for (problem, line) in shown.iter().zip(lines) {
                div.problem {
                    p { strong { (problem.kind) " " (link(&problem.kind, &problem.name)) } ": " (sentence(&problem.cause)) }
                    @if let Some(line) = line { p { "Last log line: " samp { (line) } } }
                    p { "Next step: " (sentence(&problem.next_step)) }
                }
            }
            @if problems.len() > MAX_PROBLEMS { p { (problems.len() - MAX_PROBLEMS) " more; " code { "bellows doctor" } " lists all." } }
        };
        section("Needs attention", list)
    }

    /// Logs may contain secrets, so visitors from other machines see none.
    async fn last_log_line(&self, problem: &ClusterProblem) -> Option<String> {
        let may_read_logs =
            if self.is_logged_in() { self.has_action(AccessAction::Logs) } else { self.request.is_local };
        let (tenant, name) = (problem.kind == "app" && may_read_logs).then(|| split_key(&problem.name))?;
        let app = self.source.app(tenant, name).await.ok()?.id;
        self.source.last_log_line(app).await
    }
}

pub(super) fn room(nodes: &[NodeRow], size: Resources) -> Markup {
    let fit = |node: &NodeRow| {
        let cpu = node.capacity.cpu.0.saturating_sub(node.reserved.cpu.0) / size.cpu.0.max(1);
        let memory = node.capacity.memory.0.saturating_sub(node.reserved.memory.0) / size.memory.0.max(1);
        cpu.min(memory).min(node.headroom.map_or(u64::MAX, |(_, replicas)| replicas.into()))
    };
    let replicas: u64 =
        nodes.iter().filter(|node| node.liveness == Liveness::Up && node.state == "active").map(fit).sum();
    html! { p { "Room for " strong { (replicas) } " more replicas of " (cores(size.cpu.0)) " and " (bytes(size.memory.0)) "." } }
}
