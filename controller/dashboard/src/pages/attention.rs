//! "Needs attention": each problem with its cause, and a next step that is a link.

use bellows_core::model::grant::AccessAction;
use bellows_core::model::split_key;
use bellows_proto::operator::ClusterProblem;
use futures_util::future::join_all;
use maud::{Markup, html};
use tonic::Status;

use super::parts::{Tone, badge, link, page_of, section};
use super::view::PageView;

const MAX_PROBLEMS: usize = 10;

/// What is known about the app of a problem.
#[derive(Default)]
struct AppEvidence {
    /// Ready and wanted replicas.
    replicas: Option<(u32, u32)>,
    last_log_line: Option<String>,
    has_volumes: bool,
}

/// Sums up the problems for a page's heading.
pub(super) fn health(problems: &[ClusterProblem]) -> Markup {
    match problems.len() {
        0 => badge(Tone::Good, "Nothing needs attention"),
        count => {
            html! { a.badge.alarm href="#needs-attention" { (count) @if count == 1 { " needs" } @else { " need" } " attention" } }
        }
    }
}

impl PageView<'_> {
    pub(super) async fn problems(&self) -> Result<Vec<ClusterProblem>, Status> {
        self.source.problems().await
    }

    /// Returns the problems of the object that the page shows.
    pub(super) async fn own_problems(&self, kind: &str) -> Result<Vec<ClusterProblem>, Status> {
        let mut problems = self.problems().await?;
        problems.retain(|problem| problem.kind == kind && problem.name == self.get("name"));
        Ok(problems)
    }

    /// Returns nothing without problems.
    pub(super) async fn attention(&self, problems: &[ClusterProblem]) -> Markup {
        if problems.is_empty() {
            return html! {};
        }
        let limit = if self.get("problems") == "all" { 50 * MAX_PROBLEMS } else { MAX_PROBLEMS };
        let shown = &problems[..problems.len().min(limit)];
        // Each one asks an agent, so only the first get it.
        let evidence = shown.iter().take(MAX_PROBLEMS).enumerate().map(async |(index, problem)| {
            let is_same_object = index > 0 && shown[index - 1].name == problem.name;
            if is_same_object { None } else { self.evidence(problem).await }
        });
        let evidence = join_all(evidence).await;
        let evidence = evidence.into_iter().chain(std::iter::repeat_with(|| None));
        let list = html! {
            ul.problems.card {
                @for (problem, evidence) in shown.iter().zip(evidence) { (self.problem(problem, evidence.unwrap_or_default())) }
                @if problems.len() > limit { li.more {
                    @if limit == MAX_PROBLEMS { a href=(self.with("problems", "all")) { "Show " (problems.len() - limit) " more" } }
                    @else { p { (problems.len() - limit) " more; " code { "bellows doctor" } " lists all." } }
                } }
            }
        };
        section("Needs attention", list)
    }

    fn problem(&self, problem: &ClusterProblem, evidence: AppEvidence) -> Markup {
        let subject = (&*problem.kind, &*problem.name);
        let onward = self.page_for(problem, &evidence).filter(|_| !self.has_link(&problem.next_step, subject));
        html! {
            li {
                p.object {
                    strong { (link(&problem.kind, &problem.name)) }
                    @match evidence.replicas {
                        Some((ready, wanted)) if ready < wanted => small.bad { (ready) " of " (wanted) " ready" },
                        _ => small { (problem.kind) },
                    }
                }
                div {
                    p { (self.advice(&problem.cause, subject)) }
                    @if let Some(line) = evidence.last_log_line { p { samp title="Last log line" { (line) } } }
                }
                p {
                    span.quiet { "Next: " } (self.advice(&problem.next_step, subject))
                    @if let Some((text, page)) = onward { " " a.onward href=(page) { (text) } }
                }
            }
        }
    }

    /// Returns the text and the target of a link to the page that shows most about the problem.
    fn page_for(&self, problem: &ClusterProblem, evidence: &AppEvidence) -> Option<(String, String)> {
        if evidence.has_volumes && problem.cause.starts_with("volume") && self.whole_tenant().is_ok() {
            return Some(("Volumes".to_owned(), page_of("app", &problem.name)? + "#volumes"));
        }
        let page = page_of(&problem.kind, &problem.name).filter(|_| self.get("name") != problem.name)?;
        Some((format!("Open {}", problem.kind), page))
    }

    /// Returns `None` for other objects than apps, and for an app that was removed meanwhile.
    async fn evidence(&self, problem: &ClusterProblem) -> Option<AppEvidence> {
        let (tenant, name) = (problem.kind == "app").then(|| split_key(&problem.name))?;
        let app = self.source.app(tenant, name).await.ok()?;
        let id = app.id;
        let demand = self.read(move |core| core.view().demand(id)).await.ok()?;
        // Logs may contain secrets, so visitors from other machines see none.
        let may_read_logs =
            if self.is_logged_in() { self.has_action(AccessAction::Logs) } else { self.request.is_local };
        Some(AppEvidence {
            replicas: demand.map(|row| (row.ready, row.wanted)),
            last_log_line: if may_read_logs { self.source.last_log_line(id).await } else { None },
            has_volumes: app.has_volumes(),
        })
    }
}
