//! What must hold after every step, computed naively: nothing here calls the rules of the planner.
//!
//! Used by tests, by the simulator and as a metric of the live controller. Costs O(replicas x log replicas).

mod apps;
mod model;
mod nodes;
mod quotas;
mod replicas;

use std::collections::BTreeMap;
use std::fmt;

use crate::ids::{AppId, NodeId};
use crate::model::Model;
use crate::state::cluster::ClusterState;
use crate::state::replica::Replica;
use crate::step::Core;

pub const INVARIANTS: [(u32, &str); 23] = [
    (1, "the declared resources of a node's replicas fit into the node, unless they ran before this leader"),
    (2, "a node's sums are those of its replicas"),
    (3, "an app's counts are those of its replicas"),
    (4, "every replica is in the lists of its app and its node, and in no other"),
    (5, "replica ids of this leader are within its counter, and none has a higher fence"),
    (6, "orphans are never retired"),
    (
        7,
        "a stop is ordered only for a replica that is parked, was never ready, is past its deadline, or may finish its job",
    ),
    (8, "replicas on silent or lost nodes are not retired"),
    (9, "orders exist only in live sessions, and their sequences were sent"),
    (10, "a replica placed by this leader respects constraints, `max_per_node` and a refusing spread"),
    (11, "no more replicas than wanted take requests"),
    (12, "missing replicas have a cause: no room, back-off, limited replacement, silent nodes, or a rollout"),
    (13, "an elastic app's count is within its bounds"),
    (14, "names and ids of the declared state agree"),
    (15, "an app's requests are the sums over its ingresses and replicas"),
    (16, "subscribers know every replica of an app as it is, and no other"),
    (17, "request policies follow from demand, not from the number of replicas"),
    (18, "allowances are within `policy.max`, and each id is either a replica's or an allowance's"),
    (
        19,
        "while a revision is on trial, at most one replica of the good one is retired for it, and never the last that serves",
    ),
    (20, "while a revision is on trial, only its one trial replica runs it"),
    (21, "standby replicas run the serving revision, and are within `policy.standby` and `policy.max`"),
    (22, "a run has at most one replica that is not being stopped"),
    (23, "above its quota, a tenant's elastic apps want only their declared replicas, or one"),
];

/// An invariant that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Its number in `INVARIANTS`.
    pub number: u32,
    /// The object, with figures.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = INVARIANTS.iter().find(|(number, _)| *number == self.number).map_or("?", |(_, rule)| rule);
        write!(f, "invariant {} ({rule}): {}", self.number, self.text)
    }
}

struct Checker<'a> {
    core: &'a Core,
    model: &'a Model,
    state: &'a ClusterState,
    by_app: BTreeMap<AppId, Vec<&'a Replica>>,
    by_node: BTreeMap<NodeId, Vec<&'a Replica>>,
    by_app_and_node: BTreeMap<(AppId, NodeId), usize>,
    violations: Vec<Violation>,
}

/// Returns all violations. On a follower only the declared state is checked.
pub fn check(core: &Core) -> Vec<Violation> {
    let mut violations = model::check(core.model());
    let Some(state) = core.state() else {
        return violations;
    };
    let (by_app, by_node, by_app_and_node) = Default::default();
    let mut checker =
        Checker { core, model: core.model(), state, by_app, by_node, by_app_and_node, violations: Vec::new() };
    for replica in state.replicas.iter() {
        checker.by_app.entry(replica.app).or_default().push(replica);
        checker.by_node.entry(replica.node).or_default().push(replica);
        *checker.by_app_and_node.entry((replica.app, replica.node)).or_default() += 1;
    }
    checker.check_nodes();
    checker.check_apps();
    checker.check_replicas();
    checker.check_quotas();
    violations.append(&mut checker.violations);
    violations
}

impl Checker<'_> {
    fn require(&mut self, holds: bool, number: u32, text: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(Violation { number, text: text() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::scaling::{PolicyResult, ScalingDemand, ScalingState};
    use crate::workload::{BEGIN, PlacementRule, Workload};
    use bellows_types::app::{Autoscaling, Scale, ScalingPolicy};
    use bellows_types::units::{CpuMilli, Millis, Resources};

    const APP: AppId = AppId(1);
    const NODE: NodeId = NodeId(1);

    /// One app with 3 replicas on 3 nodes.
    fn core() -> Core {
        let workload = Workload { nodes: 3, apps: 1, requests: 1, replicas_each: 3, rule: PlacementRule::None };
        let mut core = Core::new(Default::default());
        for input in workload.setup().into_iter().chain(workload.requests()) {
            core.step(BEGIN, input);
        }
        assert_eq!(check(&core), []);
        core
    }

    type Damage = fn(&mut ClusterState);

    #[test]
    fn damaged_state_is_found() {
        let cases: [(u32, Damage); 6] = [
            (1, |state| state.node_mut(NODE).expect("it joined").facts.capacity = Resources::default()),
            (2, |state| state.node_mut(NODE).expect("it joined").reserved.cpu = CpuMilli(1)),
            (3, |state| state.apps.entry(APP).or_default().counts.current += 1),
            (4, |state| state.apps.entry(APP).or_default().replicas = Default::default()),
            (5, |state| state.last_replica = 0),
            (9, |state| state.node_mut(NODE).expect("it joined").session = None),
        ];
        for (number, damage) in cases {
            let mut core = core();
            damage(core.state_mut());
            let numbers: Vec<u32> = check(&core).iter().map(|violation| violation.number).collect();
            assert!(numbers.contains(&number), "invariant {number} was not found, only {numbers:?}");
        }
    }

    /// 9 requests at 4 each need 3 replicas. Adding those that are not ready yet would start more with every report.
    #[test]
    fn a_count_that_follows_from_running_replicas_is_found() {
        let policies = vec![ScalingPolicy::Concurrency { target: 4 }];
        let bounds = Autoscaling {
            min: 0,
            max: 12,
            idle_grace: Millis(0),
            auto_idle_grace: false,
            spare: 0,
            policies,
            up: None,
            down: None,
            standby: Default::default(),
            metrics: Vec::new(),
            schedule: Vec::new(),
        };
        let mut core = core();
        let mut declared = core.model().apps[&APP].clone();
        declared.current.spec.scale = Scale::Auto(bounds);
        let mut scaling = ScalingState::new(3, &declared.counted);
        scaling.reading.demand = ScalingDemand { held: 9, concurrent: 9, ..ScalingDemand::default() };
        for (required, violations) in [(3, 0), (5, 1)] {
            scaling.reading.policies = vec![PolicyResult { required, text: String::new() }];
            core.state_mut().apps.entry(APP).or_default().scaling = Some(scaling.clone());
            let model = Model { apps: [(APP, declared.clone())].into(), ..core.model().clone() };
            let core = core.with_model(model);
            let found = check(&core).into_iter().filter(|violation| violation.number == 17).count();
            assert_eq!(found, violations, "{required} replicas for 9 requests at 4 each");
        }
    }
}
