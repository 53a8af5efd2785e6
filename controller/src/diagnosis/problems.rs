//! What needs attention, and what the agents' statistics add to the core's explanations.

use bellows_client::EXPIRY_WARNING_MS;
use bellows_core::Core;
use bellows_core::model::grant::Grant;
use bellows_core::model::with_tenant_flag;
use bellows_core::orphans::{Orphan, OrphanKind, OrphanSubject};
use bellows_core::state::node::Liveness;
use bellows_core::view::trouble::TroubleKind;
use bellows_dashboard::read_rows;
use bellows_proto::operator::{App, BrokenLink, ClusterProblem, Explanation};
use bellows_types::reason::MEMORY_QUOTA_REMEDY;
use bellows_types::reason::{Reason, count};
use bellows_types::{AppId, ExitStatus, NodeId};
use tonic::Status;

use super::request_problems::RequestProblems;
use crate::history::History;
use crate::services::Services;
use crate::telemetry::TelemetryState;

const MAX_CLOCK_DIFFERENCE_MS: u64 = 5_000;
const MAKE_ROOM: &str = "free disk space, for example with `bellows image prune`";
const BREAK_THE_LOOP: &str = "let one of these apps listen and become ready before it calls the next";

/// A grant with a tenant gets only the problems of its apps.
pub(crate) async fn list(services: &Services, grant: Grant) -> Result<Vec<ClusterProblem>, Status> {
    let mut problems = Vec::new();
    let members = if grant.tenant.is_none() { services.group.list().await?.members } else { Vec::new() };
    for member in members {
        for text in &member.problems {
            let (cause, next_step) = text.split_once("; ").unwrap_or((text, "wait"));
            let cause = if member.reachable { cause.to_owned() } else { format!("{cause} at {}", member.address) };
            problems.push(problem("controller", &format!("m{}", member.id), (cause, next_step.to_owned())));
        }
    }
    if grant.tenant.is_none() {
        problems.extend(services.driver.access().state.awaits_revocations.then(of_restore));
        problems.extend(of_nodes(services).await?);
        problems.extend(services.driver.read(|core| [of_data(core), of_pools(core)].concat()).await?);
    }
    problems.extend(of_apps(services, grant).await?);
    Ok(problems)
}

async fn of_nodes(services: &Services) -> Result<Vec<ClusterProblem>, Status> {
    let renewal_margin_ms = EXPIRY_WARNING_MS.min(services.certificate_life.as_secs() * 1_000 / 3);
    let telemetry = services.telemetry.clone();
    let broken_links = services.driver.read(move |core| super::links::broken_links(core, &telemetry.lock())).await?;
    let telemetry = services.telemetry.clone();
    let row = move |core: &Core, node| {
        let broken = broken_links.get(&node).map_or(&[][..], Vec::as_slice);
        Some(of_node(core, node, &telemetry.lock(), broken, renewal_margin_ms)).filter(|found| !found.is_empty())
    };
    Ok(read_rows(&services.driver, |core| Ok(core.view().node_ids()), row).await?.concat())
}

fn of_restore() -> ClusterProblem {
    let cause = "they are refused until a node has reported which ones were revoked";
    let next_step = "start a node from before the restore; if none is left, remove them all with `bellows node rm`";
    problem("restored", "users and tokens", (cause.to_owned(), next_step.to_owned()))
}

fn of_pools(core: &Core) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();
    for pool in core.view().pools() {
        problems.extend(pool.problems.iter().map(|text| problem("pool", &pool.name, cause_and_remedy(text))));
    }
    problems
}

/// Returns those with the worst impact first.
async fn of_apps(services: &Services, grant: Grant) -> Result<Vec<ClusterProblem>, Status> {
    let (telemetry, history) = (services.telemetry.clone(), services.history.clone());
    let row = move |core: &Core, id| {
        let app = core.model().apps.get(&id)?;
        let (impact, found) = of_app(core, &telemetry.lock(), &history, app);
        let name = || format!("{}/{}", app.current.spec.tenant, app.current.spec.name);
        Some((impact, found.into_iter().map(|one| problem("app", &name(), one)).collect::<Vec<_>>()))
    };
    let mut apps = read_rows(&services.driver, move |core| Ok(core.view().readable_ids(&grant)), row).await?;
    apps.sort_by_key(|(impact, _)| *impact);
    Ok(apps.into_iter().flat_map(|(_, problems)| problems).collect())
}

fn problem(kind: &str, name: &str, (cause, next_step): (String, String)) -> ClusterProblem {
    ClusterProblem { kind: kind.to_owned(), name: name.to_owned(), cause, next_step }
}

fn of_node(
    core: &Core,
    node: NodeId,
    telemetry: &TelemetryState,
    broken: &[BrokenLink],
    renewal_margin_ms: u64,
) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();
    let Some(status) = core.state().and_then(|state| state.node(node)) else { return problems };
    let name = core.model().node_name(node);
    let mut add = |cause, next_step: &str| problems.push(problem("node", &name, (cause, next_step.to_owned())));
    if status.liveness == Liveness::Lost {
        let volumes: Vec<&str> = core.model().volumes_on(node).map(String::as_str).collect();
        let next_step = match &volumes[..] {
            [] if core.model().pool_server_of(node).is_some() => {
                format!("wait until its pool replaces it, or run `bellows drain {name}` to have it deleted now")
            }
            [] => format!("check the server and its agent, or run `bellows node rm {name}`"),
            _ => format!(
                "check the server and its agent. It has the only data of {}: if it is gone, run `bellows volume restore` for each, then `bellows node rm {name}`",
                volumes.join(", ")
            ),
        };
        let when = if status.ever_heard { "at" } else { "before" };
        add(format!("lost; last heard {when} {}", status.heard.utc()), &next_step);
        return problems;
    }
    if core.view().cluster().is_some_and(|cluster| cluster.has_outdated_agent(node)) {
        add(
            "its agent is below the cluster's feature level, so it gets no new replicas".to_owned(),
            "upgrade this node",
        );
    }
    if status.facts.is_disk_full {
        add("its disk is full, so it starts no replicas".to_owned(), MAKE_ROOM);
    } else if let Some((limit, 0)) = status.measured.headroom {
        add(format!("out of {}", limit.name()), &format!("`bellows explain {name}` names the limit to raise"));
    }
    if let Some((cause, next_step)) = super::links::problem(status, broken, core.model().nodes.len() > 1) {
        add(cause, &next_step);
    }
    let Some(server) = telemetry.servers.get(&node) else { return problems };
    if server.reported.disk_free_bytes < server.reported.disk_bytes / 20 && !status.facts.is_disk_full {
        add(format!("its disk has only {} MiB free", server.reported.disk_free_bytes >> 20), MAKE_ROOM);
    }
    let has_egress = || core.model().apps.values().any(|app| app.current.spec.has_egress());
    if let Some((cause, next_step)) = server.reported.egress_problem.split_once(": ").filter(|_| has_egress()) {
        add(format!("its replicas cannot reach other machines, because {cause}"), next_step);
    }
    if server.clock_difference_ms > MAX_CLOCK_DIFFERENCE_MS {
        add(
            format!("its clock differs from the leader's by {} s", server.clock_difference_ms / 1_000),
            "turn on time synchronisation on both servers",
        );
    }
    let soon = core.now().0 + EXPIRY_WARNING_MS;
    if let Some(certificate) = server.reported.ingress_certificate.as_ref().filter(|one| one.ends_unix_ms < soon) {
        add(
            format!("the certificate {} expires within 21 days", certificate.path),
            "replace that file and its key; the agent loads them without a restart",
        );
    }
    if server.reported.certificate_ends_unix_ms < server.reported.clock_unix_ms.saturating_add(renewal_margin_ms) {
        add("its certificate expires within 21 days, and was not renewed".to_owned(), "read the agent's log");
    }
    problems
}

/// Volumes with an app are listed with it.
fn of_data(core: &Core) -> Vec<ClusterProblem> {
    let unused = core.view().volumes().into_iter().filter(|volume| volume.apps.is_empty());
    let volumes = unused.filter_map(|volume| Some(problem("volume", &volume.key, cause_and_remedy(&volume.problem?))));
    volumes.chain(of_orphans(core, |orphan| !is_left_by_service(orphan))).collect()
}

/// These do no harm while they stay, but a service may miss their files.
pub(crate) fn warnings(core: &Core) -> Vec<ClusterProblem> {
    [super::backups::warnings(core), of_orphans(core, is_left_by_service)].concat()
}

fn is_left_by_service(orphan: &Orphan<'_>) -> bool {
    matches!(orphan.subject, OrphanSubject::Layer { .. }) && orphan.kind == OrphanKind::Replaced
}

/// Leaves out those that expire.
fn of_orphans(core: &Core, is_included: impl Fn(&Orphan<'_>) -> bool) -> Vec<ClusterProblem> {
    let orphans = core.view().cluster().map(|cluster| cluster.orphans()).unwrap_or_default();
    let undecided = orphans.into_iter().filter(|orphan| orphan.expires.is_none() && is_included(orphan));
    let describe = |Orphan { id, description, subject, .. }| {
        let next_step = match subject {
            OrphanSubject::Layer { used_as: None, .. } => {
                format!("if you no longer need it, run `bellows orphan rm {id}`")
            }
            _ => format!("run `bellows orphan adopt {id}` or `bellows orphan rm {id}`"),
        };
        problem("orphan", &id, (description, next_step))
    };
    undecided.map(describe).collect()
}

fn cause_and_remedy(text: &str) -> (String, String) {
    let (cause, remedy) = text.split_once("; ").unwrap_or((text, "see `bellows volume ls` and the agent's log"));
    (cause.to_owned(), remedy.to_owned())
}

/// The worst comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemImpact {
    FailedRequests,
    MissingReplicas,
    SlowRequests,
    Other,
}

/// Returns the app's most informative trouble, and then what its clients notice.
fn of_app(
    core: &Core,
    telemetry: &TelemetryState,
    history: &History,
    app: &bellows_core::model::App,
) -> (ProblemImpact, Vec<(String, String)>) {
    let name = with_tenant_flag(&app.current.spec.tenant, &app.current.spec.name);
    let of_calls = call_loop(core, telemetry, app.id).map(|cause| (cause, BREAK_THE_LOOP.to_owned()));
    let trouble = of_calls.or_else(|| {
        core.view().troubles(app.id).into_iter().next().map(|(kind, cause)| of_trouble(kind, cause, &name))
    });
    let requests = RequestProblems { core, history, app, name: &name, counters: telemetry.apps.get(&app.id) };
    let failure = requests.failure();
    let slowness = if failure.is_none() { requests.slowness() } else { None };
    let closed_port = requests.closed_port().map(|text| cause_and_remedy(&text));
    let lacks_replicas = || core.view().demand(app.id).is_some_and(|row| row.ready < row.wanted);
    let impact = match () {
        () if failure.is_some() || closed_port.is_some() => ProblemImpact::FailedRequests,
        () if trouble.is_some() && lacks_replicas() => ProblemImpact::MissingReplicas,
        () if slowness.is_some() => ProblemImpact::SlowRequests,
        () => ProblemImpact::Other,
    };
    (impact, [trouble, closed_port, failure, slowness].into_iter().flatten().collect())
}

fn of_trouble(kind: TroubleKind, cause: String, name: &str) -> (String, String) {
    if let Some((before, after)) = cause.split_once(&format!("; {MEMORY_QUOTA_REMEDY}")) {
        return (format!("{before}{after}"), MEMORY_QUOTA_REMEDY.to_owned());
    }
    let next_step = match kind {
        TroubleKind::Volume
        | TroubleKind::OutOfMemory
        | TroubleKind::FailedRun
        | TroubleKind::SkippedRuns
        | TroubleKind::AtQuota
        | TroubleKind::WaitingRun => {
            return cause_and_remedy(&cause);
        }
        TroubleKind::AtMax => {
            let (cause, remedy) = cause_and_remedy(&cause);
            return (cause, format!("{remedy}; `bellows explain {name}` shows the load"));
        }
        TroubleKind::Certificate if cause.contains("; run ") => return cause_and_remedy(&cause),
        TroubleKind::Certificate => {
            "check that port 80 of the host name leads to the nodes, and `bellows settings ls`".to_owned()
        }
        TroubleKind::StuckRelease if cause.contains("`bellows logs") => return cause_and_remedy(&cause),
        TroubleKind::StuckRelease => {
            format!("read `bellows logs {name}`; apply a corrected version, or run `bellows rollback {name}`")
        }
        TroubleKind::CrashLoop if cause.contains(&ExitStatus::OutOfMemory.to_string()) => {
            format!("raise `resources.memory` or `memory_limit`, or read `bellows logs {name} --previous`")
        }
        TroubleKind::CrashLoop => format!("read `bellows logs {name} --previous`"),
        TroubleKind::FailingChecks => format!("compare `health` and `ports` with `bellows logs {name}`"),
        TroubleKind::Metric => {
            format!("check its source, and `policy.metrics`; `bellows explain {name}` shows the details")
        }
        TroubleKind::NoCapacity => format!("`bellows explain {name}` shows what each node lacks"),
    };
    (cause, next_step)
}

fn call_loop(core: &Core, telemetry: &TelemetryState, app: AppId) -> Option<String> {
    core.state()?.apps.get(&app).filter(|status| status.counts.current_ready == 0)?;
    let names: Vec<_> = telemetry.call_loop(app)?.into_iter().map(|app| core.view().app_name(app)).collect();
    Some(format!("apps wait for each other while they start: {}", names.join(" -> ")))
}

/// Adds request rates, and a reason for apps whose replicas have no names or whose calls are refused.
pub(crate) fn add_statistics(services: &Services, apps: &mut [App]) {
    let telemetry = services.telemetry.lock();
    for app in apps {
        let Some(counters) = telemetry.apps.get(&AppId(app.id)) else { continue };
        let latest = counters.latest;
        (app.requests_per_second, app.errors_per_second, app.latency_p99_us) =
            (latest.requests().into(), latest.responses[4].into(), (latest.p99_ms * 1e3) as u32);
        if let replicas @ 1.. = counters.replicas_without_names() {
            let text = format!(
                "{} started without names and cannot call other apps: run `bellows restart {}`",
                count(replicas, "replica was", "replicas were"),
                with_tenant_flag(&app.tenant, &app.name)
            );
            add_reason(app, "no_names", text);
        }
        if let Some((_, problem)) = counters.listen_failure() {
            add_reason(app, "cannot_listen", format!("a node {problem}"));
        }
        if let Some(refusal) = counters.recent_refusal() {
            add_reason(app, "refused_call", format!("a request from another app was refused: {refusal}"));
        }
    }
}

fn add_reason(app: &mut App, code: &str, text: String) {
    match &mut app.reason {
        Some(reason) => reason.text = format!("{}; {text}", reason.text),
        None => app.reason = Some((&Reason::new(code, text)).into()),
    }
}

pub(crate) async fn explain_calls(
    services: &Services,
    tenant: String,
    name: String,
) -> Result<Vec<Explanation>, Status> {
    let telemetry = services.telemetry.clone();
    let read = move |core: &Core| {
        let declared = core.view().find_app(&tenant, &name)?;
        let app = declared.id;
        let telemetry = telemetry.lock();
        let without_requests = Default::default();
        let counters = telemetry.apps.get(&app).unwrap_or(&without_requests);
        let (refused, open) = (counters.refused_calls, counters.tcp_connections());
        let answers = [
            (
                "Why does its egress fail?",
                super::egress::blocked_egress(core, &telemetry, Some(app))
                    .filter(|_| declared.current.spec.has_egress()),
            ),
            (
                "Which node does not serve its routes?",
                counters.listen_failure().map(|(node, problem)| format!("{} {problem}", core.model().node_name(node))),
            ),
            (
                "Which requests from other apps were refused?",
                (refused > 0).then(|| format!("{refused}; the last: {}", counters.last_refusal)),
            ),
            (
                "What keeps replicas awake?",
                (open > 0).then(|| {
                    format!(
                        "{}; each counts as a request until it is closed",
                        count(open, "open TCP connection", "open TCP connections")
                    )
                }),
            ),
            (
                "Why do requests between apps time out?",
                call_loop(core, &telemetry, app).map(|cause| format!("{cause}; {BREAK_THE_LOOP}")),
            ),
        ];
        Some(
            answers
                .into_iter()
                .filter_map(|(question, answer)| {
                    Some(Explanation { question: question.to_owned(), answer: answer?, facts: Vec::new() })
                })
                .collect(),
        )
    };
    Ok(services.driver.read(read).await?.unwrap_or_default())
}
