//! The previous revision of an app with a volume returns only if the newest one has never opened the data.

use bellows_core::view::settled::Settled;

use super::*;

fn sleeping(image: &str, cpu: u64) -> AppSpec {
    let policy = elastic(0, 1, Millis(2_000), vec![ScalingPolicy::Concurrency { target: 10 }]);
    AppSpec { scale: Scale::Auto(policy), ..db(image) }.with_resources(resources(cpu, 128))
}

fn runs(cluster: &TestCluster, image: &str) -> bool {
    cluster.agents[&HOME].replicas.values().any(|one| one.is_running() && one.report.digest == digest(image))
}

/// Returns whether this image takes a request. The app is at zero again afterwards.
fn wakes_with(cluster: &mut TestCluster, image: &str, arrivals: u64) -> bool {
    let app = cluster.app("db");
    cluster.hold(HOME, app, 1, arrivals);
    cluster.run(Millis(7_000));
    let has_woken = runs(cluster, image);
    cluster.hold(HOME, app, 0, arrivals);
    cluster.run(Millis(30_000));
    assert_eq!(count(cluster, "db"), 0);
    has_woken
}

#[test]
fn a_sleeping_app_wakes_with_its_previous_revision_until_the_newest_one_fits() {
    let mut cluster = cluster();
    apply_with_new_volume(&mut cluster, sleeping("one", 500));
    assert!(wakes_with(&mut cluster, "one", 1));
    cluster.accept(apply(sleeping("two", 4_000)));
    cluster.run(Millis(1_000));
    assert!(wakes_with(&mut cluster, "one", 2));
    cluster.elect_leader();
    cluster.run(Millis(11_000));
    assert!(wakes_with(&mut cluster, "one", 3));
    cluster.accept(apply(sleeping("three", 1_000)));
    assert!(wakes_with(&mut cluster, "three", 4));
}

#[test]
fn a_revision_that_cannot_be_launched_is_stopped_unless_its_program_may_have_run() {
    for (first_exit, has_new_leader, returns) in
        [(ExitStatus::NotStarted, false, true), (ExitStatus::Code(1), false, false), (ExitStatus::Code(1), true, false)]
    {
        let mut cluster = cluster();
        apply_with_new_volume(&mut cluster, db("one"));
        cluster.run(Millis(8_000));
        cluster.agents.entry(HOME).or_default().never_ready = true;
        cluster.accept(apply(db("two")));
        for exit in [first_exit, ExitStatus::NotStarted] {
            cluster.run(Millis(12_000));
            let (now, agent) = (cluster.now, cluster.agents.entry(HOME).or_default());
            let new = agent.replicas.values().find(|one| one.is_running() && one.report.digest == digest("two"));
            if let Some(id) = new.map(|one| one.report.id) {
                agent.end(now, id, exit, "cannot_start", "no such program");
            }
            cluster.run(Millis(1_000));
            if has_new_leader && exit == first_exit {
                cluster.elect_leader();
            }
        }
        assert_eq!(runs(&cluster, "one"), returns, "{first_exit:?}");
        let settled = cluster.core.view().settled(cluster.app("db"), cluster.generation("db"));
        assert_eq!(matches!(&settled, Settled::Failed(why) if why.contains("no such program")), returns, "{settled:?}");
    }
}

#[test]
fn an_app_that_is_recreated_returns_if_its_new_revision_fits_nowhere() {
    let recreated = |image: &str, cpu| {
        let mut spec = app("web", 2).with_image(image).with_resources(resources(cpu, 128));
        spec.release.recreates = true;
        spec
    };
    let mut cluster = cluster();
    cluster.accept(apply(recreated("one", 500)));
    cluster.run(Millis(8_000));
    cluster.accept(apply(recreated("two", 4_000)));
    cluster.run(Millis(9_000));
    assert_eq!((runs(&cluster, "one"), count(&cluster, "web")), (true, 2));
}
