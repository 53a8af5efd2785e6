//! `bellows explain APP`: why so many replicas, why not more, what is being waited for, what ended.
//!
//! Reasons outlive a leader: a replica's placement is stored by its agent, its end by the agent or by Raft, the wanted count by Raft.
//! What is being waited for is computed anew.

use serde::Serialize;

use super::View;
use super::rows::AppRow;
use crate::ids::{AppId, ReplicaId};
use crate::model::App;
use crate::model::apply::POLICIES;
use crate::placement::filters::{has_reached_max_per_node, out_of_service};
use crate::placement::measured::placed_spec;
use crate::plan::rollout::blockers;
use crate::state::app::AppStatus;
use crate::state::classes::ClassCache;
use crate::state::rebalance::RunningMove;
use crate::state::rejections::Rejections;
use crate::state::replica::Reachability;

use bellows_types::reason::count;

/// Terminated replicas listed for an app. `explain ID` finds the others.
const MAX_LISTED_ENDS: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Answer {
    /// For example "Why 3 replicas of web?".
    pub question: String,
    /// One sentence.
    pub answer: String,
    pub facts: Vec<String>,
}

impl Answer {
    pub(super) fn new(question: impl Into<String>, answer: impl Into<String>, facts: Vec<String>) -> Self {
        Self { question: question.into(), answer: answer.into(), facts }
    }
}

impl View<'_> {
    pub fn explain_app(&self, id: AppId) -> Vec<Answer> {
        let status = self.app_status(id);
        let ends = status.and_then(|status| self.explain_ends(status));
        let (Some(declared), Some(row)) = (self.model().apps.get(&id), self.app(id)) else {
            let name = self.app_name(id);
            let alive = status.map_or(0, |status| status.counts.alive());
            let facts = vec![format!("{} stopping", count(alive, "replica is", "replicas are"))];
            let removed = Answer::new(format!("Why no replicas of {name}?"), format!("app {name} was removed"), facts);
            return [Some(removed), ends].into_iter().flatten().collect();
        };
        let mut answers =
            Vec::from_iter(declared.current.spec.job().is_none().then(|| self.explain_count(declared, &row)));
        answers.extend(self.explain_runs(declared));
        answers
            .extend(self.skipped_runs(declared).map(|why| Answer::new("Why are runs skipped?", why.text, Vec::new())));
        answers.extend(declared.runs.active.iter().find_map(|run| self.explain_unplaced(*run, self.app_status(*run)?)));
        answers.extend(
            self.warning(id).map(|warning| Answer::new("What do its replicas warn of?", warning.text, Vec::new())),
        );
        if let Some(status) = status {
            answers.extend(self.explain_release(id));
            answers.extend(self.explain_errors(id));
            answers.extend(self.oom_kill(id).map(|kill| Answer::new("Were processes killed?", kill.text, Vec::new())));
            answers.extend(self.crash_loop(id).map(|why| Answer::new("Why has it not settled?", why, Vec::new())));
            answers.extend(self.unhealthy(declared).map(|why| Answer::new("Is it healthy?", why, Vec::new())));
            answers.extend(self.explain_standby(declared, status));
            answers.extend(self.explain_memory(declared));
            answers.extend(self.explain_limits(id));
            answers.extend(self.explain_unplaced(id, status));
            answers.extend(self.explain_waiting(status));
            answers.extend(self.explain_refusals(status));
            answers.extend(self.explain_moves(status));
            answers.extend(self.explain_rollout(id, status));
        }
        answers.extend(self.explain_certificates(declared));
        answers.extend(self.explain_volumes(declared));
        answers.extend(self.explain_image(declared));
        answers.extend(ends);
        answers
    }

    fn explain_count(&self, declared: &App, row: &AppRow) -> Answer {
        let recorded = &declared.counted;
        let scaling = self.app_status(declared.id).and_then(|status| status.scaling.as_ref());
        let (why, at) = scaling.map_or((&recorded.why, recorded.at), |one| (&one.reason, one.decided_at));
        let by = if at > recorded.at { POLICIES } else { &recorded.by };
        let answer = match declared.stop_cause() {
            Some(cause) => cause.text,
            None => format!("{} wanted: {why}, by {by} at {}", row.wanted, at.utc()),
        };
        let mut facts = vec![format!(
            "now: {} ready, {} starting, {} stopping, {} lost; generation {}, revision {}",
            row.ready, row.starting, row.stopping, row.lost, row.generation, row.revision
        )];
        if let Some(bounds) = self.bounds(declared) {
            self.explain_scaling(declared.id, bounds, &mut facts);
            facts.extend(self.signal_facts(declared));
        }
        Answer::new(format!("Why {} of {}?", count(row.wanted, "replica", "replicas"), row.name), answer, facts)
    }

    fn explain_release(&self, id: AppId) -> Option<Answer> {
        if let Some(trouble) = self.rollout_trouble(self.model().apps.get(&id)?) {
            return Some(Answer::new("What is wrong with the newest revision?", trouble.text, Vec::new()));
        }
        let release = self
            .release(id)
            .filter(|_| self.model().apps.get(&id).is_some_and(|app| app.is_on_trial() && !app.runs.waits))?;
        Some(Answer::new("Why does the newest revision not serve yet?", release.text, Vec::new()))
    }

    fn explain_limits(&self, id: AppId) -> Option<Answer> {
        let mut limits = self.reached_limits(id).map(|limit| limit.text);
        Some(Answer::new("What limits it?", limits.next()?, limits.collect()))
    }

    fn explain_waiting(&self, status: &AppStatus) -> Option<Answer> {
        let (now, state) = (self.now(), self.state()?);
        let mut facts: Vec<String> = Vec::new();
        for retry in status.backoff.delay.retry_at.iter().filter(|at| **at > now) {
            let level = status.backoff.delay.level;
            facts.push(format!(
                "replicas that exited early, in a row: {level}; the next replica starts in {}",
                *retry - now
            ));
        }
        if status.is_worker && status.counts.stopping > 0 {
            facts.push(format!("{} stopping, and may keep capacity and volumes for up to {} to finish a job. If one hangs, run `bellows kill REPLICA`, or apply a lower `drain_deadline`", count(status.counts.stopping, "worker is", "workers are"), status.drain_deadline));
        }
        let hidden = status.assumed.saturating_sub(status.counts.alive());
        if hidden > 0 && !state.is_accounted() {
            let replicas = count(hidden, "replica", "replicas");
            facts.push(format!("up to {replicas} may run on nodes that have not reported to this new leader yet"));
        }
        let limited_until = state.replacement_limiter.active_until;
        if now < limited_until && status.counts.lost > 0 {
            facts.push(format!(
                "replicas on lost nodes are replaced slowly for another {}: the network may have failed",
                limited_until - now
            ));
        }
        if !state.has_quorum {
            facts.push("no quorum: no commands are sent to agents. Check the other controllers".to_owned());
        }
        if self.model().observing {
            facts.push("the cluster was restored from a backup and only observes".to_owned());
        }
        let first = (!facts.is_empty()).then(|| facts.remove(0))?;
        Some(Answer::new("What is being waited for?", first, facts))
    }

    fn explain_refusals(&self, status: &AppStatus) -> Option<Answer> {
        let (now, ingresses) = (self.now(), &status.requests.ingresses);
        let refusals = ingresses.iter().filter_map(|(node, one)| Some((node, one, one.last_refusal.as_ref()?)));
        let facts: Vec<String> = refusals
            .map(|(node, ingress, (why, at))| {
                format!("{} at {}, the last one {} ago: {why}", ingress.refused, self.node_name(*node), now - *at)
            })
            .collect();
        let refused: u64 = ingresses.values().map(|ingress| ingress.refused).sum();
        let requests = count(refused, "request was refused", "requests were refused");
        let answer = format!("{requests} since the ingresses connected to this leader");
        (!facts.is_empty()).then(|| Answer::new("Which requests were refused, and why?", answer, facts))
    }

    fn explain_rollout(&self, id: AppId, status: &AppStatus) -> Option<Answer> {
        let outdated = Some(status.counts.outdated).filter(|outdated| *outdated > 0)?;
        let replicas = count(outdated, "replica is", "replicas are");
        let answer = format!("{replicas} not replaced yet: {}", blockers(&self.cluster()?, id));
        Some(Answer::new("Why do outdated replicas run?", answer, Vec::new()))
    }

    fn explain_moves(&self, status: &AppStatus) -> Option<Answer> {
        let line = |(id, one): (&ReplicaId, &RunningMove)| {
            format!("{id} moves to {}, because {}", self.node_name(one.to), one.reason.text)
        };
        let facts: Vec<String> = status.moves.running.iter().map(line).collect();
        let answer = "rebalancing replaces them; each is stopped when its replacement is ready and it is idle";
        (!facts.is_empty()).then(|| Answer::new("Why do replicas move?", answer, facts))
    }

    fn explain_ends(&self, status: &AppStatus) -> Option<Answer> {
        let known = Some(status.terminated.len()).filter(|known| *known > 0)?;
        let listed = known.min(MAX_LISTED_ENDS);
        let answer = match known > listed {
            true => format!("the last {listed} of {known}; `bellows explain ID` shows each"),
            false => format!("{} known", count(known as u64, "replica is", "replicas are")),
        };
        let lines = status.terminated.iter().rev().take(listed).map(|one| self.terminated_line(one)).collect();
        Some(Answer::new("Which replicas exited or were stopped, and why?", answer, lines))
    }

    fn explain_unplaced(&self, id: AppId, status: &AppStatus) -> Option<Answer> {
        let unplaced = status.unplaced.as_ref()?;
        let question = format!("Why is there no node for {}?", count(unplaced.count, "replica", "replicas"));
        let answer = match unplaced.rejected_nodes {
            0 => unplaced.text.clone(),
            nodes => {
                let nodes = count(nodes, "node has", "nodes have");
                format!("{nodes} rejected them since {}, each for the first reason that applies", unplaced.since.utc())
            }
        };
        let mut facts =
            if unplaced.rejections.is_some() { self.rejections_now(id, unplaced.trial)? } else { Vec::new() };
        facts.extend(self.state()?.pools.notes.get(&id).filter(|note| !note.is_empty()).cloned());
        if unplaced.rejected_nodes > 0 {
            facts.extend(super::explain_capacity::claim_facts(&self.cluster()?, id));
            facts.extend(self.longest_stop(id, unplaced.trial));
        }
        Some(Answer::new(question, answer, facts))
    }

    /// Asks every node, and returns one line for each filter.
    fn rejections_now(&self, app: AppId, is_trial: bool) -> Option<Vec<String>> {
        let view = self.cluster()?;
        let revision = view.model.apps.get(&app)?.revision_to_start(is_trial);
        let rejections = Rejections::find(&view, &mut ClassCache::default(), app, revision, is_trial, None);
        Some(rejections.facts(&view, &placed_spec(&view, app, revision)))
    }

    /// Names a replica whose end would free room where the app can run. It may belong to an app that was removed, which no other answer mentions.
    fn longest_stop(&self, app: AppId, is_trial: bool) -> Option<String> {
        let view = self.cluster()?;
        let spec = &view.model.apps.get(&app)?.revision_to_start(is_trial).spec;
        let stopping = view.state.replicas.iter().filter(|one| {
            one.is_stopping()
                && one.reachability == Reachability::Reachable
                && out_of_service(&view, one.node, spec).is_none()
                && view.state.node(one.node).is_some_and(|node| spec.resources().fits(&node.facts.capacity))
                && (one.app == app || !has_reached_max_per_node(&view, app, one.node, spec))
        });
        let oldest = stopping.min_by_key(|one| one.retirement.as_ref().map(|retirement| retirement.since))?;
        let (id, node) = (oldest.id, self.node_name(oldest.node));
        if view.model.apps.get(&oldest.app).is_some_and(|other| other.current.spec.tenant != spec.tenant) {
            return Some(format!(
                "a replica of another app is stopping on {node}, and keeps its capacity until it has exited"
            ));
        }
        Some(format!(
            "replica {id} on {node} is stopping, and keeps its capacity until it has exited; if it hangs, run `bellows kill {id}`"
        ))
    }
}
