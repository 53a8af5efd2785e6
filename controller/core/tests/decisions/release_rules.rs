//! `before_release`, `depends_on` and `strategy: recreate`.

use bellows_core::input::Request;
use bellows_core::view::settled::Settled;
use bellows_types::app::BeforeRelease;
use bellows_types::{AppSpec, ExitStatus, Millis};

use crate::jobs::{attempts, exit, job, run_request, send, settled, started, two_nodes};
use crate::restored_volumes::{apply_with_new_volume, db};
use crate::support::TestCluster;
use crate::support::app::{app, apply, scale};

mod opened_data;

const RELEASE: Millis = Millis(20_000);

fn web(image: &str) -> AppSpec {
    app("web", 2).with_image(image)
}

pub fn migrating(mut spec: AppSpec) -> AppSpec {
    spec.template.before_release =
        Some(BeforeRelease { command: vec!["migrate".to_owned()], ..BeforeRelease::default() });
    spec
}

pub fn after(other: &str, mut spec: AppSpec) -> AppSpec {
    spec.release.depends_on.push(other.to_owned());
    spec
}

/// Returns the revision of each replica that the agents run.
fn revisions(cluster: &TestCluster, name: &str) -> Vec<u32> {
    let all = cluster.agents.values().flat_map(|agent| agent.replicas.values());
    all.filter(|one| one.is_running() && one.report.app == cluster.app(name)).map(|one| one.report.revision.0).collect()
}

fn revise(roll_back_to: Option<u32>) -> Request {
    Request::Revise { tenant: "default".to_owned(), name: "web".to_owned(), roll_back_to, folders: Default::default() }
}

#[track_caller]
fn migrate(cluster: &mut TestCluster, code: i32) {
    cluster.run(RELEASE);
    exit(cluster, code);
    cluster.run(RELEASE);
}

/// Ends the only replica or run of the cluster as if its program did not exist.
#[track_caller]
fn fail_to_launch(cluster: &mut TestCluster) {
    cluster.run(RELEASE);
    let all = cluster.agents.iter().flat_map(|(node, agent)| agent.replicas.values().map(move |one| (*node, one)));
    let running: Vec<_> = all.filter(|(_, one)| one.is_running()).map(|(node, one)| (node, one.report.id)).collect();
    let [(node, id)] = running[..] else { panic!("these run: {running:?}") };
    let agent = cluster.agents.entry(node).or_default();
    agent.end(cluster.now, id, ExitStatus::NotStarted, "cannot_start", "no such program");
    cluster.run(RELEASE);
}

#[test]
fn a_failed_migration_leaves_the_old_revision_serving_and_growing() {
    let mut cluster = started(migrating(web("1")));
    assert!(revisions(&cluster, "web").is_empty());
    migrate(&mut cluster, 0);
    send(&mut cluster, apply(migrating(web("2"))));
    migrate(&mut cluster, 1);
    send(&mut cluster, scale("web", 3));
    assert_eq!(revisions(&cluster, "web"), [1; 3]);
    assert!(matches!(settled(&cluster, "web"), Settled::Failed(_)));

    send(&mut cluster, revise(None));
    cluster.elect_leader();
    migrate(&mut cluster, 0);
    assert_eq!((revisions(&cluster, "web"), settled(&cluster, "web")), (vec![3; 3], Settled::Yes));

    send(&mut cluster, revise(Some(1)));
    cluster.run(RELEASE);
    assert_eq!((attempts(&cluster), settled(&cluster, "web")), (vec![], Settled::Yes), "a rollback runs no migration");
}

#[test]
fn migrations_of_two_revisions_run_one_after_the_other() {
    let mut cluster = started(migrating(web("1")));
    let first = attempts(&cluster);
    send(&mut cluster, apply(migrating(web("2"))));
    assert_eq!(attempts(&cluster), first);
    migrate(&mut cluster, 0);
    assert!(revisions(&cluster, "web").is_empty());
    migrate(&mut cluster, 0);
    assert_eq!(revisions(&cluster, "web"), [2; 2]);
}

#[test]
fn a_migration_is_the_only_writer_of_a_volume() {
    for (code, serving) in [(0, vec![2]), (1, vec![])] {
        let mut cluster = two_nodes();
        apply_with_new_volume(&mut cluster, db("1"));
        cluster.run(RELEASE);
        send(&mut cluster, apply(migrating(db("2"))));
        assert_eq!((revisions(&cluster, "db"), attempts(&cluster).len()), (vec![], 1));
        migrate(&mut cluster, code);
        assert_eq!(revisions(&cluster, "db"), serving);
    }
}

#[test]
fn dependencies_hold_back_only_the_first_start() {
    let mut cluster = two_nodes();
    send(&mut cluster, Request::apply([after("job", web("1")), after("db", job(0, None)), app("db", 0)]));
    assert_eq!(attempts(&cluster), []);
    send(&mut cluster, scale("db", 1));
    migrate(&mut cluster, 1);
    assert!(revisions(&cluster, "web").is_empty());
    assert!(matches!(settled(&cluster, "web"), Settled::Failed(why) if why.contains("bellows run job")));
    send(&mut cluster, run_request("job", &[]));
    migrate(&mut cluster, 0);
    send(&mut cluster, crate::support::app::remove("job"));
    send(&mut cluster, scale("web", 3));
    assert_eq!(revisions(&cluster, "web"), [1; 3]);
}

#[test]
fn recreate_never_mixes_revisions() {
    for election_at in [0, 5, 20, 31, 35] {
        let mut cluster = started(web("1"));
        cluster.agents.values_mut().take(1).for_each(|agent| agent.stop_takes = Millis(3_000));
        let mut next = web("2");
        next.release.recreates = true;
        cluster.request(apply(next));
        for step in 0..200 {
            if step == election_at {
                cluster.elect_leader();
            }
            cluster.run(Millis(100));
            let running = revisions(&cluster, "web");
            assert!(running.iter().min() == running.iter().max(), "{running:?} in step {step}");
        }
        assert_eq!(revisions(&cluster, "web"), [2; 2]);
    }
}

#[test]
fn a_revision_that_had_only_just_started_returns_after_a_migration_that_never_ran() {
    for age in [10, 1_000] {
        let mut cluster = two_nodes();
        apply_with_new_volume(&mut cluster, db("1"));
        cluster.run(RELEASE);
        cluster.request(apply(db("2")));
        cluster.run(Millis(age));
        send(&mut cluster, apply(migrating(db("3"))));
        fail_to_launch(&mut cluster);
        assert_eq!(revisions(&cluster, "db"), [2]);
    }
}

#[test]
fn a_revision_that_never_had_a_replica_starts_after_a_failed_migration() {
    let mut cluster = started(app("web", 0));
    send(&mut cluster, apply(migrating(web("2"))));
    migrate(&mut cluster, 1);
    assert_eq!(revisions(&cluster, "web"), [1; 2]);
}

#[test]
fn a_migration_waits_for_one_that_a_restored_state_lacks() {
    let mut cluster = started(web("1"));
    cluster.run(RELEASE);
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    send(&mut cluster, apply(migrating(web("2"))));
    let specs: Vec<_> = cluster
        .core
        .model()
        .apps
        .values()
        .filter(|app| app.run.is_some())
        .map(|app| (app.current.digest, *app.current.spec.clone()))
        .collect();
    cluster.agents.values_mut().for_each(|agent| agent.facts.specs.clone_from(&specs));
    crate::restored::restore(&mut cluster, &copy, bellows_core::Config { restored: true, ..Default::default() });
    send(&mut cluster, apply(migrating(web("3"))));
    migrate(&mut cluster, 0);
    migrate(&mut cluster, 0);
    assert_eq!(settled(&cluster, "web"), Settled::Yes);
}

#[test]
fn a_service_gets_a_new_secret_only_after_the_job_of_its_project() {
    use crate::rollbacks::{at_level, change, set_secret, with_secret};
    let of_project = |spec| with_secret(spec, "key").with_template(|template| template.project = Some("shop".into()));
    let docker = app("web", 1).with_template(|template| template.like_docker = Some(Box::default()));
    for service in [app("web", 1), docker] {
        let mut cluster = at_level(bellows_types::feature_level::LATEST);
        cluster.accept(set_secret("key", Some(1)));
        cluster.accept(Request::apply([of_project(job(0, None)), of_project(after("job", service))]));
        migrate(&mut cluster, 0);

        change(&mut cluster, set_secret("key", Some(2)));
        assert_eq!(revisions(&cluster, "web"), [1]);
        migrate(&mut cluster, 0);
        assert_eq!(revisions(&cluster, "web"), [2]);
    }
}
