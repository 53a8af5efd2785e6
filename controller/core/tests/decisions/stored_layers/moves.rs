//! The files follow their service off a node.

use super::*;

#[test]
fn a_stopped_service_waits_for_the_node_of_its_files_and_takes_them_along_if_that_is_cordoned() {
    let (mut cluster, home) = cluster();
    let name = cluster.core.model().node_name(home).into_owned();
    deploy(&mut cluster, set_stopped(true));
    let mut filler = app("filler", 1).with_resources(resources(100, 1_000));
    let (operator, values) = (ConstraintOperator::In, vec![name]);
    filler.constraints.push(Constraint { label: "name".to_owned(), operator, values });
    deploy(&mut cluster, apply(AppSpec { priority: 1, ..filler }));
    cluster.elect_leader();
    deploy(&mut cluster, set_stopped(false));
    assert_eq!((nodes(&cluster), is_deleted(&cluster)), (vec![], false));

    set_state(&mut cluster, home, NodeState::Cordoned);
    let target = end_copy(&mut cluster, TaskResult::Done);
    assert_eq!((nodes(&cluster), is_deleted(&cluster)), (vec![target], true));
}

#[test]
fn a_drain_stops_the_service_when_its_next_node_has_the_image_and_starts_it_when_that_has_the_files() {
    let (mut cluster, home) = cluster();
    let (&node, agent) = cluster.agents.iter().find(|(node, _)| **node != home).expect("two have joined");
    let session = agent.session.expect("it is connected");
    cluster.step(Input::Images { node, session, report: ImageReport::default() });
    drain(&mut cluster, home);
    assert_eq!((nodes(&cluster), cluster.tasks.len()), (vec![home], 0));

    let ready = cluster.kept_images[&node].iter().cloned().collect();
    cluster.step(Input::Images { node, session, report: ImageReport { ready, ..ImageReport::default() } });
    cluster.run(A_WHILE);
    end_copy(&mut cluster, TaskResult::Failed("the disk is full".to_owned()));
    cluster.tasks.clear();
    cluster.elect_leader();
    cluster.run(A_WHILE);
    assert_eq!(leaving(&cluster, home), 1);
    end_copy(&mut cluster, TaskResult::Done);
    assert_eq!((nodes(&cluster), is_deleted(&cluster), leaving(&cluster, home)), (vec![node], true, 0));
}

#[test]
fn a_drain_is_not_complete_while_a_new_leader_has_yet_to_hear_of_the_next_node() {
    let (mut cluster, home) = cluster();
    drain(&mut cluster, home);
    cluster.tasks.clear();
    cluster.agents.iter_mut().for_each(|(node, agent)| agent.silent = *node != home);
    cluster.elect_leader();
    cluster.run(Millis(1_000));
    assert_eq!((cluster.tasks.len(), leaving(&cluster, home)), (0, 1));
}

#[test]
fn a_shutdown_stops_a_replica_that_runs_without_its_layer_and_waits_for_that() {
    let (mut cluster, home) = cluster();
    let other = *cluster.agents.keys().find(|node| **node != home).expect("two have joined");
    set_state(&mut cluster, other, NodeState::Cordoned);
    let replicas = cluster.running(cluster.app("blog"));
    let agent = cluster.agents.get_mut(&home).expect("it joined");
    (agent.facts.volumes.unstored, agent.stop_takes) = (replicas, A_WHILE);
    let layer = agent.facts.volumes.layers[0];
    report(&mut cluster, home, layer);
    cluster.agents.get_mut(&home).expect("it joined").shuts_down_at = Some(cluster.now + Millis(120_000));
    let progress = |cluster: &TestCluster| cluster.notices[&home].last().and_then(|notice| notice.shutdown);
    cluster.run(Millis(5_000));
    assert_eq!(progress(&cluster), Some(ShutdownProgress { replicas: 1, without_capacity: 0 }));
    cluster.run(A_WHILE);
    // Its copy has failed, so the agent must keep its files.
    assert_eq!((nodes(&cluster), progress(&cluster).map(|left| left.replicas)), (vec![], Some(1)));
    assert_eq!(cluster.agents[&home].replicas.len(), 1);

    cluster.agents.get_mut(&home).expect("it joined").facts.volumes.unstored.clear();
    report(&mut cluster, home, layer);
    cluster.run(A_WHILE);
    assert_eq!((cluster.agents[&home].replicas.len(), progress(&cluster)), (0, Some(ShutdownProgress::default())));
}

#[test]
fn a_drain_does_not_wait_for_files_that_no_node_can_take() {
    let (mut cluster, home) = cluster();
    deploy(&mut cluster, set_stopped(true));
    let other = *cluster.agents.keys().find(|node| **node != home).expect("two have joined");
    set_state(&mut cluster, other, NodeState::Cordoned);
    drain(&mut cluster, home);
    assert_eq!(leaving(&cluster, home), 0);
}

#[test]
fn a_service_returns_to_its_files_when_the_drain_is_cancelled_during_the_copy() {
    let (mut cluster, home) = cluster();
    drain(&mut cluster, home);
    assert_eq!((nodes(&cluster), cluster.tasks.len()), (vec![], 1));
    set_state(&mut cluster, home, NodeState::Active);
    assert_eq!((nodes(&cluster), cluster.tasks.len()), (vec![home], 0));
    assert_eq!(cluster.core.state().expect("it leads").bookings.iter().count(), 0);
}

#[test]
fn a_replica_is_replaced_only_once_for_files_that_its_agent_does_not_hand_over() {
    let (mut cluster, home) = cluster();
    let layer = cluster.agents[&home].facts.volumes.layers[0].layer;
    let id = cluster.running(cluster.app("blog"))[0];
    deploy(&mut cluster, Request::RestartReplica { id });
    for is_replaced in [true, false] {
        let replica = cluster.running(cluster.app("blog"))[0];
        report(&mut cluster, home, HeldLayer::new(layer, replica));
        cluster.run(A_WHILE);
        assert_eq!(cluster.running(cluster.app("blog")) != [replica], is_replaced);
    }
}

#[test]
fn a_drain_moves_the_files_of_a_stopped_service() {
    let (mut cluster, home) = cluster();
    let stranded =
        |cluster: &TestCluster| cluster.core.view().cluster().expect("it leads").services_stranded_with(home);
    deploy(&mut cluster, set_stopped(true));
    assert_eq!(stranded(&cluster), ["default/blog"]);
    drain(&mut cluster, home);
    let target = end_copy(&mut cluster, TaskResult::Done);
    assert_eq!((stranded(&cluster).len(), orphans(&cluster).len(), cluster.tasks.len()), (0, 0, 0));

    let node = cluster.core.model().node_name(home).into_owned();
    deploy(&mut cluster, Request::RemoveNode { node });
    deploy(&mut cluster, set_stopped(false));
    assert_eq!(nodes(&cluster), [target]);
}

#[test]
fn a_drain_stops_no_service_until_another_node_has_room_for_its_files() {
    let (mut cluster, home) = cluster();
    let (blog, other) = (cluster.app("blog"), *cluster.agents.keys().find(|node| **node != home).expect("two joined"));
    let set_disk = |cluster: &mut TestCluster, node, room_mib: u64, layer_bytes| {
        let agent = cluster.agents.get_mut(&node).expect("it joined");
        (agent.facts.volumes.room, agent.facts.volumes.layer_bytes) = (Bytes(room_mib << 20), layer_bytes);
        let (session, report) = (agent.session.expect("it is connected"), agent.facts.volumes.clone());
        cluster.step(Input::Volumes { node, session, report });
        cluster.run(A_WHILE);
    };
    set_disk(&mut cluster, home, 1_000, [(blog, Bytes(60 << 20))].into());
    set_disk(&mut cluster, other, 59, [].into());
    drain(&mut cluster, home);
    cluster.run(Millis(400_000));
    assert_eq!((nodes(&cluster), cluster.tasks.len()), (vec![home], 0));
    let is_explained = |event: &bellows_core::effect::Event| event.reason.text.contains("too little disk space");
    assert!(cluster.events.iter().any(is_explained), "{:#?}", cluster.events);

    set_disk(&mut cluster, other, 61, [].into());
    assert_eq!(end_copy(&mut cluster, TaskResult::Done), other);
    assert_eq!(nodes(&cluster), [other]);
}

#[test]
fn a_service_is_not_settled_before_it_has_its_own_files() {
    let (mut cluster, home) = cluster();
    let layer = cluster.agents[&home].facts.volumes.layers[0].layer;
    let id = cluster.running(cluster.app("blog"))[0];
    deploy(&mut cluster, Request::RestartReplica { id });
    let settled = |cluster: &TestCluster| cluster.core.view().settled(cluster.app("blog"), cluster.generation("blog"));
    let other = cluster.running(cluster.app("blog"))[0];
    report(&mut cluster, home, HeldLayer::new(layer, other));
    while cluster.running(cluster.app("blog")).contains(&other) {
        assert_ne!(settled(&cluster), Settled::Yes);
        cluster.run(Millis(100));
    }
    cluster.run(A_WHILE);
    assert_eq!(settled(&cluster), Settled::Yes);
}

#[test]
fn no_service_stops_for_resources_that_do_not_fit_beside_its_files() {
    let (mut cluster, home) = cluster();
    let larger = || apply(service().with_resources(resources(100, 2_048)));
    let outcome = cluster.request(larger());
    assert!(matches!(outcome, Some(Outcome::Refused(why)) if why.to_string().contains("bellows cordon n")));

    set_state(&mut cluster, home, NodeState::Cordoned);
    deploy(&mut cluster, larger());
    assert_eq!(nodes(&cluster), [home], "no node has room yet");
    let large = cluster.join("n3", resources(4_000, 4_096), Default::default());
    cluster.run(A_WHILE);
    assert_eq!((end_copy(&mut cluster, TaskResult::Done), nodes(&cluster)), (large, vec![large]));
}
