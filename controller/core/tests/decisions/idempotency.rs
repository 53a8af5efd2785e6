//! Idempotency keys: a repeated request changes nothing and gets the first answer.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::ids::{AppId, Generation, NodeId};
use bellows_core::input::Request;
use bellows_core::limits::MAX_IDEMPOTENCY_KEYS;
use bellows_core::model::command::{NodeState, Outcome, Refusal};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, scale};

fn with_web() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    cluster.request(apply(app("web", 1)));
    cluster
}

fn answer(generation: u64, changed: bool) -> Option<Outcome> {
    Some(Outcome::App { app: AppId(1), generation: Generation(generation), changed })
}

#[test]
fn a_repeated_request_gets_the_first_answer() {
    let mut cluster = with_web();
    assert_eq!(cluster.request_with_key("k1", scale("web", 5)), answer(2, true));
    assert_eq!(cluster.request(scale("web", 7)), answer(3, true));
    assert_eq!(cluster.request_with_key("k1", scale("web", 5)), answer(2, true));
    assert_eq!(cluster.core.model().apps[&AppId(1)].wanted, 7, "the repeated request changed something");
    let reused = Some(Outcome::Refused(Refusal::KeyReused { key: "k1".to_owned() }));
    assert_eq!(cluster.request_with_key("k1", scale("web", 6)), reused);
    cluster.elect_leader();
    assert_eq!(cluster.request_with_key("k1", scale("web", 5)), answer(2, true), "from the next leader");
}

#[test]
fn a_refusal_is_repeated_too() {
    let mut cluster = with_web();
    let wrong =
        || Request::Remove { tenant: "default".to_owned(), name: "web".to_owned(), expected: Some(Generation(9)) };
    let first = cluster.request_with_key("k1", wrong());
    assert!(matches!(&first, Some(Outcome::Refused(Refusal::WrongGeneration { .. }))), "{first:?}");
    cluster.request(scale("web", 2));
    assert_eq!(cluster.request_with_key("k1", wrong()), first);
}

#[test]
fn removing_a_node_can_be_repeated() {
    let mut cluster = with_web();
    let remove = || Request::RemoveNode { node: "n1".to_owned() };
    let removed = Some(Outcome::Node { node: NodeId(1) });
    assert_eq!(cluster.request_with_key("k1", remove()), removed);
    assert_eq!(cluster.request_with_key("k1", remove()), removed, "the first answer was lost");
    assert!(matches!(cluster.request(remove()), Some(Outcome::Refused(Refusal::UnknownNode { .. }))));
    assert!(matches!(cluster.request_with_key("k2", remove()), Some(Outcome::Refused(Refusal::UnknownNode { .. }))));
    let successor = cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    assert_eq!(successor, NodeId(2));
    assert_eq!(cluster.request_with_key("k1", remove()), removed);
    assert!(cluster.core.model().nodes.contains_key(&successor), "the old request removed a new node of that name");
}

#[test]
fn a_repeated_drain_keeps_its_first_deadline() {
    let mut cluster = with_web();
    let drain = |cluster: &mut TestCluster| {
        let state = NodeState::Draining { deadline: cluster.now + Millis(60_000) };
        cluster.request_with_key("k1", Request::SetNodeState { node: "n1".to_owned(), state });
        cluster.core.model().nodes[&NodeId(1)].state
    };
    let first = drain(&mut cluster);
    cluster.run(Millis(1_000));
    assert_eq!(drain(&mut cluster), first);
    let cordon = Request::SetNodeState { node: "n1".to_owned(), state: NodeState::Cordoned };
    assert!(matches!(cluster.request_with_key("k1", cordon), Some(Outcome::Refused(Refusal::KeyReused { .. }))));
}

#[test]
fn the_oldest_keys_are_forgotten() {
    let mut cluster = with_web();
    assert_eq!(cluster.request_with_key("first", scale("web", 2)), answer(2, true));
    for number in 0..MAX_IDEMPOTENCY_KEYS {
        cluster.request_with_key(&format!("k{number}"), scale("web", 3));
    }
    assert_eq!(cluster.core.model().keys.len(), MAX_IDEMPOTENCY_KEYS);
    assert_eq!(cluster.request_with_key("first", scale("web", 2)), answer(4, true), "it counts as a new request");
}

#[test]
fn a_repeated_key_rotation_starts_one_operation() {
    let mut cluster = with_web();
    let first = cluster.request_with_key("k1", Request::RotateKey);
    assert!(matches!(first, Some(Outcome::Operation { .. })), "{first:?}");
    cluster.elect_leader();
    assert_eq!(cluster.request_with_key("k1", Request::RotateKey), first);
    assert_eq!(cluster.core.model().operations.len(), 1);
}

#[test]
fn the_key_of_an_operation_does_not_answer_other_work() {
    let mut cluster = with_web();
    cluster.join("n2", resources(4_000, 4_096), BTreeMap::new());
    let deadline = cluster.now + Millis(60_000);
    let drain = |node: &str| Request::DrainWithVolumes { node: node.to_owned(), deadline };
    let first = cluster.request_with_key("k1", drain("n1"));
    assert!(matches!(first, Some(Outcome::Operation { .. })), "{first:?}");
    assert_eq!(cluster.request_with_key("k1", drain("n1")), first);
    for other in [drain("n2"), Request::RotateKey] {
        let reused = Outcome::Refused(Refusal::KeyReused { key: "k1".to_owned() });
        assert_eq!(cluster.request_with_key("k1", other), Some(reused));
    }
}
