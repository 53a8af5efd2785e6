//! What the leader does with the results of requests. The simulator's tests cover the rates, with real balancers.

use bellows_core::Config;
use bellows_core::ids::{NodeId, ReplicaId, RevisionNumber};
use bellows_core::input::{AppTraffic, Input, Request, TrafficReport};
use bellows_core::model::command::Outcome;
use bellows_core::model::rollout::RolloutPhase;
use bellows_core::view::settled::Settled;
use bellows_types::app::CanaryStep;
use bellows_types::outcomes::{OutcomeCounts, ReplicaOutcomes};
use bellows_types::{AppSpec, Millis, Permille};

use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, resources};

mod first_success;

const NODE: NodeId = NodeId(1);

fn web(image: &str) -> AppSpec {
    app("web", 4).with_image(image)
}

fn with_steps(mut spec: AppSpec, steps: &[(u32, Option<u64>)]) -> AppSpec {
    let step = |(share, ms): &(u32, Option<u64>)| CanaryStep { share: Permille(*share), duration: ms.map(Millis) };
    spec.release.canary = steps.iter().map(step).collect();
    spec
}

/// Returns a cluster in which `next` has just been applied, under requests.
fn release(next: AppSpec) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(8_000, 8_192), Default::default());
    cluster.accept(apply(next.clone().with_image("old")));
    cluster.run(Millis(1_000));
    cluster.hold(NODE, cluster.app("web"), 0, 0);
    serve(&mut cluster, 8, "none");
    cluster.accept(apply(next));
    cluster
}

fn running(cluster: &TestCluster, image: &str) -> Vec<ReplicaId> {
    let replicas = cluster.agents[&NODE].replicas.values();
    replicas.filter(|one| one.is_running() && one.report.digest == digest(image)).map(|one| one.report.id).collect()
}

/// Sends ten requests a second to each routed replica. Those with the `failing` image fail them all.
fn serve(cluster: &mut TestCluster, seconds: u64, failing: &str) {
    serve_except(cluster, seconds, failing, "none");
}

fn serve_except(cluster: &mut TestCluster, seconds: u64, failing: &str, skipped: &str) {
    for _ in 0..seconds {
        let (app, broken, skipped) = (cluster.app("web"), running(cluster, failing), running(cluster, skipped));
        let replicas = cluster.core.state().into_iter().flat_map(|state| state.replicas.iter());
        let routed = replicas.filter(|one| one.route_status().is_some_and(|route| route.takes_requests()));
        let outcomes = routed.filter(|one| !skipped.contains(&one.id)).map(|one| {
            let failed = if broken.contains(&one.id) { 10 } else { 0 };
            ReplicaOutcomes {
                replica: one.id,
                counts: OutcomeCounts { requests: 10, failed, total_ms: 50 },
                compared_failures: failed,
                compared_successes: 10 - failed,
                ..ReplicaOutcomes::default()
            }
        });
        let apps = vec![AppTraffic { app, outcomes: outcomes.collect(), ..AppTraffic::default() }];
        if let Some(session) = cluster.agents[&NODE].session {
            cluster.step(Input::Traffic { node: NODE, session, report: TrafficReport { apps, replicas: Vec::new() } });
        }
        cluster.run(Millis(1_000));
    }
}

fn settled(cluster: &TestCluster) -> Settled {
    cluster.core.view().settled(cluster.app("web"), cluster.generation("web"))
}

fn counts(cluster: &TestCluster) -> [usize; 2] {
    ["old", "new"].map(|image| running(cluster, image).len())
}

fn promote(cluster: &mut TestCluster, key: &str) -> Option<Outcome> {
    cluster.request_with_key(
        key,
        Request::Promote { tenant: "default".to_owned(), name: "web".to_owned(), is_full: false },
    )
}

#[test]
fn a_stopped_rollout_names_both_rates_and_goes_on_when_its_errors_are_accepted() {
    let mut cluster = release(web("new"));
    serve(&mut cluster, 20, "new");
    let Settled::Failed(why) = settled(&cluster) else { panic!("it is {:?}", settled(&cluster)) };
    assert!(why.contains("revision 2 failed 100 %") && why.contains("revision 1 failed 0 %"), "{why}");
    assert_eq!(counts(&cluster), [4, 0]);
    assert!(matches!(promote(&mut cluster, ""), Some(Outcome::Refused(_))));

    let mut accepted = web("new");
    accepted.release.ignores_errors = true;
    cluster.accept(apply(accepted));
    serve(&mut cluster, 20, "new");
    assert_eq!((counts(&cluster), settled(&cluster)), ([0, 4], Settled::Yes));
    let errors = cluster.core.view().app(cluster.app("web")).and_then(|row| row.errors).expect("they are named");
    assert!(errors.text.contains("% of its requests fail"), "{errors}");
}

#[test]
fn rollback_after_applies_to_a_stopped_rollout_but_not_to_a_long_canary() {
    for (failing, is_rolled_back) in [("new", true), ("none", false)] {
        let spec = AppSpec { rollback_after: Some(Millis(10_000)), ..web("new") };
        let mut cluster = release(with_steps(spec, &[(250, None)]));
        serve(&mut cluster, 40, failing);
        assert_eq!(cluster.core.view().rolled_back(cluster.app("web"), RevisionNumber(2)).is_some(), is_rolled_back);
    }
}

#[test]
fn the_errors_of_a_recreated_app_only_fail_the_wait() {
    let mut spec = AppSpec { rollback_after: Some(Millis(10_000)), ..web("new") };
    spec.release.recreates = true;
    let mut cluster = release(spec);
    serve(&mut cluster, 40, "new");
    assert!(matches!(settled(&cluster), Settled::Failed(why) if why.contains("it keeps serving")));
    assert_eq!(counts(&cluster), [0, 4]);
    serve(&mut cluster, 5, "none");
    assert_eq!(settled(&cluster), Settled::Yes);
}

#[test]
fn a_step_does_not_end_before_the_new_revision_has_answered() {
    let mut cluster = release(with_steps(web("new"), &[(50, Some(10_000))]));
    serve_except(&mut cluster, 90, "none", "new");
    assert_eq!(counts(&cluster), [4, 1]);
    serve(&mut cluster, 20, "none");
    assert_eq!((counts(&cluster), settled(&cluster)), ([0, 4], Settled::Yes));
}

#[test]
fn each_step_has_its_replicas_and_keeps_its_end_under_a_new_leader() {
    let mut cluster = release(with_steps(web("new"), &[(50, Some(30_000)), (500, None), (1_000, None)]));
    serve(&mut cluster, 20, "none");
    assert_eq!(counts(&cluster), [4, 1]);
    cluster.elect_leader();
    serve(&mut cluster, 20, "none");
    assert_eq!(counts(&cluster), [2, 2]);
    assert!(cluster.core.view().awaits_promotion(cluster.app("web")));

    for _ in 0..2 {
        assert_eq!(promote(&mut cluster, "repeated"), Some(Outcome::Done));
    }
    serve(&mut cluster, 10, "none");
    assert_eq!(counts(&cluster), [1, 4]);
    assert!(matches!(cluster.core.model().apps[&cluster.app("web")].rollout, RolloutPhase::Canary { step: 2, .. }));
    promote(&mut cluster, "last");
    serve(&mut cluster, 5, "none");
    assert_eq!((counts(&cluster), settled(&cluster)), ([0, 4], Settled::Yes));

    cluster.accept(Request::Revise {
        tenant: "default".to_owned(),
        name: "web".to_owned(),
        roll_back_to: None,
        folders: Default::default(),
    });
    serve(&mut cluster, 20, "none");
    assert_eq!(settled(&cluster), Settled::Yes, "a restart has no steps");
}

#[test]
fn a_restarted_replica_is_replaced_alone_and_ends_after_its_successor_is_ready() {
    let mut cluster = release(web("old"));
    let before = running(&cluster, "old");
    cluster.agents.entry(NODE).or_default().start_takes = Millis(3_000);
    assert_eq!(cluster.request(Request::RestartReplica { id: before[1] }), Some(Outcome::Done));
    cluster.run(Millis(2_000));
    assert_eq!(counts(&cluster), [5, 0]);
    cluster.run(Millis(5_000));
    let after = running(&cluster, "old");
    assert_eq!((&after[..3], after.len()), (&[before[0], before[2], before[3]][..], 4));
}

/// Reports one result of the first replica with this image.
fn report(cluster: &mut TestCluster, image: &str, requests: u64, failed: u64) {
    let counts = OutcomeCounts { requests, failed, total_ms: 5 * requests };
    let outcomes = running(cluster, image).into_iter().take(1).map(|replica| ReplicaOutcomes {
        replica,
        counts,
        compared_failures: failed,
        compared_successes: counts.successes(),
        ..ReplicaOutcomes::default()
    });
    let apps = vec![AppTraffic { app: cluster.app("web"), outcomes: outcomes.collect(), ..AppTraffic::default() }];
    let session = cluster.agents[&NODE].session.expect("it is connected");
    cluster.step(Input::Traffic { node: NODE, session, report: TrafficReport { apps, replicas: Vec::new() } });
}

#[test]
fn an_app_with_rare_requests_is_released_only_after_a_success() {
    for (failed, expected) in [(1, [4, 0]), (0, [0, 4])] {
        let mut cluster = release(web("old"));
        for _ in 0..2 {
            cluster.run(Millis(10_000));
            report(&mut cluster, "old", 1, 0);
        }
        cluster.accept(apply(web("new")));
        cluster.run(Millis(15_000));
        for _ in 0..3 {
            assert!(counts(&cluster)[0] == 4 || failed == 0);
            report(&mut cluster, "new", 1, failed);
            cluster.run(Millis(40_000));
        }
        assert_eq!(counts(&cluster), expected);
    }
}

#[test]
fn a_small_excess_of_errors_stops_a_canary_that_has_had_enough_requests() {
    for (failed_by_old, is_stopped) in [(0, true), (1, false)] {
        let mut cluster = release(with_steps(web("new"), &[(500, None)]));
        serve(&mut cluster, 8, "none");
        for _ in 0..60 {
            report(&mut cluster, "old", 40, failed_by_old);
            report(&mut cluster, "new", 40, 1);
            cluster.run(Millis(1_000));
        }
        assert_eq!(matches!(settled(&cluster), Settled::Failed(_)), is_stopped, "{:?}", settled(&cluster));
    }
}

#[test]
fn a_recreated_revision_with_errors_is_the_one_to_return_to() {
    let mut spec = web("new");
    spec.release.recreates = true;
    let mut cluster = release(spec.clone());
    serve(&mut cluster, 20, "new");
    cluster.accept(apply(spec.with_image("third").with_resources(resources(9_000, 128))));
    cluster.run(Millis(12_000));
    assert_eq!(counts(&cluster), [0, 4]);
}

#[test]
fn the_explanation_of_a_replica_has_its_error_rate() {
    let mut cluster = release(web("old"));
    report(&mut cluster, "old", 20, 20);
    let answers = cluster.core.view().explain_replica(running(&cluster, "old")[0]);
    let expected = "in the last minute, 20 of 100 requests failed (20 %), with a mean time of 5 ms";
    assert!(answers[0].facts.iter().any(|fact| fact == expected), "{answers:?}");
}
