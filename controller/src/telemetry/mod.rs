//! Counts of requests and events, and the state of servers. Only people and monitoring systems read them, so they stay outside the core.

pub(crate) mod recent;
pub(crate) mod responses;
pub(crate) mod samples;
pub(crate) mod sampling;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_core::effect::{Event, EventKind};
use bellows_dashboard::AppSample;
use bellows_proto::node::NodeStatistics;
use bellows_types::wire::truncated;
use bellows_types::{AppId, NodeId};
use recent::RecentResponses;
use responses::ResponseCounts;
use tokio::sync::broadcast;

/// Agents repeat what still holds every second.
const CURRENT_FOR: Duration = Duration::from_secs(3);
const WAITING_FOR: Duration = Duration::from_secs(60);
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(600);
/// Longer than other texts, because it ends with commands that must stay complete.
const MAX_EGRESS_PROBLEM_CHARS: usize = 1_000;
/// More than a node is asked to check.
const MAX_LINK_FAILURES: usize = 32;

pub(crate) struct Telemetry {
    state: Mutex<TelemetryState>,
    /// Apps whose declaration has changed.
    pub(crate) app_changes: broadcast::Sender<AppId>,
}

#[derive(Default)]
pub(crate) struct TelemetryState {
    pub(crate) apps: BTreeMap<AppId, AppCounters>,
    pub(crate) servers: BTreeMap<NodeId, ServerState>,
}

#[derive(Clone, Default)]
pub(crate) struct ServerState {
    pub(crate) reported: NodeStatistics,
    pub(crate) clock_difference_ms: u64,
}

#[derive(Clone, Default)]
pub(crate) struct AppCounters {
    pub(crate) responses: ResponseCounts,
    pub(crate) recent: RecentResponses,
    pub(crate) latest: AppSample,
    pub(crate) restarts: u64,
    pub(crate) cold_starts: u64,
    pub(crate) scaling_decisions: u64,
    pub(crate) refused_calls: u64,
    pub(crate) last_refusal: String,
    /// Cleared when the app changes, which may be the remedy.
    refused_at: Option<Instant>,
    listen_failure: Option<(Instant, NodeId, String)>,
    /// Replicas without names, and TCP connections.
    by_node: BTreeMap<NodeId, (Instant, [u32; 2])>,
    starting_callers: BTreeMap<AppId, Instant>,
}

impl AppCounters {
    /// Returns one node that cannot open the port of a route, and the rest of a sentence about it.
    pub(crate) fn listen_failure(&self) -> Option<(NodeId, String)> {
        let (_, node, cause) = self.listen_failure.as_ref().filter(|(at, ..)| at.elapsed() < CURRENT_FOR)?;
        Some((*node, format!("cannot listen on {cause}; free that port, or choose another one")))
    }

    pub(crate) fn recent_refusal(&self) -> Option<&str> {
        self.refused_at.filter(|at| at.elapsed() < REFUSAL_SHOWN_FOR).map(|_| self.last_refusal.as_str())
    }

    pub(crate) fn replicas_without_names(&self) -> u64 {
        self.current(0)
    }

    pub(crate) fn tcp_connections(&self) -> u64 {
        self.current(1)
    }

    fn current(&self, index: usize) -> u64 {
        self.by_node
            .values()
            .filter(|(at, _)| at.elapsed() < CURRENT_FOR)
            .map(|(_, counts)| u64::from(counts[index]))
            .sum()
    }
}

impl Telemetry {
    pub(crate) fn new() -> Self {
        Self { state: Mutex::default(), app_changes: broadcast::Sender::new(256) }
    }

    pub(crate) fn add_report(&self, node: NodeId, mut reported: NodeStatistics, now_unix_ms: u64) {
        let (mut state, now) = (self.lock(), Instant::now());
        for app in std::mem::take(&mut reported.apps) {
            let counters = state.apps.entry(AppId(app.app)).or_default();
            let responses = ResponseCounts::from(&app);
            counters.responses.add(&responses);
            counters.recent.add(now, &responses);
            counters.by_node.insert(node, (now, [app.replicas_without_names, app.tcp_connections]));
            counters.starting_callers.retain(|_, at| at.elapsed() < WAITING_FOR);
            counters.starting_callers.extend(app.starting_callers.iter().map(|caller| (AppId(*caller), now)));
            if !app.listen_failure.is_empty() {
                counters.listen_failure = Some((now, node, truncated(app.listen_failure)));
            }
            if app.refused_calls > 0 {
                counters.refused_at = Some(now);
                (counters.refused_calls, counters.last_refusal) =
                    (counters.refused_calls.saturating_add(app.refused_calls), truncated(app.last_refusal));
            }
        }
        reported.link_failures.truncate(MAX_LINK_FAILURES);
        for failure in &mut reported.link_failures {
            failure.address = truncated(std::mem::take(&mut failure.address));
            failure.cause = truncated(std::mem::take(&mut failure.cause));
        }
        reported.metrics_address = truncated(reported.metrics_address);
        reported.egress_problem = reported.egress_problem.chars().take(MAX_EGRESS_PROBLEM_CHARS).collect();
        if let Some(certificate) = &mut reported.ingress_certificate {
            certificate.path = truncated(std::mem::take(&mut certificate.path));
        }
        state
            .servers
            .insert(node, ServerState { clock_difference_ms: now_unix_ms.abs_diff(reported.clock_unix_ms), reported });
    }

    pub(crate) fn add_event(&self, core: &Core, event: &Event) {
        let Some(app) = event.app else { return };
        let is_first = || {
            let counts = core.state()?.apps.get(&app)?.counts;
            Some(
                counts.current_ready == 1
                    && counts.outdated + counts.trial == 0
                    && core.model().apps.get(&app)?.current.spec.scales_to_zero(),
            )
        };
        match event.kind {
            EventKind::AppChanged => {
                self.lock().apps.entry(app).and_modify(|counters| counters.refused_at = None);
                // It fails only without receivers.
                drop(self.app_changes.send(app));
            }
            EventKind::Restarted => self.lock().apps.entry(app).or_default().restarts += 1,
            // Reaching the quota is such an event too, but changes nothing.
            EventKind::Scaled if event.reason.code != "at_quota" => {
                self.lock().apps.entry(app).or_default().scaling_decisions += 1
            }
            EventKind::Ready if is_first() == Some(true) => self.lock().apps.entry(app).or_default().cold_starts += 1,
            _ => {}
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, TelemetryState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TelemetryState {
    /// Returns apps that each call the next one while they start, from `app` back to it.
    pub(crate) fn call_loop(&self, app: AppId) -> Option<Vec<AppId>> {
        let (mut paths, mut seen) = (vec![vec![app]], BTreeSet::new());
        while let Some(path) = paths.pop() {
            let callers = self.apps.get(&path[0]).into_iter().flat_map(|counters| &counters.starting_callers);
            for (caller, _) in callers.filter(|(caller, at)| at.elapsed() < WAITING_FOR && seen.insert(**caller)) {
                paths.push([&[*caller], &path[..]].concat());
                if *caller == app {
                    return paths.pop();
                }
            }
        }
        None
    }
}
