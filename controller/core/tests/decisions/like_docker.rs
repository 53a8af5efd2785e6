//! Services that follow Docker, and stopped apps.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::input::{AppRequest, ExitStatus, ImageFacts, Request};
use bellows_core::model::command::{Outcome, Refusal};
use bellows_core::view::settled::Settled;
use bellows_types::Bytes;
use bellows_types::app::mounts::VolumeMount;
use bellows_types::app::{AppSpec, DockerHealth, DockerState, Port, Protocol};
use bellows_types::reason::EXITED;
use bellows_types::{Millis, NodeId};

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources};

const A_WHILE: Millis = Millis(20_000);

fn cluster() -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    (cluster, node)
}

fn service(name: &str) -> AppSpec {
    app(name, 1).with_template(|template| template.like_docker = Some(Box::default()))
}

fn changed(spec: AppSpec) -> AppSpec {
    spec.with_template(|template| template.main.args = vec!["other".to_owned()])
}

fn deploy(cluster: &mut TestCluster, request: Request) {
    cluster.accept(request);
    cluster.run(A_WHILE);
}

fn set_stopped(name: &str, is_stopped: bool) -> Request {
    Request::SetStopped { tenant: "default".to_owned(), name: name.to_owned(), is_stopped }
}

fn running(cluster: &TestCluster, name: &str) -> usize {
    cluster.running(cluster.app(name)).len()
}

fn settled(cluster: &TestCluster, name: &str) -> Settled {
    cluster.core.view().settled(cluster.app(name), cluster.generation(name))
}

fn exit(cluster: &mut TestCluster, node: NodeId, name: &str, code: i32) {
    let id = cluster.running(cluster.app(name))[0];
    let now = cluster.now;
    cluster.agents.get_mut(&node).expect("an agent").end(now, id, ExitStatus::Code(code), EXITED, "it has exited");
}

fn report(cluster: &mut TestCluster, node: NodeId, name: &str, ports: &[u16], health: Option<DockerHealth>) {
    let id = cluster.running(cluster.app(name))[0];
    let replica = cluster.agents.get_mut(&node).and_then(|agent| agent.replicas.get_mut(&id)).expect("a replica");
    replica.report.docker = Some(Box::new(DockerState { ports: ports.to_vec(), health }));
    replica.reported = false;
    cluster.run(A_WHILE);
}

#[test]
fn a_service_that_has_exited_stays_stopped_until_it_is_started_or_changed() {
    for is_recorded in [true, false] {
        let (mut cluster, node) = cluster();
        deploy(&mut cluster, apply(service("seed")));
        exit(&mut cluster, node, "seed", 0);
        if is_recorded {
            cluster.run(A_WHILE);
        }
        cluster.elect_leader();
        cluster.run(A_WHILE);
        deploy(&mut cluster, apply(service("seed")));
        assert_eq!((running(&cluster, "seed"), settled(&cluster, "seed")), (0, Settled::Yes));

        deploy(&mut cluster, set_stopped("seed", false));
        assert_eq!(running(&cluster, "seed"), 1);
        exit(&mut cluster, node, "seed", 3);
        cluster.run(A_WHILE);
        assert!(matches!(settled(&cluster, "seed"), Settled::Failed(why) if why.contains("stays stopped")));
        deploy(&mut cluster, apply(changed(service("seed"))));
        assert_eq!(running(&cluster, "seed"), 1);
        cluster.assert_replay();
    }
}

#[test]
fn a_new_revision_that_exits_runs_once_and_the_old_replica_stays() {
    let (mut cluster, node) = cluster();
    deploy(&mut cluster, apply(service("seed")));
    let old = cluster.running(cluster.app("seed"));
    cluster.accept(apply(changed(service("seed"))));
    cluster.run(Millis(1_000));
    let new = *cluster.running(cluster.app("seed")).last().expect("a test replica");
    let now = cluster.now;
    cluster.agents.get_mut(&node).expect("an agent").end(now, new, ExitStatus::Code(0), EXITED, "it has exited");
    cluster.run(A_WHILE);
    assert_eq!(cluster.running(cluster.app("seed")), old);
    assert!(matches!(settled(&cluster, "seed"), Settled::Failed(why) if why.contains("has exited")));

    exit(&mut cluster, node, "seed", 0);
    cluster.run(A_WHILE);
    assert_eq!((running(&cluster, "seed"), settled(&cluster, "seed")), (0, Settled::Yes));
}

#[test]
fn a_change_of_a_stopped_service_starts_only_the_new_program() {
    let (mut cluster, _) = cluster();
    deploy(&mut cluster, apply(service("seed")));
    deploy(&mut cluster, set_stopped("seed", true));
    cluster.accept(apply(changed(service("seed"))));
    cluster.run(Millis(1_000));
    assert_eq!(running(&cluster, "seed"), 1);
}

#[test]
fn a_service_that_exits_never_becomes_healthy() {
    let (mut cluster, node) = cluster();
    deploy(&mut cluster, apply(service("db")));
    exit(&mut cluster, node, "db", 0);
    cluster.run(A_WHILE);
    let mut web = service("web");
    web.release.depends_on = vec!["db".to_owned()];
    deploy(&mut cluster, apply(web));
    assert!(matches!(settled(&cluster, "web"), Settled::Failed(why) if why.contains("db, which has exited")));
    assert_eq!(running(&cluster, "web"), 0);
}

#[test]
fn a_stopped_app_stays_stopped_under_a_new_leader_and_is_started_by_apply() {
    let (mut cluster, _) = cluster();
    deploy(&mut cluster, apply(app("web", 3)));
    deploy(&mut cluster, set_stopped("web", true));
    cluster.elect_leader();
    cluster.run(A_WHILE);
    assert_eq!((running(&cluster, "web"), settled(&cluster, "web")), (0, Settled::Yes));
    deploy(&mut cluster, apply(app("web", 3)));
    assert_eq!(running(&cluster, "web"), 3);
}

#[test]
fn only_a_dependent_that_asks_for_health_waits_for_it() {
    let (mut cluster, node) = cluster();
    deploy(&mut cluster, apply(service("db")));
    report(&mut cluster, node, "db", &[], Some(DockerHealth::Starting));
    let [mut patient, mut eager] = ["patient", "eager"].map(service);
    patient.release.depends_on = vec!["db".to_owned()];
    eager.release.depends_on = vec!["db".to_owned()];
    eager.template.like_docker.get_or_insert_default();
    eager.release.only_started = vec!["db".to_owned()];
    deploy(&mut cluster, Request::apply([patient, eager]));
    assert_eq!([running(&cluster, "patient"), running(&cluster, "eager")], [0, 1]);
    report(&mut cluster, node, "db", &[], Some(DockerHealth::Healthy));
    assert_eq!(running(&cluster, "patient"), 1);
}

#[test]
fn a_port_is_refused_until_it_has_been_open_and_a_successor_must_open_it() {
    let (mut cluster, node) = cluster();
    let port = |port| Port {
        port,
        name: format!("p{port}"),
        protocol: Protocol::Tcp,
        ..app("db", 1).template.network.ports.remove(0)
    };
    let db = service("db").with_ports(vec![port(4_369), port(5_672)]);
    deploy(&mut cluster, apply(db.clone()));
    let refused = |cluster: &TestCluster| cluster.agents[&node].published[&cluster.app("db")].refused_ports.clone();
    assert_eq!(refused(&cluster), [0]);
    report(&mut cluster, node, "db", &[4_369], None);
    assert_eq!(refused(&cluster), [5_672]);
    report(&mut cluster, node, "db", &[4_369, 5_672], None);
    deploy(&mut cluster, apply(changed(db)));
    assert_eq!(refused(&cluster), [0; 0]);
    assert_eq!(cluster.agents[&node].last_predecessor.as_ref().expect("a predecessor").ports, [4_369, 5_672]);
}

#[test]
fn a_service_gets_the_check_of_its_image() {
    let (mut cluster, _) = cluster();
    let mut request = apply(service("db"));
    if let Request::Apply { apps, .. } = &mut request {
        let image = ImageFacts { check: vec!["ping".to_owned()], ..ImageFacts::default() };
        apps[0] = AppRequest { image, ..apps[0].clone() };
    }
    cluster.accept(request);
    let health = &cluster.core.model().apps[&cluster.app("db")].current.spec.template.main.health;
    assert_eq!(health.readiness.as_ref().expect("the image's check").initial_delay, Millis(30_000));
}

#[test]
fn a_node_takes_more_than_ten_services_for_each_core() {
    let (mut cluster, _) = cluster();
    let without_cpu = |number| {
        let mut spec = service(&format!("s{number}")).with_resources(resources(100, 16));
        spec.template.main.limits.no_cpu_limit = true;
        spec
    };
    deploy(&mut cluster, Request::apply((0..60).map(without_cpu)));
    assert!((0..60).all(|number| running(&cluster, &format!("s{number}")) == 1));
}

#[test]
fn a_service_does_not_start_empty_beside_its_data_under_a_similar_name() {
    let with_volume = |name: &str| {
        let mut spec = service("db");
        spec.template.project = Some("shop".to_owned());
        let volume = VolumeMount { name: name.to_owned(), path: "/data".to_owned(), ..VolumeMount::default() };
        spec.add_volume(volume, Bytes(1 << 30));
        apply(spec)
    };
    let (mut cluster, _) = cluster();
    cluster.run(A_WHILE);
    deploy(&mut cluster, with_volume("shop-db-data"));
    let refused = cluster.request(with_volume("shop--db-data"));
    assert!(
        matches!(&refused, Some(Outcome::Refused(Refusal::Conflict(text))) if text.contains("`name: shop-db-data`")),
        "{refused:?}"
    );
    cluster.accept(with_volume("shop--other-data"));
}

#[test]
fn a_changed_seeder_does_not_run_its_old_program_while_it_waits() {
    let (mut cluster, node) = cluster();
    let mut seed = service("seed");
    seed.release.depends_on = vec!["db".to_owned()];
    deploy(&mut cluster, Request::apply([service("db"), seed.clone()]));
    exit(&mut cluster, node, "seed", 0);
    report(&mut cluster, node, "db", &[], Some(DockerHealth::Unhealthy));
    deploy(&mut cluster, apply(changed(seed)));
    assert_eq!(running(&cluster, "seed"), 0);
    report(&mut cluster, node, "db", &[], Some(DockerHealth::Healthy));
    assert_eq!(running(&cluster, "seed"), 1);
}
