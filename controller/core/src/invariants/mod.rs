//! What must hold after every step, computed naively: nothing here calls the rules of the planner.
//!
//! Used by tests, by the simulator and as a metric of the live controller, which checks one part at a time between its
//! decisions. So no part may visit the replicas of other nodes or apps.

mod apps;
mod model;
mod nodes;
mod quotas;
mod replicas;

use std::fmt;

use crate::context::ClusterView;
use crate::ids::{AppId, NodeId, ReplicaId};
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
    (
        12,
        "missing replicas have a cause: no room, back-off, limited replacement, silent nodes, a rollout, or a single writer that stops",
    ),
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
    view: ClusterView<'a>,
    violations: Vec<Violation>,
}

/// Returns all violations. On a follower only the declared state is checked.
pub fn check(core: &Core) -> Vec<Violation> {
    core.view().cluster().map_or_else(|| model::check(core.model()), check_leader)
}

/// Returns all violations in a leader's declared and observed state.
pub fn check_leader(view: ClusterView<'_>) -> Vec<Violation> {
    let mut checker = Checker { view, violations: Vec::new() };
    parts_of(&view).for_each(|part| checker.check(part));
    checker.violations
}

/// What can be checked on its own.
#[derive(Clone, Copy, Debug)]
pub enum CheckedPart {
    Declared,
    Node(NodeId),
    App(AppId),
    Replica(ReplicaId),
    Quotas,
}

/// Returns the parts that [`check`] checks.
pub fn parts(core: &Core) -> Vec<CheckedPart> {
    core.view().cluster().map_or_else(|| vec![CheckedPart::Declared], |view| parts_of(&view).collect())
}

/// Returns the violations in one part. A part that is gone has none.
pub fn check_part(core: &Core, part: CheckedPart) -> Vec<Violation> {
    let Some(view) = core.view().cluster() else { return model::check(core.model()) };
    let mut checker = Checker { view, violations: Vec::new() };
    checker.check(part);
    checker.violations
}

fn parts_of<'a>(view: &ClusterView<'a>) -> impl Iterator<Item = CheckedPart> + use<'a> {
    let nodes = view.state.nodes().map(|(id, _)| CheckedPart::Node(id));
    let apps = view.state.apps.keys().copied().map(CheckedPart::App);
    let replicas = view.state.replicas.ids().map(CheckedPart::Replica);
    [CheckedPart::Declared].into_iter().chain(nodes).chain(apps).chain(replicas).chain([CheckedPart::Quotas])
}

impl Checker<'_> {
    fn check(&mut self, part: CheckedPart) {
        match part {
            CheckedPart::Declared => self.violations.extend(model::check(self.view.model)),
            CheckedPart::Node(id) => self.check_node(id),
            CheckedPart::App(id) => self.check_app(id),
            CheckedPart::Replica(id) => self.check_replica(id),
            CheckedPart::Quotas => self.check_quotas(),
        }
    }

    fn require(&mut self, holds: bool, number: u32, text: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(Violation { number, text: text() });
        }
    }

    /// Requires that a stored list equals the one computed here. `what` continues with the stored list in the message.
    fn require_same<T: PartialEq + fmt::Debug>(
        &mut self,
        stored: impl Iterator<Item = T> + Clone,
        actual: impl Iterator<Item = T> + Clone,
        number: u32,
        what: fmt::Arguments<'_>,
    ) {
        self.require(stored.clone().eq(actual.clone()), number, || {
            format!("{what} {:?}, actual {:?}", Vec::from_iter(stored), Vec::from_iter(actual))
        });
    }
}
