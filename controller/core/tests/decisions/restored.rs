//! A controller can start from an older copy of its state. It must never use the id of a replica or an app again, however often that happens.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::ids::{LogIndex, NodeId, ReplicaId};
use bellows_core::input::{Input, Request};
use bellows_core::model::Model;
use bellows_core::model::command::{Change, Command, Outcome};
use bellows_core::model::group::MemberRecord;
use bellows_core::model::volumes::VolumeRecord;
use bellows_core::{Config, Core};
use bellows_types::units::{Bytes, Millis};
use bellows_types::volume::{HeldVolume, VolumeFileState, VolumeReport};
use bellows_types::{Timestamp, feature_level};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, route};

const NODES: usize = 3;
const ADDED: u32 = 3;

/// Replaces the controller by one that starts from the copy and leads in the same term as the first one.
pub fn restore(cluster: &mut TestCluster, copy: &(LogIndex, Model), config: Config) {
    cluster.core = Core::new(config);
    cluster.step(Input::Restored { index: copy.0, model: Box::new(copy.1.clone()) });
    cluster.term = 0;
    cluster.elect_leader();
    cluster.run(Millis(5_000));
}

fn replica_ids(cluster: &TestCluster) -> BTreeSet<ReplicaId> {
    cluster.agents.values().flat_map(|agent| agent.replicas.keys().copied()).collect()
}

fn check(detected_by_the_controller: bool) {
    let config = |leadership_id| Config { leadership_id, ..Config::default() };
    let mut cluster = TestCluster::new(config(1));
    for number in 0..NODES {
        cluster.join(&format!("n{number}"), resources(16_000, 16_000), BTreeMap::new());
    }
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    let (mut incarnations, mut app_ids) = (BTreeSet::new(), BTreeSet::new());
    for round in 1..=3 {
        if round > 1 {
            let restored = detected_by_the_controller;
            restore(&mut cluster, &copy, Config { restored, ..config(u64::from(round)) });
        }
        assert!(cluster.core.is_ready());
        assert!(incarnations.insert(cluster.core.model().incarnation), "the incarnation was used before");
        // The copy does not know the app. Its earlier replicas run on as orphans.
        cluster.request(apply(app("web", ADDED)));
        assert!(app_ids.insert(cluster.app("web")), "the app's id was used before");
        cluster.run(Millis(5_000));
        let running: usize = cluster.agents.values().map(|agent| agent.replicas.len()).sum();
        assert_eq!(running, (round * ADDED) as usize);
        assert_eq!(replica_ids(&cluster).len(), running, "two replicas have the same id");
        assert_eq!(cluster.core.view().cluster().expect("it leads").orphans().len(), round as usize - 1);
    }
}

#[test]
fn agents_prove_that_the_state_is_a_copy() {
    check(false);
}

#[test]
fn a_known_copy_starts_a_new_incarnation() {
    check(true);
}

#[test]
fn restores_without_nodes_differ_although_they_draw_the_same_incarnation() {
    let distinct_ids = |level, incarnations: &[u64]| {
        let restores = incarnations.iter().flat_map(|incarnation| (0..50).map(|at| (*incarnation, Timestamp(at))));
        let restored = restores.map(|(incarnation, at)| {
            let mut model = Model { incarnation, ..Model::default() };
            model.group.feature_level = level;
            let command =
                Command { at, by: String::new(), key: String::new(), change: Change::SkipIds { incarnation } };
            bellows_core::model::apply::apply(&mut model, LogIndex(1), &command);
            (model.last_app, model.last_secret_version, model.last_operation)
        });
        restored.collect::<BTreeSet<_>>().len()
    };
    assert_eq!(distinct_ids(feature_level::LATEST, &[101]), 50);
    assert_eq!(distinct_ids(feature_level::LATEST, &[101, 102, 1_100]), 150);
    assert_eq!(distinct_ids(feature_level::PREVIOUS, &[101]), 1, "version 0.4 must get the same result");
}

const OWNER: NodeId = NodeId(1);
const INGRESS: NodeId = NodeId(2);

/// Restores a copy that lacks the app `web`, and adopts it. Its replica runs on `OWNER`, and `INGRESS` has sent it a request.
fn adopt_web(is_parked: bool) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    assert_eq!(cluster.join("owner", resources(16_000, 16_000), BTreeMap::new()), OWNER);
    assert_eq!(cluster.join("ingress", resources(1, 1), BTreeMap::new()), INGRESS);
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    let mut spec = app("web", 1);
    spec.traffic.routes.push(route("web.example"));
    cluster.request(apply(spec));
    let web = cluster.app("web");
    cluster.hold(INGRESS, web, 0, 1);
    cluster.run(Millis(2_000));
    let declared = cluster.core.model().apps[&web].current.clone();
    for agent in cluster.agents.values_mut() {
        agent.facts.specs = vec![(declared.digest, *declared.spec.clone())];
        agent.replicas.values_mut().for_each(|replica| replica.report.parked = is_parked);
        // An agent forgets the routes of an earlier incarnation.
        agent.routes.clear();
    }

    restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
    let adopted = cluster.request(Request::AdoptOrphan { id: "app/default/web".to_owned() });
    assert!(matches!(adopted, Some(Outcome::App { .. })), "{adopted:?}");
    cluster.run(Millis(2_000));
    cluster
}

#[test]
fn an_ingress_gets_the_routes_of_an_adopted_app_without_subscribing_again() {
    let cluster = adopt_web(false);
    let (_, replicas) = &cluster.agents[&INGRESS].routes[&cluster.app("web")];
    assert_eq!(replicas.values().filter(|replica| replica.ready).count(), 1);
}

#[test]
fn an_adopted_app_serves_although_its_replica_was_parked() {
    let cluster = adopt_web(true);
    let serving = cluster.agents[&OWNER].replicas.values().filter(|one| one.report.ready && !one.report.parked);
    assert_eq!(serving.count(), 1);
}

#[test]
fn an_app_that_was_removed_and_declared_again_is_adopted_with_one_request() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(16_000, 16_000), BTreeMap::new());
    cluster.request(apply(app("web", 1)));
    let (recorded, copy) = (cluster.app("web"), (cluster.core.applied(), cluster.core.model().clone()));
    cluster.request(Request::Remove { tenant: "default".to_owned(), name: "web".to_owned(), expected: None });
    cluster.request(apply(app("web", 2).with_image("web:2")));
    cluster.run(Millis(5_000));
    let later = cluster.app("web");
    let declared = cluster.core.model().apps[&later].current.clone();
    cluster.agents.values_mut().for_each(|agent| agent.facts.specs = vec![(declared.digest, *declared.spec.clone())]);

    restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
    assert_eq!(cluster.running(later).len(), 2);
    cluster.request(Request::AdoptOrphan { id: "release/default/web".to_owned() });
    cluster.run(Millis(30_000));
    assert_eq!(cluster.core.model().apps[&recorded].current.spec.template.main.image, "web:2");
    assert_eq!((cluster.running(recorded).len(), cluster.running(later).len()), (2, 0));
    assert!(cluster.core.view().cluster().expect("it leads").orphans().is_empty());
}

#[test]
fn revisions_after_an_adopted_one_of_another_restore_are_not_used_again() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(16_000, 16_000), BTreeMap::new());
    cluster.request(apply(app("web", 1)));
    let (web, copy) = (cluster.app("web"), (cluster.core.applied(), cluster.core.model().clone()));
    let release = |cluster: &mut TestCluster, image: &str| {
        cluster.request(apply(app("web", 1).with_image(image)));
        cluster.core.model().apps[&web].current.clone()
    };
    restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
    // As if the app had been adopted once, which gives it higher numbers than a restore does.
    let mut model = cluster.core.model().clone();
    model.apps.get_mut(&web).expect("it is declared").skipped_revision.0 = 50_000_000;
    cluster.step(Input::Restored { index: cluster.core.applied(), model: Box::new(model) });
    let running = release(&mut cluster, "two");
    cluster.run(Millis(10_000));
    cluster.agents.values_mut().for_each(|agent| agent.silent = true);
    let lost = release(&mut cluster, "three");
    cluster.agents.values_mut().for_each(|agent| agent.facts.specs = vec![(running.digest, *running.spec.clone())]);
    cluster.wake(OWNER);

    restore(&mut cluster, &copy, Config { restored: true, leadership_id: 7, ..Config::default() });
    cluster.request(Request::AdoptOrphan { id: "release/default/web".to_owned() });
    assert_eq!(cluster.core.model().apps[&web].current.number, running.number);
    assert!(release(&mut cluster, "four").number > lost.number);
}

#[test]
fn the_id_after_that_of_a_rejected_node_is_not_given_out() {
    let mut cluster = TestCluster::new(Config::default());
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    restore(&mut cluster, &copy, Config { restored: true, leadership_id: 900, ..Config::default() });
    let earlier = ["n1", "n2"].map(|name| cluster.join(name, resources(1_000, 1_000), BTreeMap::new()));

    restore(&mut cluster, &copy, Config { restored: true, leadership_id: 1, ..Config::default() });
    let rejected = cluster.request(Request::RemoveOrphan { id: "node/n1".to_owned() });
    assert_eq!(rejected, Some(Outcome::Done));
    let joined = cluster.join("n3", resources(1_000, 1_000), BTreeMap::new());
    assert!(!earlier.contains(&joined), "{joined} was used before");
}

fn add_members(cluster: &mut TestCluster) {
    let mut group = cluster.core.model().group.clone();
    group.members = (1..=3).map(|id| (id, MemberRecord { voter: true, ..MemberRecord::default() })).collect();
    (group.version, group.feature_level) = (group.version + 1, feature_level::LATEST);
    cluster.request(Request::SetGroup { group: Box::new(group), description: "members joined".to_owned() });
}

/// Restores one copy twice, with these random numbers. Each gets three members, the second before the agent returns. Returns the first state.
fn restore_twice(cluster: &mut TestCluster, [first, second]: [u64; 2]) -> (LogIndex, Model) {
    let node = cluster.join("n1", resources(1_000, 1_000), BTreeMap::new());
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    restore(cluster, &copy, Config { restored: true, leadership_id: first, ..Config::default() });
    add_members(cluster);
    let earlier = (cluster.core.applied(), cluster.core.model().clone());
    cluster.agents.values_mut().for_each(|agent| agent.silent = true);
    restore(cluster, &copy, Config { restored: true, leadership_id: second, ..Config::default() });
    add_members(cluster);
    cluster.wake(node);
    cluster.run(Millis(5_000));
    earlier
}

#[test]
fn the_later_restore_gets_the_nodes_whichever_incarnation_it_draws() {
    for draws in [[900, 1], [1, 900]] {
        let mut cluster = TestCluster::new(Config::default());
        let earlier = restore_twice(&mut cluster, draws);
        assert!(cluster.agents[&OWNER].live, "{draws:?}: {:?}", cluster.notes);
        restore(&mut cluster, &earlier, Config::default());
        assert!(!cluster.agents[&OWNER].live, "{draws:?}: the replaced controllers have got the node back");
        let refusals =
            cluster.events.iter().filter(|event| event.reason.text.contains("has replaced these controllers"));
        assert_eq!(refusals.count(), 1);
    }
}

#[test]
fn the_later_restore_has_the_higher_generations_whichever_incarnation_it_draws() {
    let mut cluster = TestCluster::new(Config::default());
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    let generations = [900, 1, 500].map(|leadership_id| {
        restore(&mut cluster, &copy, Config { restored: true, leadership_id, ..Config::default() });
        cluster.core.model().last_volume_generation.0
    });
    assert!(generations.is_sorted_by(|earlier, later| earlier + 1_000 < *later), "{generations:?}");
}

#[test]
fn data_of_generation_0_that_was_moved_after_the_backup_is_not_outdated() {
    let mut cluster = TestCluster::new(Config::default());
    let [recorded, holder] = ["n1", "n2"].map(|name| cluster.join(name, resources(1_000, 1_000), BTreeMap::new()));
    let (key, mut copy) = ("default/db", (cluster.core.applied(), cluster.core.model().clone()));
    let record = VolumeRecord { node: recorded, size: Bytes(1 << 20), ..VolumeRecord::default() };
    copy.1.volumes.insert(key.to_owned(), record);
    let state = VolumeFileState::Active;
    let file = HeldVolume { label: record.label(key), state, size: record.size, usage: None, problem: None };
    let cases = [(&[holder][..], false, false), (&[recorded, holder], false, true), (&[holder], true, false)];
    for (holders, is_recorded_silent, is_outdated) in cases {
        for (node, agent) in &mut cluster.agents {
            agent.silent = is_recorded_silent && *node == recorded;
            let files = holders.contains(node).then(|| file.clone()).into_iter().collect();
            agent.facts.volumes = VolumeReport { files, ..VolumeReport::default() };
        }
        restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
        assert_eq!(cluster.core.view().cluster().expect("it leads").is_outdated_on(key, holder), is_outdated);
    }
}
