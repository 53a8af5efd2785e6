//! Node pools order each server once, and delete only those that hold nothing. The simulator covers random faults.

use crate::restored_volumes::{apply_with_new_volume, db};
use crate::support::app::spread;
use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{Input, Request};
use bellows_core::model::command::{NodeState, Outcome};
use bellows_types::app::WhenFull;
use bellows_types::app::{AppSpec, Constraint, ConstraintOperator};
use bellows_types::pool::{PoolHeadroom, PoolSpec};
use bellows_types::volume::{HeldVolume, VolumeFileState, VolumeLabel, VolumeReport};
use bellows_types::{Bytes, Millis};

use crate::support::app::{app, apply, digest, resources, scale};
use crate::support::pools::{PoolCluster, pool};

#[test]
fn borrowed_cpu_gets_one_server_and_a_replica_moves_there() {
    let mut own = PoolCluster::new(pool(), app("fixed", 2));
    own.run(8);
    let web = crate::room::declare(&mut own.cluster, "web", |_| {});
    own.cluster.hold(NodeId(1), web, 1, 1);
    own.run(15);
    assert_eq!((own.running(), own.created.len()), (1, 1));

    let server = own.join(&own.created[0].clone());
    own.run(60);
    assert_eq!([NodeId(1), server].map(|node| own.cluster.agents[&node].replicas.len()), [2, 1]);
    assert_eq!((own.running(), own.created.len(), own.deleted.len()), (1, 1, 0));
}

#[test]
fn kept_room_is_no_reason_to_drain_a_server() {
    let mut own = PoolCluster::new(pool(), app("web", 0));
    own.run(1);
    apply_with_new_volume(&mut own.cluster, db("one").with_resources(resources(700, 128)));
    own.run(8);

    own.cluster.request(apply(app("filler", 1).with_resources(resources(300, 128))));
    own.cluster.request(apply(app("web", 2).with_resources(resources(300, 128))));
    own.run(5);
    let server = own.created[0].clone();
    own.join(&server);
    own.run(8);
    // Its new revision never works, so the room of the good one stays kept.
    own.cluster.agents.entry(NodeId(1)).or_default().crashes = Some((digest("two"), Millis(500)));
    own.cluster.request(apply(db("two").with_resources(resources(100, 128))));
    own.cluster.request(scale("filler", 0));
    for _ in 0..60 {
        own.run(1);
        assert_eq!(own.cluster.core.model().draining_nodes().count(), 0);
    }
}

#[test]
fn servers_follow_the_replicas_up_to_the_maximum() {
    let mut own = PoolCluster::with_servers(5);
    assert_eq!((own.created.len(), own.running()), (2, 5));
    own.cluster.request(scale("web", 20));
    own.run(5);
    assert!(own.created.len() == 3 && own.explained().contains("has reached its `max` of 3"), "{}", own.explained());
    own.join(&own.created[2].clone());
    own.cluster.request(scale("web", 3));
    own.run(45);
    assert_eq!((own.listed.len(), own.cluster.core.model().nodes.len(), own.running()), (1, 2, 3));
    own.cluster.assert_replay();
}

#[test]
fn no_server_is_ordered_for_a_replica_that_would_not_run_on_it() {
    let elsewhere = Constraint { label: "gpu".to_owned(), operator: ConstraintOperator::Exists, values: Vec::new() };
    let cases = [
        (app("web", 1).with_resources(resources(2_000, 128)), "are too small"),
        (AppSpec { constraints: vec![elsewhere], ..app("web", 1) }, "do not meet the `constraints`"),
    ];
    for (spec, expected) in cases {
        let mut own = PoolCluster::new(pool(), spec);
        own.run(6);
        assert!(own.created.is_empty() && own.explained().contains(expected), "{}", own.explained());
    }
}

#[test]
fn a_provider_that_delivers_smaller_servers_gets_no_further_orders() {
    let mut own = PoolCluster::new(
        PoolSpec { size: resources(4_000, 1_024), ..pool() },
        app("web", 1).with_resources(resources(2_000, 128)),
    );
    own.run(5);
    own.join(&own.created[0].clone());
    own.run(60);
    assert!(own.deleted == own.created && own.created.len() == 1, "{}", own.explained());
    assert!(
        own.explained().contains("correct its provider") && own.explained().contains("has only 1"),
        "{}",
        own.explained()
    );
}

#[test]
fn headroom_and_the_minimum_are_kept_without_replicas() {
    for (spec, servers) in
        [(PoolSpec { min: 1, ..pool() }, 1), (PoolSpec { headroom: PoolHeadroom::Servers(2), ..pool() }, 2)]
    {
        let mut own = PoolCluster::new(spec, app("web", 0));
        own.run(4);
        for key in own.created.clone() {
            own.join(&key);
        }
        own.run(40);
        assert_eq!((own.created.len(), own.cluster.core.model().nodes.len()), (servers, servers + 1));
    }
}

#[test]
fn a_new_leader_orders_no_server_again_and_deletes_one_that_never_joins() {
    let mut own = PoolCluster::new(pool(), app("web", 4));
    own.run(5);
    own.cluster.elect_leader();
    own.run(190);
    assert_eq!((own.created.len(), own.deleted.len()), (1, 0));
    own.run(20);
    assert_eq!((own.created.len(), &own.deleted[..]), (2, &own.created[..1]));
    let late = Request::Join { name: own.created[0].clone(), machine: "late".to_owned(), labels: Default::default() };
    assert!(matches!(own.cluster.request(late), Some(Outcome::Refused(_))));
}

#[test]
fn nothing_is_deleted_while_the_list_fails() {
    let mut own = PoolCluster::with_servers(4);
    own.does_list_fail = true;
    own.cluster.request(scale("web", 1));
    own.run(60);
    assert!(own.deleted.is_empty() && own.explained().contains("no access"), "{}", own.explained());
    own.does_list_fail = false;
    own.run(35);
    assert_eq!(own.deleted, own.created);
}

#[test]
fn a_server_stays_that_has_data_is_cordoned_or_is_not_the_pools() {
    let mut own = PoolCluster::with_servers(6);
    own.listed.insert("burst-0123456789".to_owned());
    own.join("burst-0123456789");
    let label = VolumeLabel { key: "default/data".to_owned(), id: Default::default(), generation: Default::default() };
    let file = HeldVolume { label, state: VolumeFileState::SetAside, size: Bytes(1 << 30), usage: None, problem: None };
    let (node, report) = (NodeId(2), VolumeReport { files: vec![file], ..VolumeReport::default() });
    let session = own.cluster.agents[&node].session.expect("it is connected");
    own.cluster.step(Input::Volumes { node, session, report });
    own.cluster.request(Request::SetNodeState { node: own.created[1].clone(), state: NodeState::Cordoned });
    own.cluster.request(scale("web", 0));
    own.run(70);
    own.cluster.agents.entry(node).or_default().silent = true;
    own.run(220);
    assert!(own.deleted.is_empty() && own.explained().contains("it has data of a volume"), "{}", own.explained());
}

#[test]
fn after_a_restore_deletion_waits_for_an_operator() {
    let mut own = PoolCluster::with_servers(4);
    let (index, model) = (own.cluster.core.applied(), Box::new(own.cluster.core.model().clone()));
    own.cluster.core = bellows_core::Core::with_rules(
        Config { restored: true, ..own.cluster.core.config().clone() },
        *own.cluster.core.rules(),
    );
    own.cluster.step(Input::Restored { index, model });
    own.cluster.elect_leader();
    own.run(2);
    own.cluster.request(scale("web", 1));
    own.run(50);
    assert!(own.deleted.is_empty() && own.explained().contains("bellows pool resume"), "{}", own.explained());
    own.cluster.request(Request::ResumePools);
    own.run(35);
    assert_eq!(own.deleted, own.created);
}

#[test]
fn the_last_server_of_a_zone_stays_for_a_spread() {
    for by in ["kind", "node"] {
        let mut own = PoolCluster::with_servers(4);
        own.cluster.request(apply(
            AppSpec { spread: spread(by, 1, WhenFull::Relax), ..app("web", 4) }.with_resources(resources(100, 128)),
        ));
        own.run(60);
        assert_eq!((own.running(), own.deleted.len()), (4, 0), "{by}: {}", own.explained());
    }
}

#[test]
fn others_leave_the_full_node_of_a_volume_for_a_new_server() {
    let mut own = PoolCluster::new(pool(), app("web", 1));
    let stays = Constraint { label: "kind".to_owned(), operator: ConstraintOperator::NotExists, values: Vec::new() };
    own.cluster
        .request(apply(AppSpec { constraints: vec![stays], ..app("larger", 1) }.with_resources(resources(500, 512))));
    own.run(2);
    apply_with_new_volume(&mut own.cluster, db("first"));
    own.run(8);
    assert_eq!(own.created.len(), 1, "{:?}", own.cluster.notes);
    own.join(&own.created[0].clone());
    own.run(8);
    assert_eq!((own.running(), own.cluster.running(own.cluster.app("db")).len()), (1, 1));
}

#[test]
fn a_new_volume_without_a_node_names_the_pool_that_could_have_one() {
    let in_pool = Constraint { label: "kind".to_owned(), operator: ConstraintOperator::Exists, values: Vec::new() };
    for (min, advice) in [(0, "raise its `min` to 1"), (1, "A server of pool burst is starting")] {
        let mut own = PoolCluster::new(PoolSpec { min, ..pool() }, app("web", 1));
        own.run(4);
        let outcome = own.cluster.request(apply(AppSpec { constraints: vec![in_pool.clone()], ..db("first") }));
        assert!(format!("{outcome:?}").contains(advice), "{outcome:?}");
    }
}

#[test]
fn a_lost_server_that_an_operator_drains_is_deleted_at_the_deadline() {
    let mut own = PoolCluster::with_servers(8);
    own.cluster.agents.values_mut().skip(1).for_each(|agent| agent.silent = true);
    own.run(20);
    let state = NodeState::Draining { deadline: own.cluster.now + Millis(20_000) };
    own.cluster.request(Request::SetNodeState { node: own.created[0].clone(), state });
    own.run(18);
    assert!(own.deleted.is_empty());
    assert!(own.explained().contains("at the deadline of its drain"), "{}", own.explained());
    own.run(20);
    assert_eq!((&own.deleted[..], own.created.len()), (&own.created[..1], 4));
}

#[test]
fn a_server_that_the_list_omits_is_reported_and_still_deleted() {
    let mut own = PoolCluster::with_servers(4);
    own.listed.clear();
    own.run(65);
    assert!(own.explained().contains("whose node is connected"), "{}", own.explained());
    own.cluster.request(scale("web", 1));
    own.run(90);
    assert_eq!(own.deleted, own.created);
}

#[test]
fn headroom_and_rebalancing_come_to_rest() {
    for headroom in [PoolHeadroom::Servers(1), PoolHeadroom::Share(bellows_types::Permille(500))] {
        let mut own = PoolCluster::new(PoolSpec { headroom, ..pool() }, app("web", 4));
        for _ in 0..20 {
            own.run(5);
            let new: Vec<String> = own
                .listed
                .iter()
                .filter(|key| !own.cluster.agents.values().any(|agent| agent.name == **key))
                .cloned()
                .collect();
            for key in new {
                own.join(&key);
            }
        }
        let restarts = own
            .cluster
            .events
            .iter()
            .filter(|event| ["server_kept", "rebalance"].contains(&event.reason.code.as_str()))
            .count();
        assert!(own.listed.len() == 2 && restarts <= 2, "{restarts}: {}", own.explained());
    }
}

#[test]
fn a_worker_has_an_hour_when_the_pool_drains_its_server() {
    let mut own = PoolCluster::new(pool(), app("web", 3).with_ports(Vec::new()));
    own.run(5);
    let node = own.join(&own.created[0].clone());
    own.run(3);
    own.cluster.agents.entry(node).or_default().stop_takes = Millis(600_000);
    own.cluster
        .agents
        .entry(node)
        .or_default()
        .replicas
        .values_mut()
        .for_each(|replica| replica.set_requests(Default::default(), 1));
    own.run(2);
    own.cluster.request(scale("web", 1));
    own.run(25);
    let view = own.cluster.core.view().cluster().expect("it leads");
    let retirement = view
        .replicas_of(own.cluster.app("web"))
        .find_map(|(_, replica)| replica.retirement.clone())
        .expect("one is ending");
    assert_eq!(retirement.deadline - retirement.since, Millis(3_600_000));
}

#[test]
fn an_open_request_has_an_hour_when_the_pool_drains_its_server() {
    for (seconds, is_answered) in [(600, true), (3_590, false)] {
        let mut own = PoolCluster::with_servers(3);
        let id = *own.cluster.agents[&NodeId(2)].replicas.keys().next().expect("the server has a replica");
        own.cluster.set_in_flight(1, |replica| replica.report.id == id);
        own.run(2);
        own.cluster.request(scale("web", 2));
        own.run(seconds);
        assert_eq!((own.running(), own.deleted.len()), (3, 0));
        own.cluster.set_in_flight(u32::from(!is_answered), |replica| replica.report.id == id);
        own.run(60);
        assert_eq!((own.running(), own.deleted.len()), (2, 1));
    }
}

#[test]
fn a_lost_server_is_deleted_at_once_only_if_a_list_that_has_had_it_lacks_it() {
    for (was_listed, has_new_leader) in [(true, false), (false, false), (false, true)] {
        let mut own = PoolCluster::with_servers(4);
        own.listed.retain(|_| was_listed);
        own.run(65);
        own.cluster.agents.entry(NodeId(2)).or_default().silent = true;
        if has_new_leader {
            own.cluster.elect_leader();
        }
        own.run(10);
        own.listed.remove(&own.created[0]);
        own.run(70);
        assert_eq!(own.deleted.len(), usize::from(was_listed), "{}", own.explained());
    }
}

#[test]
fn a_lost_server_with_the_files_of_a_service_stays_while_the_provider_has_it() {
    let mut own = PoolCluster::with_servers(3);
    let service = crate::stored_layers::service().with_resources(resources(100, 64));
    own.cluster.request(Request::SetNodeState { node: "n1".to_owned(), state: NodeState::Cordoned });
    own.cluster.request(apply(service));
    own.run(65);
    let home = crate::stored_layers::report_first_file(&mut own.cluster);
    let name = own.cluster.core.model().node_name(home).into_owned();
    own.cluster.agents.entry(home).or_default().silent = true;
    own.run(400);
    assert!(!own.deleted.contains(&name) && own.explained().contains("waits for its files"), "{}", own.explained());
    own.listed.remove(&name);
    own.run(70);
    assert!(own.deleted.contains(&name), "{}", own.explained());
}

#[test]
fn lost_servers_that_the_list_has_always_lacked_count_for_the_maximum() {
    let mut own = PoolCluster::with_servers(6);
    own.listed.clear();
    own.run(65);
    own.cluster.agents.values_mut().for_each(|agent| agent.silent = true);
    own.run(60);
    assert_eq!(own.created.len(), 3, "{}", own.explained());
}

#[test]
fn a_release_that_keeps_crashing_gets_one_server() {
    let mut own = PoolCluster::new(pool(), app("web", 1).with_resources(resources(800, 128)));
    own.run(8);
    // A revision that is no larger would borrow its CPU.
    own.cluster.request(apply(app("web", 1).with_image("broken").with_resources(resources(900, 128))));
    own.run(5);
    let node = own.join(&own.created[0].clone());
    own.cluster.agents.entry(node).or_default().crashes = Some((digest("broken"), Millis(100)));
    own.run(200);
    assert_eq!((own.created.len(), own.deleted.len()), (1, 0), "{}", own.explained());
    own.cluster.request(apply(app("web", 1).with_resources(resources(800, 128))));
    own.run(45);
    assert_eq!(own.deleted, own.created);
}

#[test]
fn a_release_does_not_wait_for_a_request_on_a_server_that_the_pool_drains() {
    let mut own = PoolCluster::with_servers(3);
    let id = *own.cluster.agents[&NodeId(2)].replicas.keys().next().expect("the server has a replica");
    own.cluster.set_in_flight(1, |replica| replica.report.id == id);
    own.run(2);
    own.cluster.request(scale("web", 1));
    own.run(100);
    assert!(own.cluster.running(own.cluster.app("web")).contains(&id));
    own.cluster.request(apply(app("web", 1).with_image("new")));
    own.run(20);
    assert!(!own.cluster.running(own.cluster.app("web")).contains(&id));
}

#[test]
fn each_pool_is_tried_before_one_whose_server_never_joined() {
    let pools = ["a", "b", "c"].map(|name| PoolSpec { name: name.to_owned(), join_timeout: Millis(30_000), ..pool() });
    let mut own = PoolCluster::with_pools(pools.into(), app("web", 3));
    own.run(85);
    assert_eq!(own.created.iter().map(|key| &key[..1]).collect::<Vec<_>>(), ["a", "b", "c"]);
}

#[test]
fn a_node_with_a_full_disk_counts_as_having_no_room() {
    let mut own = PoolCluster::new(pool(), app("web", 0));
    own.cluster.set_disk_full(NodeId(1), true);
    own.cluster.request(scale("web", 1));
    own.run(7);
    own.join(&own.created[0].clone());
    for _ in 0..40 {
        own.run(1);
        assert_eq!(own.cluster.core.model().draining_nodes().count(), 0);
    }
    own.cluster.set_disk_full(NodeId(1), false);
    own.run(45);
    assert_eq!((own.deleted.len(), own.running()), (1, 1));
}
