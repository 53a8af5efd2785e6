//! Node pools rent the cheapest servers, replace expensive ones, and keep new replicas off those that they will drain.

use bellows_core::ids::{AppId, NodeId};
use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_types::app::{Constraint, ConstraintOperator, DisruptionBudget, Scale};
use bellows_types::pool::{HourlyPrice, PoolHeadroom, PoolSpec};
use bellows_types::{AppSpec, Millis};

use crate::restored_volumes::db;
use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, scale};
use crate::support::pools::{PoolCluster, pool, pool_name};

/// A server holds so many replicas. The fixed node holds two more.
fn sized(name: &str, replicas: u64) -> PoolSpec {
    PoolSpec { name: name.to_owned(), size: resources(500 * replicas, 512 * replicas), max: 10, ..pool() }
}

fn priced(name: &str, replicas: u64, price: u64) -> PoolSpec {
    PoolSpec { price: Some(HourlyPrice(price)), ..sized(name, replicas) }
}

fn three_sizes() -> Vec<PoolSpec> {
    vec![priced("medium", 4, 38), priced("large", 8, 72), priced("small", 2, 20)]
}

fn fixed_and_spot() -> Vec<PoolSpec> {
    vec![priced("fixed", 4, 30), PoolSpec { is_spot: true, ..priced("spot", 4, 10) }]
}

fn hold_time(cluster: &TestCluster, app: AppId) -> Millis {
    cluster.agents[&NodeId(1)].routes[&app].0.terms.hold.time
}

#[test]
fn growth_takes_the_cheapest_servers_that_fit() {
    let cases: [(u32, &[&str]); 5] = [
        (1, &["small"]),
        (3, &["medium"]),
        (6, &["medium", "small"]),
        (7, &["large"]),
        (17, &["large", "large", "small"]),
    ];
    for (beyond_fixed_node, expected) in cases {
        let mut own = PoolCluster::with_pools(three_sizes(), app("web", 2 + beyond_fixed_node));
        own.run(6);
        assert_eq!(own.fleet(), expected, "{beyond_fixed_node}");
    }
}

#[test]
fn the_replicas_of_several_apps_share_a_cheaper_server() {
    let mut own = PoolCluster::with_pools(three_sizes(), app("web", 2));
    own.cluster.request(Request::apply(["a", "b", "c", "d"].map(|name| app(name, 2))));
    own.run(6);
    assert_eq!(own.fleet(), ["large"]);
}

#[test]
fn without_prices_growth_keeps_the_order_and_a_smaller_server_replaces_a_larger_one() {
    let mut own = PoolCluster::with_pools(vec![sized("large", 8), sized("small", 2)], app("web", 3));
    own.run_with_boots(8);
    assert_eq!(own.fleet(), ["large"]);
    own.run_with_boots(5);
    assert!(own.explained().contains("cheaper servers of pool small can replace it"), "{}", own.explained());
    own.run_with_boots(120);
    assert_eq!((own.fleet(), own.created.len(), own.running()), (vec!["small"], 2, 3));
}

#[test]
fn headroom_comes_from_the_cheapest_pool_with_its_labels() {
    let other_zone = PoolSpec { labels: Default::default(), ..priced("elsewhere", 4, 1) };
    let mut pools = [fixed_and_spot(), vec![other_zone]].concat();
    pools[0].headroom = PoolHeadroom::Servers(1);
    let mut own = PoolCluster::with_pools(pools, app("web", 1));
    own.run_with_boots(60);
    assert_eq!((own.fleet(), own.created.len()), (vec!["spot"], 1));
}

#[test]
fn load_goes_to_the_next_pool_while_one_is_out_of_stock_and_returns_within_its_budget() {
    let spec = AppSpec { disruption_budget: Some(DisruptionBudget::Replicas(1)), ..app("web", 6) };
    let mut own = PoolCluster::with_pools(fixed_and_spot(), spec);
    own.out_of_stock = Some("spot");
    own.run_with_boots(60);
    assert_eq!((own.fleet(), own.running()), (vec!["fixed"], 6));

    own.out_of_stock = None;
    for _ in 0..120 {
        own.run_with_boots(1);
        assert!((6..=7).contains(&own.running()), "{}", own.explained());
    }
    assert_eq!((own.fleet(), own.created.len()), (vec!["spot"], 2));
    own.cluster.assert_replay();
}

#[test]
fn the_next_pool_is_tried_when_a_server_is_late() {
    let pools = fixed_and_spot().into_iter().map(|pool| PoolSpec { join_timeout: Millis(600_000), ..pool });
    let mut own = PoolCluster::with_pools(pools.collect(), app("web", 3));
    own.run(175);
    assert_eq!(own.fleet(), ["spot"]);
    own.run(15);
    assert_eq!(own.fleet(), ["fixed", "spot"]);
    // When both are late, neither pool is asked for another server.
    own.run(300);
    assert_eq!(own.created.len(), 2);
}

#[test]
fn a_new_leader_finishes_a_replacement_without_ordering_again() {
    let mut own = PoolCluster::with_pools(three_sizes(), app("web", 10));
    own.run_with_boots(10);
    own.cluster.request(scale("web", 3));
    own.run(30);
    assert_eq!(own.fleet(), ["large", "small"]);
    own.cluster.elect_leader();
    own.run(40);
    assert!(own.explained().contains("once the starting servers have joined"), "{}", own.explained());
    own.run_with_boots(60);
    assert_eq!((own.fleet(), own.created.len(), own.running()), (vec!["small"], 2, 3));
}

#[test]
fn a_server_is_not_replaced_by_servers_that_cost_more_together_or_lack_a_label() {
    let in_pool = Constraint { label: "kind".to_owned(), operator: ConstraintOperator::Exists, values: Vec::new() };
    let unlabelled = PoolSpec { labels: Default::default(), ..priced("unlabelled", 8, 1) };
    let pools = [three_sizes(), vec![unlabelled]].concat();
    let mut own = PoolCluster::with_pools(pools, AppSpec { constraints: vec![in_pool], ..app("web", 8) });
    own.run_with_boots(10);
    own.cluster.request(scale("web", 7));
    own.run_with_boots(60);
    assert_eq!((own.fleet(), own.created.len()), (vec!["large"], 1));
}

#[test]
fn new_replicas_avoid_a_server_that_is_unneeded_even_while_work_keeps_it() {
    for is_busy in [false, true] {
        let mut own = PoolCluster::new(PoolSpec { unneeded_after: Millis(60_000), ..sized("large", 8) }, app("web", 3));
        own.run_with_boots(10);
        let on_server = own.cluster.agents.entry(NodeId(2)).or_default().replicas.values_mut();
        on_server.for_each(|replica| replica.report.busy_mark = is_busy);
        own.run(2);
        own.cluster.request(scale("web", is_busy.into()));
        own.run(10);

        own.cluster.request(apply(app("other", 1)));
        own.run(1);
        let counts = [NodeId(1), NodeId(2)].map(|node| own.cluster.agents[&node].replicas.len());
        assert_eq!(counts, [1, usize::from(is_busy)], "{}", own.explained());
    }
}

#[test]
fn a_drain_gets_servers_for_all_of_its_replicas_at_once() {
    let mut own = PoolCluster::with_pools(three_sizes(), app("web", 10));
    own.run_with_boots(10);
    let state = NodeState::Draining { deadline: own.cluster.now + Millis(120_000) };
    own.cluster.request(Request::SetNodeState { node: own.created[0].clone(), state });
    own.run(6);
    assert_eq!(own.created.iter().map(|key| pool_name(key)).collect::<Vec<_>>(), ["large", "large"]);
}

#[test]
fn a_spot_server_gets_no_volume() {
    let in_pool = Constraint { label: "kind".to_owned(), operator: ConstraintOperator::Exists, values: Vec::new() };
    let mut own = PoolCluster::with_pools(fixed_and_spot(), app("web", 3));
    own.run_with_boots(10);
    let outcome = format!("{:?}", own.cluster.request(apply(AppSpec { constraints: vec![in_pool], ..db("first") })));
    assert!(outcome.contains("is a spot server") && outcome.contains("Pool fixed"), "{outcome}");
}

#[test]
fn requests_are_held_while_their_server_boots_and_not_when_none_is_coming() {
    let mut own = PoolCluster::new(pool(), app("filler", 0));
    own.run(8);
    let in_pool = Constraint { label: "kind".to_owned(), operator: ConstraintOperator::Exists, values: Vec::new() };
    own.cluster.request(apply(AppSpec { constraints: vec![in_pool], ..crate::room::spec("web", |_| {}) }));
    let web = own.cluster.app("web");
    own.out_of_stock = Some("burst");
    own.cluster.hold(NodeId(1), web, 1, 1);
    own.run(8);
    assert_eq!(hold_time(&own.cluster, web), Millis(10_000));

    own.out_of_stock = None;
    own.run(12);
    assert_eq!(hold_time(&own.cluster, web), Millis(260_000));
    own.run_with_boots(5);
    assert_eq!((own.running(), hold_time(&own.cluster, web)), (1, Millis(260_000)));
    own.cluster.hold(NodeId(1), web, 0, 1);
    own.run(2);
    assert!(hold_time(&own.cluster, web) < Millis(60_000));
}

#[test]
fn a_failure_is_no_problem_any_more_after_an_hour() {
    let mut own = PoolCluster::new(pool(), app("web", 3));
    own.out_of_stock = Some("burst");
    own.run(8);
    own.cluster.accept(scale("web", 2));
    own.run(3_500);
    assert!(own.cluster.core.view().pools()[0].problems[0].contains("out of stock"));
    own.run(200);
    assert_eq!(own.cluster.core.view().pools()[0].problems, [""; 0]);
}

#[test]
fn requests_are_also_held_beside_ready_replicas_but_not_for_ever() {
    let mut own =
        PoolCluster::new(pool(), AppSpec { scale: Scale::Fixed { replicas: 2 }, ..crate::room::spec("web", |_| {}) });
    own.run(8);
    let web = own.cluster.app("web");
    own.cluster.accept(scale("web", 3));
    own.cluster.hold(NodeId(1), web, 1, 1);
    own.run(8);
    assert_eq!((own.running(), hold_time(&own.cluster, web)), (2, Millis(260_000)));
    own.run_with_boots(100);
    assert_eq!((own.running(), hold_time(&own.cluster, web)), (3, Millis(260_000)));
    own.run(120);
    assert!(hold_time(&own.cluster, web) < Millis(60_000));
}
