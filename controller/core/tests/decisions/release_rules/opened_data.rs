//! Old code does not start on data that newer code has opened, except in a rollback.

use super::*;
use crate::support::app::{digest, resources};

fn recreated(image: &str) -> AppSpec {
    let mut spec = app("web", 1).with_image(image);
    spec.release.recreates = true;
    spec
}

/// Returns a cluster in which `next` has just been applied over a revision that works.
fn releasing(next: AppSpec) -> TestCluster {
    let mut cluster = started(app("web", 1).with_image("old"));
    cluster.run(RELEASE);
    send(&mut cluster, apply(next));
    cluster
}

/// Counts the replicas of the first image, including those that have ended.
fn old_replicas(cluster: &TestCluster) -> usize {
    let status = &cluster.core.state().expect("it leads").apps[&cluster.app("web")];
    let all = cluster.agents.values().flat_map(|agent| agent.replicas.values());
    let running = all.filter(|one| one.is_running() && one.report.digest == digest("old")).count();
    running + status.terminated.iter().filter(|one| one.revision.0 == 1).count()
}

#[test]
fn an_app_stays_stopped_after_a_failed_migration_until_it_is_rolled_back() {
    let mut cluster = releasing(migrating(recreated("new")));
    migrate(&mut cluster, 1);
    cluster.elect_leader();
    cluster.run(RELEASE);
    assert!(revisions(&cluster, "web").is_empty());
    let Settled::Failed(why) = settled(&cluster, "web") else { panic!("it is {:?}", settled(&cluster, "web")) };
    assert!(why.contains("stays stopped") && why.contains("`bellows rollback web --to 1`"), "{why}");

    send(&mut cluster, revise(Some(1)));
    cluster.run(RELEASE);
    assert_eq!((revisions(&cluster, "web"), settled(&cluster, "web")), (vec![3], Settled::Yes));

    send(&mut cluster, apply(migrating(recreated("third"))));
    fail_to_launch(&mut cluster);
    assert_eq!(revisions(&cluster, "web"), [3], "the rollback has accepted the data");
}

#[test]
fn rollback_after_counts_from_the_failure_of_the_migration() {
    let mut cluster = releasing(AppSpec { rollback_after: Some(Millis(10_000)), ..migrating(recreated("new")) });
    cluster.run(RELEASE);
    exit(&mut cluster, 1);
    assert!(revisions(&cluster, "web").is_empty());
    let Settled::Failed(why) = settled(&cluster, "web") else { panic!("it is {:?}", settled(&cluster, "web")) };
    assert!(why.contains("after 10 s, `rollback_after` starts the old code"), "{why}");
    cluster.run(RELEASE);
    assert_eq!(revisions(&cluster, "web"), [3]);
}

#[test]
fn the_old_revision_does_not_start_while_a_fix_waits() {
    for (code, is_fix_first) in [(1, false), (1, true), (0, true)] {
        let fix = || Request::apply([after("db", migrating(recreated("fix"))), app("db", 0)]);
        let mut cluster = releasing(migrating(recreated("new")));
        if is_fix_first {
            send(&mut cluster, fix());
        }
        migrate(&mut cluster, code);
        send(&mut cluster, fix());
        send(&mut cluster, scale("db", 1));
        migrate(&mut cluster, 0);
        assert_eq!((revisions(&cluster, "web"), old_replicas(&cluster)), (vec![3], 1));
    }
}

#[test]
fn a_revision_that_fits_nowhere_does_not_return_to_the_one_before_a_migration() {
    for code in [0, 1] {
        let too_large = recreated("third").with_resources(resources(900_000, 128));
        let mut cluster = releasing(migrating(recreated("new")));
        cluster.agents.values_mut().for_each(|agent| agent.never_ready = true);
        migrate(&mut cluster, code);
        send(&mut cluster, apply(too_large));
        cluster.run(RELEASE);
        assert_eq!(old_replicas(&cluster), 1);
    }
}

#[test]
fn dropping_recreate_does_not_bring_back_the_revision_that_was_replaced() {
    let mut cluster = started(web("old"));
    cluster.run(RELEASE);
    cluster.agents.values_mut().for_each(|agent| agent.never_ready = true);
    send(&mut cluster, apply(recreated("new")));
    cluster.run(RELEASE);
    cluster.agents.values_mut().for_each(|agent| agent.never_ready = false);
    send(&mut cluster, apply(web("fix")));
    cluster.run(RELEASE);
    assert_eq!((revisions(&cluster, "web"), old_replicas(&cluster)), (vec![3; 2], 2));
}
