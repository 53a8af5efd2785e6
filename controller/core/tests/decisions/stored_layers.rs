//! A service that follows Docker returns to its files, which are deleted only when no replica will use them again.

mod lost_nodes;
mod moves;

use bellows_core::Config;
use bellows_core::input::{ImageReport, Input, Request};
use bellows_core::model::command::{NodeState, Outcome};
use bellows_core::rules::Rules;
use bellows_core::task::{Task, TaskResult};
use bellows_core::view::settled::Settled;
use bellows_types::app::mounts::{FileMount, VolumeMount};
use bellows_types::app::{Constraint, ConstraintOperator};
use bellows_types::feature_level::LATEST;
use bellows_types::report::ShutdownProgress;
use bellows_types::volume::{HeldLayer, LayerContent, StoredLayer};
use bellows_types::{AppSpec, Bytes, Millis, NodeId};

use crate::restored::restore;
use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, scale};

const A_WHILE: Millis = Millis(20_000);

pub fn service() -> AppSpec {
    app("blog", 1).with_template(|template| {
        template.like_docker = Some(Box::default());
        template.main.limits.scratch_on_disk = true;
    })
}

fn cluster() -> (TestCluster, NodeId) {
    cluster_with(service())
}

/// Returns the node of the service, whose agent has reported its layer.
fn cluster_with(service: AppSpec) -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::with_rules(Config::default(), Rules::default());
    for name in ["n1", "n2"] {
        cluster.join(name, resources(4_000, 1_024), [("name".to_owned(), name.to_owned())].into());
    }
    cluster.run(A_WHILE);
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    deploy(&mut cluster, apply(service));
    let node = report_first_file(&mut cluster);
    (cluster, node)
}

pub fn report_first_file(cluster: &mut TestCluster) -> NodeId {
    let node = nodes(cluster)[0];
    let part = cluster.core.model().apps[&cluster.app("blog")].current.spec.layer_spec().expect("it follows Docker");
    let layer = StoredLayer { app: cluster.app("blog"), digest: (cluster.core.rules().spec_digest)(&part) };
    let first = cluster.running(cluster.app("blog"))[0];
    report(cluster, node, HeldLayer::new(layer, first));
    node
}

fn report(cluster: &mut TestCluster, node: NodeId, layer: HeldLayer) {
    let agent = cluster.agents.get_mut(&node).expect("it joined");
    agent.facts.volumes.layers.retain(|earlier| !earlier.is_same_file(&layer));
    agent.facts.volumes.layers.push(layer);
    let (session, report) = (agent.session.expect("it is connected"), agent.facts.volumes.clone());
    cluster.step(Input::Volumes { node, session, report });
}

/// Reports the file that the only replica has taken over or created, as its agent would.
#[track_caller]
fn report_claim(cluster: &mut TestCluster) -> NodeId {
    let (&[node], &[replica]) = (&nodes(cluster)[..], &cluster.running(cluster.app("blog"))[..]) else {
        panic!("it runs on {:?}", nodes(cluster))
    };
    let known = cluster.agents.values().flat_map(|agent| &agent.facts.volumes.layers).next().expect("it has run");
    let local = cluster.agents[&node].facts.volumes.layers.iter().copied().max_by_key(HeldLayer::precedence);
    let file = HeldLayer { last: replica, ..local.unwrap_or(HeldLayer::new(known.layer, replica)) };
    report(cluster, node, file);
    cluster.run(A_WHILE);
    node
}

fn orphans(cluster: &TestCluster) -> Vec<String> {
    cluster.core.view().cluster().expect("it leads").orphans().into_iter().map(|orphan| orphan.id).collect()
}

/// Answers the only call as the agents would, and returns the node that was to get the files.
#[track_caller]
fn end_copy(cluster: &mut TestCluster, result: TaskResult) -> NodeId {
    assert_eq!((nodes(cluster), cluster.tasks.len()), (vec![], 1), "{:?}", cluster.tasks);
    let Some((id, Task::CopyLayer { to, layer, .. })) = cluster.tasks.pop_first() else { panic!("it is no copy") };
    cluster.step(Input::TaskEnded { id, result: result.clone() });
    if result == TaskResult::Done {
        report(cluster, to, layer);
    }
    cluster.run(A_WHILE);
    if !nodes(cluster).is_empty() {
        report_claim(cluster);
    }
    to
}

fn set_state(cluster: &mut TestCluster, node: NodeId, state: NodeState) {
    let node = cluster.core.model().node_name(node).into_owned();
    deploy(cluster, Request::SetNodeState { node, state });
}

fn drain(cluster: &mut TestCluster, node: NodeId) {
    let deadline = cluster.core.now() + Millis(300_000);
    set_state(cluster, node, NodeState::Draining { deadline });
}

fn deploy(cluster: &mut TestCluster, request: Request) {
    cluster.accept(request);
    cluster.run(A_WHILE);
}

fn nodes(cluster: &TestCluster) -> Vec<NodeId> {
    let running = cluster.running(cluster.app("blog")).into_iter();
    running.filter_map(|id| cluster.core.view().locate(id)).map(|(_, node)| node).collect()
}

fn set_stopped(is_stopped: bool) -> Request {
    Request::SetStopped { tenant: "default".to_owned(), name: "blog".to_owned(), is_stopped }
}

fn leaving(cluster: &TestCluster, node: NodeId) -> u32 {
    cluster.core.view().cluster().expect("it leads").layers_leaving(node)
}

fn is_deleted(cluster: &TestCluster) -> bool {
    cluster.tasks.values().any(|task| matches!(task, Task::DeleteLayer { .. }))
}

#[test]
fn the_first_replica_stays_when_the_service_shrinks() {
    let (mut cluster, home) = cluster();
    let first = cluster.running(cluster.app("blog"));
    // Its node is the more loaded one.
    let mut neighbour = app("neighbour", 3).with_resources(resources(1_000, 200));
    let values = vec![cluster.core.model().node_name(home).to_string()];
    neighbour.constraints = vec![Constraint { label: "name".to_owned(), operator: ConstraintOperator::In, values }];
    deploy(&mut cluster, apply(neighbour));
    for replicas in [2, 1] {
        let (tenant, name) = ("default".to_owned(), "blog".to_owned());
        deploy(&mut cluster, Request::Scale { tenant, name, replicas, expected: None });
    }
    assert_eq!(cluster.running(cluster.app("blog")), first);
}

#[test]
fn a_restart_stops_the_replica_before_the_next_one_starts_on_its_node() {
    let (mut cluster, home) = cluster();
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(2_000));
    for is_one_replica in [false, true] {
        let before = cluster.running(cluster.app("blog"));
        cluster.accept(match is_one_replica {
            true => Request::RestartReplica { id: before[0] },
            false => Request::Revise {
                tenant: "default".to_owned(),
                name: "blog".to_owned(),
                roll_back_to: None,
                folders: Default::default(),
            },
        });
        for _ in 0..200 {
            cluster.run(Millis(100));
            assert!(cluster.running(cluster.app("blog")).len() <= 1);
        }
        assert_ne!(cluster.running(cluster.app("blog")), before);
        assert_eq!((nodes(&cluster), is_deleted(&cluster)), (vec![home], false));
    }
}

#[test]
fn the_files_stay_however_the_mounted_folders_travel() {
    let mounting = |packed: Option<&str>| {
        let file = FileMount { path: "/theme".to_owned(), packed: packed.map(str::to_owned), ..FileMount::default() };
        service().with_template(|template| template.main.mounts.files.push(file))
    };
    let [one, two] = ["1", "2"].map(|digit| format!("sha256:{}", digit.repeat(64)));
    let mut of_version_0_4 = service().with_image("_built/default/blog");
    of_version_0_4.template.main.image_digest = format!("sha256:{}", "4".repeat(64));
    for (first, second) in [(service(), Some(&*one)), (of_version_0_4.clone(), Some(&*one)), (of_version_0_4, None)] {
        let (mut cluster, _) = cluster_with(first);
        [&one, &two].into_iter().for_each(|digest| store_packed_files(&mut cluster, digest));
        for spec in [mounting(second), mounting(Some(&two)), mounting(None), service(), mounting(Some(&one)), service()]
        {
            deploy(&mut cluster, apply(spec));
            assert!(!is_deleted(&cluster));
        }
        // The file is reverted after a failed rollout.
        for (spec, never_ready) in [(service().with_image("broken"), true), (service(), false)] {
            cluster.agents.values_mut().for_each(|agent| agent.never_ready = never_ready);
            deploy(&mut cluster, apply(spec));
            assert!(!is_deleted(&cluster));
        }
        deploy(&mut cluster, apply(service().with_image("next")));
        assert!(is_deleted(&cluster));
    }
}

#[test]
fn a_new_leader_waits_for_the_replica_that_the_earlier_one_has_stopped() {
    let (mut cluster, _) = cluster();
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = A_WHILE);
    cluster.accept(Request::RestartReplica { id: cluster.running(cluster.app("blog"))[0] });
    cluster.run(Millis(3_000));
    cluster.elect_leader();
    for _ in 0..100 {
        cluster.run(Millis(100));
        assert!(cluster.agents.values().map(|agent| agent.replicas.len()).sum::<usize>() <= 1);
    }
}

#[test]
fn the_files_stay_until_another_template_works_or_the_app_is_removed() {
    let (mut failing, _) = cluster();
    failing.agents.values_mut().for_each(|agent| agent.never_ready = true);
    deploy(&mut failing, apply(service().with_image("broken")));
    assert!(!is_deleted(&failing));

    let removal = Request::Remove { tenant: "default".to_owned(), name: "blog".to_owned(), expected: None };
    for request in [apply(service().with_image("next")), removal] {
        let (mut cluster, _) = cluster();
        deploy(&mut cluster, request);
        assert!(is_deleted(&cluster));
    }
}

fn store_packed_files(cluster: &mut TestCluster, digest: &str) {
    let name = bellows_types::image_name::packed_files_name("default", &digest[7..39]);
    let (digest, manifests) = (digest.to_owned(), Default::default());
    cluster.accept(Request::RegisterImage { name, digest, manifests, size: Bytes(1), source: String::new() });
}

#[test]
fn packed_files_must_be_stored_and_stay_while_they_are_mounted() {
    let (mut cluster, _) = cluster();
    let digest = format!("sha256:{}", "1".repeat(64));
    let file = FileMount { path: "/theme".to_owned(), packed: Some(digest.clone()), ..FileMount::default() };
    let spec = service().with_template(|template| template.main.mounts.files.push(file));
    let outcome = format!("{:?}", cluster.request(apply(spec.clone())));
    assert!(outcome.contains("the large files for /theme"), "{outcome}");

    store_packed_files(&mut cluster, &digest);
    deploy(&mut cluster, apply(spec));
    assert!(cluster.core.model().used_images().contains(&*digest));
    let name = cluster.core.model().find_image(None, &digest).expect("it is stored").0.clone();
    let outcome = format!("{:?}", cluster.request(Request::RemoveImage { name }));
    assert!(outcome.contains("ImageInUse"), "{outcome}");
}

#[test]
fn the_files_are_kept_while_a_service_has_several_replicas_in_its_file() {
    let (mut cluster, home) = cluster();
    deploy(&mut cluster, apply(app("blog", 2)));
    let [id] = &orphans(&cluster)[..] else { panic!("{:?}", orphans(&cluster)) };
    assert!(id.starts_with("replaced/default/blog/") && !is_deleted(&cluster), "{id}");
    let adoption = cluster.request(Request::AdoptOrphan { id: id.clone() });
    assert!(matches!(adoption, Some(Outcome::Refused(why)) if why.to_string().contains("apply the Compose file")));

    deploy(&mut cluster, apply(service()));
    assert_eq!((nodes(&cluster), orphans(&cluster).len(), is_deleted(&cluster)), (vec![home], 0, false));
}

#[test]
fn a_stopped_service_that_a_restored_backup_lacks_can_adopt_its_files_when_it_is_applied_again() {
    let (mut cluster, home) = cluster();
    let removal = Request::Remove { tenant: "default".to_owned(), name: "blog".to_owned(), expected: None };
    deploy(&mut cluster, removal);
    let backup = (cluster.core.applied(), cluster.core.model().clone());
    deploy(&mut cluster, apply(service()));
    let earlier = cluster.agents.get_mut(&home).expect("it joined").facts.volumes.layers.remove(0).layer;
    let layer = StoredLayer { app: cluster.app("blog"), ..earlier };
    let (node, file) = (nodes(&cluster)[0], HeldLayer::new(layer, cluster.running(layer.app)[0]));
    report(&mut cluster, node, file);
    deploy(&mut cluster, set_stopped(true));

    cluster.tasks.clear();
    restore(&mut cluster, &backup, Config { restored: true, ..Config::default() });
    cluster.run(A_WHILE);
    assert!(matches!(&orphans(&cluster)[..], [id] if id.starts_with("app/unknown/")), "{:?}", orphans(&cluster));
    deploy(&mut cluster, apply(service()));
    cluster.accept(Request::AdoptOrphan { id: "release/default/blog".to_owned() });
    let Some((_, Task::RankLayer { layer: adopted, .. })) = cluster.tasks.pop_first() else { panic!("no call") };
    assert_eq!(adopted, HeldLayer { layer: StoredLayer { app: cluster.app("blog"), ..layer }, rank: 2, ..file });
}

#[test]
fn a_rollback_leaves_a_stopped_service_stopped() {
    let (mut cluster, _) = cluster();
    deploy(&mut cluster, apply(service().with_template(|template| template.main.args = vec!["2".to_owned()])));
    deploy(&mut cluster, set_stopped(true));
    let (tenant, name) = ("default".to_owned(), "blog".to_owned());
    deploy(&mut cluster, Request::Revise { tenant, name, roll_back_to: Some(0), folders: Default::default() });
    assert_eq!(nodes(&cluster), []);

    deploy(&mut cluster, set_stopped(false));
    assert_eq!(nodes(&cluster).len(), 1);
    assert!(cluster.core.model().apps[&cluster.app("blog")].serving().spec.template.main.args.is_empty());
}

#[test]
fn a_new_volume_hides_no_files_of_a_stopped_service() {
    let (mut cluster, _) = cluster();
    let mut spec = service();
    spec.add_volume(
        VolumeMount { name: "db".to_owned(), path: "/db".to_owned(), ..Default::default() },
        Bytes(1 << 30),
    );
    for (stop, start) in [(set_stopped(true), set_stopped(false)), (scale("blog", 0), scale("blog", 1))] {
        deploy(&mut cluster, stop);
        let outcome = cluster.request(apply(spec.clone()));
        assert!(matches!(outcome, Some(Outcome::Refused(why)) if why.to_string().contains("bellows project start")));
        deploy(&mut cluster, start);
    }
    deploy(&mut cluster, apply(spec));
    assert!(crate::image_volumes::create_volume(&mut cluster).1.is_some());
}

#[test]
fn an_apply_whose_volumes_would_be_on_two_nodes_changes_nothing() {
    let (mut cluster, home) = cluster();
    let mount = |name: &str| VolumeMount { name: name.to_owned(), path: format!("/{name}"), ..Default::default() };
    let values = vec![cluster.core.model().node_name(home).to_string()];
    let mut other = app("other", 1);
    other.constraints = vec![Constraint { label: "name".to_owned(), operator: ConstraintOperator::NotIn, values }];
    other.add_volume(mount("far"), Bytes(1 << 30));
    deploy(&mut cluster, apply(other));
    crate::image_volumes::create_volume(&mut cluster);
    deploy(&mut cluster, crate::support::app::remove("other"));

    let mut spec = service();
    ["new", "far"].into_iter().for_each(|name| spec.add_volume(mount(name), Bytes(1 << 30)));
    let outcome = cluster.request(apply(spec));
    assert!(matches!(outcome, Some(Outcome::Refused(why)) if why.to_string().contains("bellows volume move far n")));
    assert_eq!(cluster.core.model().volumes.len(), 1);
}
