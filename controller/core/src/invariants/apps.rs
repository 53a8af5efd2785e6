//! Invariants of apps.

use super::Checker;
use crate::ids::{AppId, NodeId, ReplicaId};
use crate::input::Lifecycle;
use crate::model::rollout::RolloutPhase;
use crate::plan::eviction::UNREADY_FOR_TRIAL;
use crate::state::allowance::GrantedAllowance;
use crate::state::app::AppStatus;
use crate::state::replica::{
    OwnershipStatus, Reachability, Replica, ReplicaRole, Retirement, RetirementCause, RetirementStage,
};
use crate::state::scaling::ScalingState;
use bellows_types::app::{Autoscaling, ScalingPolicy};
use bellows_types::reason::EXITED;
use bellows_types::units::CpuMilli;

/// Neither lost, nor an orphan, nor discarded.
fn counts(replica: &Replica) -> bool {
    !matches!(replica.ownership, OwnershipStatus::Orphan | OwnershipStatus::Discarded)
        && matches!(replica.reachability, Reachability::Reachable | Reachability::Silent)
}

fn is_stopping(replica: &Replica) -> bool {
    replica.observed.lifecycle >= Lifecycle::Stopping
        || replica.retirement.as_ref().is_some_and(|one| one.stage == RetirementStage::Stopping)
}

impl<'a> Checker<'a> {
    fn bounds(&self, app: AppId) -> Option<&'a Autoscaling> {
        self.view.bounds(self.view.model.apps.get(&app)?)
    }

    /// The checks of each replica and node find a replica or an allowance that is missing from the app's lists.
    pub(super) fn check_app(&mut self, id: AppId) {
        let state = self.view.state;
        let Some(status) = state.apps.get(&id) else { return };
        let listed = status.replicas.keys().filter_map(|replica| state.replicas.get(*replica));
        let replicas: Vec<&Replica> = listed.filter(|replica| replica.app == id).collect();
        let granted = status.allowances.iter().filter_map(|(replica, node)| state.node(*node)?.allowances.get(replica));
        let allowances: Vec<&GrantedAllowance> = granted.filter(|granted| granted.allowance.app == id).collect();
        self.check_lists(id, status, &replicas);
        self.check_counts(id, status, &replicas);
        self.check_requests(id, status, &replicas);
        self.check_routes(id, status, &replicas);
        self.check_allowances(id, status, &replicas, &allowances);
        self.check_wanted(id, status, &replicas);
        self.check_trial(id, status, &replicas);
    }

    fn check_lists(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica]) {
        let ids = |filter: fn(&Replica) -> bool| replicas.iter().filter(move |one| filter(one)).map(|one| &one.id);
        self.require_same(status.replicas.keys(), ids(|_| true), 4, format_args!("{id} lists"));
        let mut nodes: Vec<NodeId> = replicas.iter().map(|replica| replica.node).collect();
        nodes.sort_unstable();
        let per_node = nodes.chunk_by(PartialEq::eq).map(|same| (same[0], same.len() as u32));
        let stored = status.per_node.iter().map(|(node, count)| (*node, *count));
        self.require_same(stored, per_node, 3, format_args!("{id} has per node"));
        let retiring = ids(|one| one.retirement.is_some());
        self.require_same(status.retiring.iter(), retiring, 3, format_args!("{id} retires"));
        let standby = ids(|one| one.standby.is_some());
        self.require_same(status.standby.replicas.iter(), standby, 4, format_args!("{id} lists for standby"));
    }

    fn check_counts(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica]) {
        let stored = status.counts;
        let count = |filter: &dyn Fn(&Replica) -> bool| replicas.iter().filter(|one| filter(one)).count() as u32;
        let stays = |one: &Replica| counts(one) && !is_stopping(one) && one.retirement.is_none();
        let supply = |one: &Replica| stays(one) && !one.is_standby();
        let ready = |one: &Replica| one.observed.ready && !one.observed.parked && one.is_awake();
        let known = |one: &Replica| !matches!(one.ownership, OwnershipStatus::Orphan | OwnershipStatus::Discarded);
        let held = |one: &Replica| matches!(one.reachability, Reachability::PresumedRunning(_));
        let rows = [
            ("current", stored.current, count(&|one| supply(one) && one.role == ReplicaRole::Current)),
            (
                "current_ready",
                stored.current_ready,
                count(&|one| supply(one) && one.role == ReplicaRole::Current && ready(one)),
            ),
            ("outdated", stored.outdated, count(&|one| supply(one) && one.role == ReplicaRole::Outdated)),
            (
                "outdated_ready",
                stored.outdated_ready,
                count(&|one| supply(one) && one.role == ReplicaRole::Outdated && ready(one)),
            ),
            ("trial", stored.trial, count(&|one| supply(one) && one.role == ReplicaRole::Trial)),
            ("abandoned", stored.abandoned, count(&|one| supply(one) && one.role == ReplicaRole::AbandonedTrial)),
            ("standby", stored.standby, count(&|one| stays(one) && one.is_standby())),
            ("retiring", stored.retiring, count(&|one| counts(one) && !is_stopping(one) && one.retirement.is_some())),
            ("stopping", stored.stopping, count(&|one| counts(one) && is_stopping(one))),
            ("lost", stored.lost, count(&|one| known(one) && one.reachability == Reachability::Lost)),
            ("held", stored.held, count(&|one| known(one) && held(one))),
        ];
        for (name, stored, actual) in rows {
            self.require(stored == actual, 3, || format!("{id} has {name} {stored}, actual {actual}"));
        }
        let works = |one: &Replica| one.observed.ready_after.is_some() && one.gets_requests() && one.is_awake();
        let working = replicas.iter().filter(|one| counts(one) && !is_stopping(one) && works(one));
        let cpu = working.fold(CpuMilli(0), |sum, one| sum + one.observed.used.cpu);
        self.require(cpu == stored.used_cpu, 3, || format!("{id} uses {}, actual {cpu}", stored.used_cpu));
    }

    fn check_requests(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica]) {
        let in_flight: u64 =
            replicas.iter().filter(|one| counts(one)).map(|one| u64::from(one.observed.requests)).sum();
        let stored = status.counts.in_flight;
        self.require(in_flight == stored, 15, || format!("{id} has {stored} in flight, actual {in_flight}"));
        let held: u64 = status.requests.ingresses.values().map(|ingress| u64::from(ingress.held)).sum();
        let stored = status.requests.held;
        self.require(held == stored, 15, || format!("{id} has {stored} held, actual {held}"));
    }

    fn check_routes(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica]) {
        let Some(table) = &status.routes else { return };
        let routed = table.replicas.iter().map(|(id, route)| (*id, route.ready && !route.parked));
        let is_kept = |one: &Replica| one.is_last_resort && one.ownership.counts();
        let visible = |one: &&&Replica| {
            (counts(one) || is_kept(one))
                && one.observed.ever_ready
                && !is_stopping(one)
                && one.gets_requests()
                && (one.is_awake() || one.role == ReplicaRole::Current)
        };
        let takes_requests =
            |one: &Replica| one.observed.ready && !one.observed.parked && one.retirement.is_none() && one.is_awake();
        let actual = replicas.iter().filter(visible).map(|one| (one.id, takes_requests(one)));
        self.require_same(routed, actual, 16, format_args!("{id} is routed to"));
        let unknown = table.subscribers.iter().any(|node| !status.requests.ingresses.contains_key(node));
        self.require(!unknown, 16, || format!("{id} has a subscriber that did not subscribe"));
    }

    fn check_allowances(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica], own: &[&GrantedAllowance]) {
        let mut actual: Vec<ReplicaId> = own.iter().map(|one| one.allowance.id).collect();
        actual.sort_unstable();
        self.require_same(status.allowances.keys(), actual.iter(), 18, format_args!("{id} lists allowances"));
        let valid = own.iter().filter(|one| one.withdrawn_in.is_none()).count();
        let used = replicas.iter().find(|one| status.allowances.contains_key(&one.id)).map(|one| one.id);
        self.require(used.is_none(), 18, || format!("{used:?} is a replica and still an allowance"));
        // A node that returns brings its allowances back, and only a leader with a quorum may withdraw them.
        if let Some(bounds) = self.bounds(id).filter(|_| self.view.state.has_quorum) {
            self.require(valid <= bounds.max as usize, 18, || {
                format!("{id} has {valid} allowances of {}: {own:?}", bounds.max)
            });
        }
    }

    fn check_wanted(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica]) {
        let Some(declared) = self.view.model.apps.get(&id) else {
            return;
        };
        if declared.run.is_some() {
            let attempts =
                replicas.iter().filter(|one| one.reachability == Reachability::Reachable && !is_stopping(one)).count();
            let may_order = self.view.state.has_quorum && !self.view.model.observing;
            return self.require(attempts <= 1 || !may_order, 22, || format!("the run {id} has {attempts} replicas"));
        }
        let wanted = match (self.bounds(id), &status.scaling) {
            (Some(bounds), Some(scaling)) => {
                let within = (bounds.min..=bounds.max).contains(&scaling.wanted);
                self.require(within, 13, || format!("{id} wants {} outside its bounds", scaling.wanted));
                self.check_policies(id, bounds, scaling);
                scaling.wanted
            }
            _ => declared.wanted,
        };
        let is_paused =
            declared.is_stopped_for_run() || declared.volume_keys().any(|key| self.view.model.is_volume_paused(&key));
        let wanted = if is_paused || declared.runs.is_stopped || declared.runs.has_exited { 0 } else { wanted };
        if self.view.state.has_quorum && !self.view.model.observing && self.view.model.incarnation > 0 {
            self.check_surplus(id, wanted, replicas);
            self.check_missing(id, wanted, status, replicas);
            self.check_standby(id, status, replicas);
        }
    }

    fn check_trial(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica]) {
        let Some(declared) = self.view.model.apps.get(&id).filter(|declared| declared.is_on_trial()) else {
            return;
        };
        let (good, applied) = (declared.serving(), declared.current.at);
        let sacrificed = |one: &&&Replica| {
            let retired = |one: &Retirement| one.cause == RetirementCause::Outdated && one.since > applied;
            good.runs_like(one.revision) && one.retirement.as_deref().is_some_and(retired)
        };
        let count = replicas.iter().filter(sacrificed).count();
        // The others may have been lost with their node since, or have been evicted by a higher priority.
        let is_new = |one: &&Replica| one.retirement.as_ref().is_some_and(|it| it.since == self.view.now);
        let serving = status.counts.current + status.counts.outdated + status.counts.held + status.counts.lost;
        let wanted = status.scaling.as_ref().map_or(declared.wanted, |scaling| scaling.wanted);
        let was_unready =
            |one: &&Replica| one.retirement.as_ref().is_some_and(|it| it.reason.code == UNREADY_FOR_TRIAL);
        let has_evicted = replicas.iter().any(|one| one.is_retiring_for_room() && !sacrificed(&one));
        let is_harmless = serving > 0
            || has_evicted
            || wanted == 0
            || replicas.iter().filter(sacrificed).all(|one| was_unready(one) || !is_new(one));
        // A revision with a volume for one writer has stopped all old replicas before it was deferred. That is no trial.
        let is_few = count == 1 || declared.has_no_trial();
        self.require(count == 0 || is_few && is_harmless, 19, || {
            format!("{id} retires {count} good replicas for revision {}, {serving} are left", declared.current.number)
        });
        let trials = replicas.iter().filter(|one| one.role == ReplicaRole::Trial && one.retirement.is_none());
        let trials = trials.filter(|one| one.start_order.is_some() && counts(one)).count();
        self.require(trials <= 1 || matches!(declared.rollout, RolloutPhase::Canary { .. }), 20, || {
            format!("{id} starts {trials} replicas of a revision on trial")
        });
    }

    fn check_policies(&mut self, id: AppId, bounds: &Autoscaling, scaling: &ScalingState) {
        let demand = scaling.reading.demand;
        for (policy, result) in bounds.policies.iter().zip(&scaling.reading.policies) {
            let (requests, target) = match policy {
                ScalingPolicy::Concurrency { target } => (demand.concurrent, *target),
                ScalingPolicy::RequestsPerSecond { target } => (demand.per_second, *target),
                ScalingPolicy::Cpu { .. } | ScalingPolicy::Memory { .. } => continue,
            };
            let enough = u64::from(result.required) * u64::from(target) >= requests;
            let least = u64::from(result.required.saturating_sub(1)) * u64::from(target) < requests.max(1);
            let required = result.required;
            self.require(enough && least, 17, || {
                format!("{id}: {required} replicas for {requests} requests at {target} each")
            });
        }
    }

    fn check_surplus(&mut self, id: AppId, wanted: u32, replicas: &[&Replica]) {
        let takes_requests = |one: &&&Replica| {
            one.ownership == OwnershipStatus::Declared
                && one.role == ReplicaRole::Current
                && one.retirement.is_none()
                && !one.is_standby()
                && one.observed.lifecycle < Lifecycle::Stopping
                && one.reachability == Reachability::Reachable
        };
        let count = replicas.iter().filter(takes_requests).count();
        self.require(count <= wanted as usize, 11, || format!("{id} wants {wanted}, {count} take requests"));
    }

    fn check_standby(&mut self, id: AppId, status: &AppStatus, replicas: &[&Replica]) {
        let is_kept = |one: &&&Replica| {
            let is_reachable = counts(one) && one.reachability == Reachability::Reachable;
            one.is_standby() && is_reachable && !is_stopping(one) && one.retirement.is_none()
        };
        let outdated = replicas.iter().filter(is_kept).find(|one| one.role != ReplicaRole::Current).map(|one| one.id);
        self.require(outdated.is_none(), 21, || format!("{outdated:?} is outdated and stays in standby"));
        let most = match self.bounds(id) {
            Some(bounds) => bounds.standby.replicas.min(bounds.max.saturating_sub(status.counts.current)),
            None => 0,
        };
        let kept = replicas.iter().filter(is_kept).count();
        self.require(kept <= most as usize, 21, || {
            format!("{id} keeps {kept} replicas in standby, and may keep {most}")
        });
    }

    fn check_missing(&mut self, id: AppId, wanted: u32, status: &AppStatus, replicas: &[&Replica]) {
        let now = self.view.now;
        let present = |one: &&&Replica| {
            let held = matches!(one.reachability, Reachability::PresumedRunning(_));
            one.ownership == OwnershipStatus::Declared
                && one.reachability != Reachability::Lost
                && (held || one.observed.lifecycle < Lifecycle::Stopping)
        };
        let backing_off = status.backoff.delay.retry_at.iter().filter(|at| **at > now).count();
        let total = replicas.iter().filter(present).count() + backing_off;
        if total >= wanted as usize {
            return;
        }
        let stops_first = self.view.model.apps.get(&id).is_some_and(|app| app.stops_first());
        let explained = status.unplaced.is_some()
            || (stops_first && status.counts.stopping > 0)
            || now < self.view.state.replacement_limiter.active_until
            || status.assumed > 0
            || (status.run_step_proposed_at.is_some() && status.terminated.iter().any(|one| one.why.code == EXITED))
            || self.view.starts_postponed_until(id).is_some()
            || self.view.model.apps.get(&id).is_some_and(|app| crate::plan::conditions::blocks_starts(&self.view, app))
            || !status.allowances.is_empty()
            || replicas.iter().any(|one| one.role != ReplicaRole::Current || one.retirement.is_some());
        self.require(explained, 12, || {
            format!("{id} wants {wanted}, {total} run or back off, and nothing explains the rest")
        });
    }
}
