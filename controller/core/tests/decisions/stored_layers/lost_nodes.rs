//! A service waits for a lost node that has its files, and is replaced if it has none.

use super::*;

fn written() -> LayerContent {
    LayerContent::Written("/notes".to_owned())
}

fn file_on(cluster: &TestCluster, node: NodeId) -> HeldLayer {
    cluster.agents[&node].facts.volumes.layers[0]
}

fn report_content(cluster: &mut TestCluster, node: NodeId, content: LayerContent) {
    let file = file_on(cluster, node);
    cluster.agents.get_mut(&node).expect("it joined").facts.volumes.layer_contents = vec![(file.last, content)];
    report(cluster, node, file);
    cluster.run(Millis(100));
}

fn lose(cluster: &mut TestCluster, node: NodeId) {
    cluster.agents.get_mut(&node).expect("it joined").silent = true;
    cluster.run(A_WHILE);
}

fn reboot(cluster: &mut TestCluster, node: NodeId) {
    let now = cluster.core.now();
    cluster.agents.get_mut(&node).expect("it joined").reboot(now);
}

fn runs_elsewhere(cluster: &TestCluster, home: NodeId) -> bool {
    cluster.agents.iter().any(|(node, agent)| *node != home && !agent.replicas.is_empty())
}

/// Returns a cluster whose blank service has left its lost node, that node, and the next one.
fn failed_over(content: LayerContent) -> (TestCluster, NodeId, NodeId) {
    let (mut cluster, home) = cluster();
    report_content(&mut cluster, home, LayerContent::Blank);
    lose(&mut cluster, home);
    let (&other, agent) = cluster.agents.iter().find(|(node, _)| **node != home).expect("two have joined");
    let file = HeldLayer::new(file_on(&cluster, home).layer, *agent.replicas.keys().next().expect("it was replaced"));
    report(&mut cluster, other, file);
    report_content(&mut cluster, other, content);
    (cluster, home, other)
}

/// Renames a file as its agent would.
#[track_caller]
fn end_ranking(cluster: &mut TestCluster) -> (NodeId, u32) {
    let Some((_, Task::RankLayer { node, layer })) = cluster.tasks.pop_last() else { panic!("no call") };
    cluster.tasks.clear();
    report(cluster, node, layer);
    cluster.run(A_WHILE);
    (node, layer.rank)
}

#[test]
fn a_service_with_files_waits_under_any_leader_until_their_node_is_back_or_removed() {
    for (is_stopped, has_new_leader, is_removed) in (0..8).map(|bits| (bits & 1 > 0, bits & 2 > 0, bits & 4 > 0)) {
        let (mut cluster, home) = cluster();
        report_content(&mut cluster, home, written());
        deploy(&mut cluster, set_stopped(is_stopped));
        lose(&mut cluster, home);
        if has_new_leader {
            cluster.elect_leader();
        }
        deploy(&mut cluster, set_stopped(false));
        drain(&mut cluster, home);
        assert!(!runs_elsewhere(&cluster, home));
        let says_why = |event: &bellows_core::effect::Event| event.reason.text.contains("such as \"/notes\"");
        assert!(cluster.events.iter().any(says_why), "{:#?}", cluster.events);

        if is_removed {
            assert_eq!(cluster.core.view().cluster().expect("it leads").services_stranded_with(home), ["default/blog"]);
            let node = cluster.core.model().node_name(home).into_owned();
            deploy(&mut cluster, Request::RemoveNode { node });
            assert!(runs_elsewhere(&cluster, home));
        } else {
            set_state(&mut cluster, home, NodeState::Active);
            cluster.wake(home);
            cluster.run(A_WHILE);
            assert_eq!((nodes(&cluster), cluster.tasks.len()), (vec![home], 0));
        }
    }
}

#[test]
fn files_that_no_agent_has_searched_are_waited_for() {
    for is_stopped in [false, true] {
        let (mut cluster, home) = cluster();
        if is_stopped {
            // It may write when it is stopped.
            report_content(&mut cluster, home, LayerContent::Blank);
            deploy(&mut cluster, set_stopped(true));
        }
        lose(&mut cluster, home);
        cluster.elect_leader();
        deploy(&mut cluster, set_stopped(false));
        assert!(!runs_elsewhere(&cluster, home));

        let mut with_volume = service();
        let mount = VolumeMount { name: "db".to_owned(), path: "/db".to_owned(), ..Default::default() };
        with_volume.add_volume(mount, Bytes(1 << 30));
        let outcome = format!("{:?}", cluster.request(apply(with_volume)));
        assert!(outcome.contains("the node with its files is lost"), "{outcome}");
    }
}

#[test]
fn a_blank_service_is_replaced_under_any_leader_and_restarts_without_its_first_node() {
    let (mut cluster, home) = cluster();
    report_content(&mut cluster, home, written());
    report_content(&mut cluster, home, LayerContent::Blank);
    cluster.agents.get_mut(&home).expect("it joined").silent = true;
    cluster.elect_leader();
    cluster.run(A_WHILE);
    assert!(runs_elsewhere(&cluster, home));

    let (mut cluster, home, other) = failed_over(LayerContent::Blank);
    let id = file_on(&cluster, other).last;
    deploy(&mut cluster, Request::RestartReplica { id });
    assert!(runs_elsewhere(&cluster, home) && !cluster.agents[&other].replicas.contains_key(&id));
}

#[test]
fn a_service_that_is_still_blank_returns_to_what_its_first_replica_may_have_written() {
    let (mut cluster, home, other) = failed_over(LayerContent::Blank);
    drain(&mut cluster, home);
    reboot(&mut cluster, home);
    cluster.wake(home);
    cluster.run(A_WHILE);
    assert_eq!(leaving(&cluster, home), 1);
    assert_eq!(end_copy(&mut cluster, TaskResult::Done), other);
    assert_eq!((nodes(&cluster), leaving(&cluster, home), orphans(&cluster).len()), (vec![other], 0, 1));
}

#[test]
fn a_service_stays_with_what_it_has_written_elsewhere_and_no_change_deletes_its_earlier_files() {
    for has_rebooted in [false, true] {
        let (mut cluster, home, other) = failed_over(written());
        let replica = file_on(&cluster, other).last;
        if has_rebooted {
            reboot(&mut cluster, home);
        }
        cluster.wake(home);
        cluster.run(A_WHILE);
        assert_eq!(end_ranking(&mut cluster), (home, HeldLayer::SET_ASIDE));
        assert_eq!(cluster.running(cluster.app("blog")), [replica]);
        let warning = cluster.core.view().app(cluster.app("blog")).and_then(|row| row.warning);
        assert_eq!(warning.map(|why| why.code.to_string()).as_deref(), Some("files_set_aside"));

        cluster.elect_leader();
        deploy(&mut cluster, apply(service().with_image("next")));
        assert!(is_deleted(&cluster));
        assert!(cluster.tasks.values().all(|task| matches!(task, Task::DeleteLayer { node, .. } if *node == other)));
        assert_eq!(orphans(&cluster).len(), 1);
    }
}

#[test]
fn files_that_were_set_aside_can_be_adopted() {
    let (mut cluster, home, other) = failed_over(written());
    cluster.wake(home);
    cluster.run(A_WHILE);
    end_ranking(&mut cluster);
    cluster.accept(Request::AdoptOrphan { id: orphans(&cluster).remove(0) });
    end_ranking(&mut cluster);
    assert_eq!((report_claim(&mut cluster), is_deleted(&cluster)), (home, false));
    cluster.accept(Request::RemoveOrphan { id: orphans(&cluster).remove(0) });
    assert!(matches!(cluster.tasks.pop_first(), Some((_, Task::DeleteLayer { node, .. })) if node == other));
}

#[test]
fn the_files_of_a_further_replica_do_not_become_the_own_ones() {
    let (mut cluster, home) = cluster();
    report_content(&mut cluster, home, LayerContent::Blank);
    let first = file_on(&cluster, home);
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(12_000));
    deploy(&mut cluster, scale("blog", 2));
    let (other, second) = (nodes(&cluster)[1], cluster.running(cluster.app("blog"))[1]);
    report(&mut cluster, other, HeldLayer::new(first.layer, second));
    report_content(&mut cluster, other, written());
    deploy(&mut cluster, scale("blog", 1));
    cluster.run(A_WHILE);
    assert_eq!((cluster.running(cluster.app("blog")), cluster.tasks.len()), (vec![first.last], 0));
}
