//! Invariants of single replicas.

use super::Checker;
use crate::ids::{NodeId, ReplicaId};
use crate::input::Lifecycle;
use crate::state::replica::{OwnershipStatus, PlacementRecord, Reachability, Replica, RetirementStage};
use bellows_types::app::{Constraint, ConstraintOperator, WhenFull};

impl Checker<'_> {
    pub(super) fn check_replica(&mut self, id: ReplicaId) {
        let state = self.view.state;
        let Some(replica) = state.replicas.get(id) else { return };
        let is_on_node = state.node(replica.node).is_none_or(|node| node.replicas.get(&id).is_some());
        let is_in_app = state.apps.get(&replica.app).is_none_or(|app| app.replicas.get(&id).is_some());
        self.require(is_on_node && is_in_app, 4, || format!("{} or {} does not list {id}", replica.node, replica.app));
        let (fence, last) = (state.fence, state.last_replica);
        let counted = id.fence != fence || id.counter <= last;
        self.require(counted && id.fence <= fence, 5, || format!("{id} under fence {fence}, counter {last}"));
        let orphan = replica.ownership == OwnershipStatus::Orphan;
        let retiring = replica.retirement.is_some();
        self.require(!(orphan && retiring), 6, || format!("{id} is an orphan and retires"));
        let lost = matches!(replica.reachability, Reachability::Lost | Reachability::PresumedRunning(_));
        self.require(!(lost && retiring), 8, || format!("{id} is lost and retires"));
        self.check_stop(replica);
        self.check_start_order(replica);
        self.check_placement(replica);
    }

    fn check_stop(&mut self, replica: &Replica) {
        let Some(retirement) = &replica.retirement else {
            return;
        };
        let (id, stage, never_ready) = (replica.id, retirement.stage, retirement.never_ready);
        let parked = stage != RetirementStage::StoppingIfIdle || replica.observed.parked || never_ready;
        self.require(parked, 7, || format!("{id} is stopped if idle, but not parked"));
        let late = self.view.now >= retirement.deadline;
        let allowed = late || retirement.after_job || never_ready || replica.observed.lifecycle >= Lifecycle::Stopping;
        self.require(stage != RetirementStage::Stopping || allowed, 7, || {
            format!("{id} is stopped before its deadline {}", retirement.deadline)
        });
    }

    fn check_start_order(&mut self, replica: &Replica) {
        let Some(order) = replica.start_order else {
            return;
        };
        let status = self.view.state.node(replica.node);
        let Some(session) = status.and_then(|status| status.live_session()) else {
            return;
        };
        self.require(order <= session.sent, 9, || {
            format!("{} waits for order {order}, only {} were sent", replica.id, session.sent)
        });
    }

    /// Checks only replicas whose start is not acknowledged: rules and labels may have changed since the others were placed.
    fn check_placement(&mut self, replica: &Replica) {
        let Some(app) = self.view.model.apps.get(&replica.app).filter(|_| replica.start_order.is_some()) else {
            return;
        };
        // The rules may have changed while the order was on its way. During a trial, each of the two revisions follows its own.
        let same_rules = app.current.number == replica.revision && !app.is_on_trial();
        if !same_rules || !matches!(replica.placement, PlacementRecord::Decided(_)) {
            return;
        }
        let (id, node, spec) = (replica.id, replica.node, &app.current.spec);
        let violated = spec.constraints.iter().any(|constraint| !self.meets(node, constraint));
        self.require(!violated, 10, || format!("{id} violates a constraint on {node}"));
        let can_run = self.view.state.node(node).is_none_or(|status| spec.runs_on(status.facts.architecture));
        self.require(can_run, 10, || format!("the image of {id} lacks the architecture of {node}"));
        // Invariant 3 compares this count with the replicas.
        let here =
            self.view.state.apps.get(&replica.app).and_then(|status| status.per_node.get(&node)).map_or(0, |n| *n);
        let too_many = spec.max_per_node.is_some_and(|most| here > most);
        self.require(!too_many, 10, || format!("{id} is one of {here} on {node}"));
        let spread = spec.spread.as_ref().filter(|spread| spread.when_full == WhenFull::Refuse && spread.by != "node");
        let unlabelled = spread.is_some_and(|spread| self.label(node, &spread.by).is_none());
        self.require(!unlabelled, 10, || format!("{id} runs on {node}, which lacks the label of the spread"));
    }

    fn label(&self, node: NodeId, key: &str) -> Option<String> {
        self.view.state.node(node)?.facts.labels.get(key).cloned()
    }

    fn meets(&self, node: NodeId, constraint: &Constraint) -> bool {
        let value = self.label(node, &constraint.label);
        let listed = value.as_ref().is_some_and(|value| constraint.values.contains(value));
        match constraint.operator {
            ConstraintOperator::In => listed,
            ConstraintOperator::NotIn => !listed,
            ConstraintOperator::Exists => value.is_some(),
            ConstraintOperator::NotExists => value.is_none(),
        }
    }
}
