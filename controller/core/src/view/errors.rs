//! The errors of an app's requests, and what they mean for its rollout.

use bellows_types::app::Sticky;
use bellows_types::outcomes::OutcomeCounts;
use bellows_types::reason::{Reason, count};
use bellows_types::{AppId, ReplicaId, RevisionNumber};

use super::View;
use super::explain::Answer;
use super::settled::Settled;
use crate::admission::rollouts::stopped_advice;
use crate::comparison::ComparisonResult;
use crate::model::rollout::RolloutPhase;
use crate::model::{App, with_tenant_flag};

/// Fewer failures say little about an app.
const LEAST_FAILURES: u64 = 5;
const HIGH_ERROR_PERCENT: u64 = 5;
const MAX_EXPLAINED_REPLICAS: usize = 10;
const WAITS_FOR_SUCCESS: &str = "waits for a request that succeeds (`stop_on_errors: false` skips that)";

impl View<'_> {
    /// Returns the results of the last 30 to 60 seconds.
    pub fn replica_outcomes(&self, app: AppId, replica: ReplicaId) -> OutcomeCounts {
        let record = self.app_status(app).and_then(|status| status.outcomes.by_replica.get(&replica));
        record.map(|record| record.recent.read(self.now())).unwrap_or_default()
    }

    /// Returns the results under this leader, of the replicas that were started with this revision.
    pub fn revision_outcomes(&self, app: AppId, revision: RevisionNumber) -> OutcomeCounts {
        self.app_status(app).and_then(|status| status.outcomes.by_revision.get(&revision)).copied().unwrap_or_default()
    }

    /// Returns the apps that it has called lately, by name.
    pub fn callees(&self, app: AppId) -> Vec<String> {
        let callees = self.app_status(app).into_iter().flat_map(|status| status.callees.keys());
        callees.filter_map(|callee| Some(self.model().apps.get(callee)?.current.spec.name.clone())).collect()
    }

    /// Returns one of the replicas that were ejected lately.
    pub fn ejected_replica(&self, app: AppId) -> Option<ReplicaId> {
        let mut replicas = self.app_status(app)?.outcomes.by_replica.iter();
        replicas.find(|(_, record)| record.was_ejected_lately(self.now())).map(|(id, _)| *id)
    }

    /// Reports a high error rate, and ejected replicas.
    pub(super) fn errors(&self, app: AppId) -> Option<Reason> {
        let outcomes = &self.app_status(app)?.outcomes;
        let recent = outcomes.recent.read(self.now());
        let percent = recent.failed_percent().filter(|_| recent.failed > 0)?;
        let rate = (recent.failed >= LEAST_FAILURES && percent >= HIGH_ERROR_PERCENT).then(|| {
            format!("{percent} % of its requests fail ({} of {} in the last minute)", recent.failed, recent.requests)
        });
        let ejected = self.ejected_replica(app).map(|id| format!("replica {id} was ejected for its errors"));
        let text = rate.into_iter().chain(ejected).reduce(|rate, ejected| format!("{rate}; {ejected}"))?;
        Some(Reason::new("errors", text))
    }

    pub(super) fn explain_errors(&self, app: AppId) -> Option<Answer> {
        let outcomes = &self.app_status(app)?.outcomes;
        let recent = outcomes.recent.read(self.now());
        if recent.failed == 0 {
            return None;
        }
        let of_revisions = outcomes.by_revision.iter().rev().take(2);
        let mut facts: Vec<String> = of_revisions
            .map(|(number, counts)| format!("revision {number}, under this leader: {}", describe(*counts)))
            .collect();
        let mut replicas: Vec<_> = outcomes.by_replica.iter().collect();
        replicas.sort_by_cached_key(|(_, record)| std::cmp::Reverse(record.recent.read(self.now()).failed_percent()));
        let of_replicas = replicas
            .into_iter()
            .filter_map(|(id, _)| Some(format!("replica {id}: {}", self.replica_results(app, *id)?)));
        facts.extend(of_replicas.take(MAX_EXPLAINED_REPLICAS));
        let answer = format!(
            "in the last minute, {}. Errors are status 5xx, gRPC server errors and missing answers",
            describe(recent)
        );
        Some(Answer::new("Which requests fail?", answer, facts))
    }

    /// Describes a replica's requests of the last minute, if it has had any.
    pub(super) fn replica_results(&self, app: AppId, replica: ReplicaId) -> Option<String> {
        let record = self.app_status(app)?.outcomes.by_replica.get(&replica)?;
        let counts = record.recent.read(self.now());
        let ejected = if record.was_ejected_lately(self.now()) { "; it was ejected" } else { "" };
        (counts.requests > 0).then(|| format!("{}{ejected}", describe(counts)))
    }

    /// Returns why the newest revision is stopped, deferred, or does worse although the previous one cannot return.
    pub(super) fn rollout_trouble(&self, declared: &App) -> Option<Reason> {
        let (cluster, good) = (self.cluster()?, self.app_status(declared.id)?.release.previous?);
        let spec = &declared.current.spec;
        let name = with_tenant_flag(&spec.tenant, &spec.name);
        if let Some(why) = cluster.stop_reason(declared) {
            let is_down = declared.has_no_trial() && self.app_status(declared.id)?.counts.current_ready == 0;
            let state = if is_down && cluster.wanted(declared.id) > 0 { "starts again" } else { "serves" };
            let text = format!("the rollout is stopped: {why}; revision {good} {state}; {}", stopped_advice(declared));
            return Some(Reason::new("rollout_stopped", text));
        }
        if declared.rollout == RolloutPhase::Deferred {
            let text = format!(
                "revision {} waits, and revision {good} serves: the node of its volumes cannot run it now; check `resources`, `constraints` and `bellows nodes`",
                declared.current.number
            );
            return Some(Reason::new("waiting", text));
        }
        // The planner stops a revision on trial in its next pass.
        if declared.is_on_trial() {
            return None;
        }
        let ComparisonResult::Worse(why) = cluster.compare_revisions(declared) else { return None };
        let text = format!(
            "{why}; it keeps serving, because revision {good} might not understand its data. Read `bellows logs {name}`, and apply a fix or run `bellows rollback {name}`"
        );
        Some(Reason::new("rollout_errors", text))
    }

    /// Describes a revision that gets requests while it is being tested.
    pub(super) fn canary_progress(&self, declared: &App) -> Option<Reason> {
        let (cluster, status) = (self.cluster()?, self.app_status(declared.id)?);
        let number = declared.current.number;
        let results = match status.release.latest.counts().failed_percent() {
            Some(new) => {
                let old = status.outcomes.of_good_revision.counts().failed_percent().unwrap_or(0);
                format!("; it fails {new} %, and revision {} fails {old} %", declared.serving().number)
            }
            None => String::new(),
        };
        let (RolloutPhase::Canary { step, since }, Some(current)) = (&declared.rollout, declared.canary_step()) else {
            status.release.compared_since.filter(|_| status.counts.canary_ready > 0)?;
            let state = if status.release.lacks_success() { WAITS_FOR_SUCCESS } else { "gets requests" };
            let text = format!("revision {number} is being tested: its test replica {state}{results}");
            return Some(Reason::new("on_trial", text));
        };
        let steps = declared.canary_steps().len();
        let name = with_tenant_flag(&declared.current.spec.tenant, &declared.current.spec.name);
        let until = match current.duration.map(|duration| *since + duration) {
            _ if *step as usize >= steps => "until its replicas are ready".to_owned(),
            None => format!("until `bellows promote {name}`"),
            Some(end) if self.now() < end => format!("for another {}", end - self.now()),
            Some(_) if status.release.lacks_success() => {
                format!("until one has succeeded, or until `bellows promote {name}`")
            }
            Some(_) => "until its results are clear".to_owned(),
        };
        let routed = cluster.routed_canary_share(declared).filter(|routed| *routed < current.share);
        let shortfall = routed.map(|routed| format!("; its ready replicas take only {} so far", routed.percent()));
        let divided = match declared.current.spec.traffic.sticky {
            None => "requests",
            Some(Sticky::Cookie(_)) => "new sessions",
            Some(Sticky::Header(_)) => "sessions",
        };
        let text = format!(
            "revision {number} gets {} of the {divided} {until} (step {} of {steps}){}{results}",
            current.share.percent(),
            steps.min(*step as usize + 1),
            shortfall.unwrap_or_default()
        );
        Some(Reason::new("canary", text))
    }

    /// Returns whether the rollout waits only for `bellows promote`, with all the replicas of its step.
    pub fn awaits_promotion(&self, app: AppId) -> bool {
        let Some((cluster, declared)) = self.cluster().zip(self.model().apps.get(&app)) else { return false };
        let counts = self.app_status(app).map(|status| status.counts).unwrap_or_default();
        declared.awaits_promotion()
            && cluster.needs_trial(declared)
            && cluster.has_passed_comparison(declared)
            && counts.canary_ready >= cluster.wanted_trials(declared)
            && counts.current_ready >= cluster.wanted_serving(declared)
    }

    pub(super) fn unsettled_rollout(&self, declared: &App) -> Option<Settled> {
        if let Some(Reason { code, text }) = self.rollout_trouble(declared) {
            return Some(if code == "waiting" { Settled::NotYet(text) } else { Settled::Failed(text) });
        }
        let cluster = self.cluster()?;
        if declared.is_on_trial() || cluster.has_passed_comparison(declared) {
            return None;
        }
        let state = if cluster.needs_success(declared) { WAITS_FOR_SUCCESS } else { "is being checked for errors" };
        Some(Settled::NotYet(format!("revision {} {state}", declared.current.number)))
    }
}

fn describe(counts: OutcomeCounts) -> String {
    format!(
        "{} of {} failed ({} %), with a mean time of {}",
        counts.failed,
        count(counts.requests, "request", "requests"),
        counts.failed_percent().unwrap_or(0),
        counts.mean_time().unwrap_or_default()
    )
}
