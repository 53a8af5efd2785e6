//! Invariants of nodes.

use super::Checker;
use crate::ids::NodeId;
use crate::input::Lifecycle;
use crate::model::command::NodeState;
use crate::state::allowance::{ALLOWANCE, Allowance};
use crate::state::node::{Liveness, NodeStatus};
use crate::state::replica::{PlacementRecord, Replica};
use bellows_types::units::{CpuMilli, Resources};

impl Checker<'_> {
    /// The check of each replica finds one that is missing from the node's list.
    pub(super) fn check_node(&mut self, id: NodeId) {
        let state = self.view.state;
        let Some(status) = state.node(id) else { return };
        let listed = status.replicas.keys().filter_map(|replica| state.replicas.get(*replica));
        let replicas: Vec<&Replica> = listed.filter(|replica| replica.node == id).collect();
        self.check_sums(id, status, &replicas);
        self.check_capacity(id, status, &replicas);
        let actual = replicas.iter().map(|replica| &replica.id);
        self.require_same(status.replicas.keys(), actual, 4, format_args!("{id} lists"));
        let declared = self.view.model.nodes.get(&id);
        let is_draining = declared.is_some_and(|declared| matches!(declared.state, NodeState::Draining { .. }));
        self.require(state.draining.contains(&id) == is_draining, 4, || {
            format!("the draining nodes are wrong about {id}")
        });
        let live = status.live_session().is_some();
        self.require(status.liveness != Liveness::Up || live, 9, || format!("{id} is up without a live session"));
        for Allowance { app, id: replica, .. } in status.allowances.values().map(|granted| granted.allowance) {
            let is_listed = state.apps.get(&app).is_none_or(|app| app.allowances.get(&replica) == Some(&id));
            self.require(is_listed, 18, || format!("{app} does not list the allowance {replica} of {id}"));
        }
    }

    fn check_sums(&mut self, id: NodeId, status: &NodeStatus, replicas: &[&Replica]) {
        let sum = |each: &dyn Fn(&Replica) -> Resources| {
            replicas.iter().fold(Resources::default(), |sum, replica| sum + each(replica))
        };
        let reserved = sum(&|replica| replica.resources);
        let stored = status.reserved;
        self.require(reserved == stored, 2, || format!("{id} has {stored:?} reserved, actual {reserved:?}"));
        let bookings = self.view.state.bookings.on(id);
        let booked = bookings.fold(Resources::default(), |sum, (_, booking)| sum + booking.size);
        let stored = status.booked;
        self.require(booked == stored, 2, || format!("{id} has {stored:?} booked, actual {booked:?}"));
        let measured_after = self.view.limits.measured_after;
        let unmeasured = sum(&|replica| {
            let observed = &replica.observed;
            let young = observed.running_for < measured_after && observed.lifecycle < Lifecycle::Stopping;
            if young { replica.resources - observed.used } else { Resources::default() }
        });
        let stored = status.unmeasured;
        self.require(unmeasured == stored, 2, || format!("{id} has {stored:?} unmeasured, actual {unmeasured:?}"));
    }

    /// Replicas that ran before this leader, and orphans, may exceed a node's capacity. Nothing may be added to a full node. An order may
    /// cross an allowance that the agent has used meanwhile; the agent then rejects the order.
    fn check_capacity(&mut self, id: NodeId, status: &NodeStatus, replicas: &[&Replica]) {
        let by_agent =
            |one: &Replica| matches!(&one.placement, PlacementRecord::Reported(why) if why.code == ALLOWANCE);
        let ordered_at = replicas.iter().filter(|one| one.start_order.is_some()).map(|one| one.since).max();
        let crossed = replicas.iter().filter(|one| by_agent(one) && Some(one.since) >= ordered_at);
        let mut reserved = crossed.fold(status.reserved, |sum, one| sum - one.resources);
        for borrower in replicas.iter().filter(|one| one.placement.borrows_cpu()) {
            reserved.cpu = reserved.cpu - borrower.resources.cpu;
        }
        // A borrower needs only memory, also beside replicas that borrowed CPU while their agent had no leader.
        let newest = replicas.iter().filter(|replica| replica.start_order.is_some()).max_by_key(|replica| replica.id);
        if newest.is_some_and(|newest| newest.placement.borrows_cpu()) {
            reserved.cpu = CpuMilli(0);
        }
        let fits = reserved.fits(&status.facts.capacity);
        // So may a wake, or the growth of a standby replica.
        let fits = fits || replicas.iter().any(|one| one.standby.is_some());
        let newest = newest.map(|replica| replica.id);
        self.require(fits || newest.is_none() || status.liveness != Liveness::Up, 1, || {
            let (reserved, capacity) = (status.reserved, status.facts.capacity);
            format!("{id} has {reserved:?} of {capacity:?} reserved, and {newest:?} was placed on it")
        });
    }
}
