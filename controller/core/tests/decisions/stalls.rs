//! Long requests get replicas, and requests that wait for a database do not.

use bellows_core::Config;
use bellows_core::ids::{AppId, NodeId};
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::request_totals::{AnswerTimes, RequestTotals};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route};

/// Returns an app whose replicas take four requests at once.
fn spec(min: u32) -> AppSpec {
    let bounds = elastic(min, 40, Millis(600_000), vec![ScalingPolicy::Concurrency { target: 4 }]);
    let mut spec = AppSpec { scale: Scale::Auto(bounds), ..app("web", min) };
    spec.traffic.routes.push(route("web.example"));
    spec.traffic.limit = Some(4);
    spec
}

fn cluster_with(spec: AppSpec) -> (TestCluster, NodeId, AppId) {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(32_000, 65_536), Default::default());
    cluster.request(apply(spec));
    cluster.run(Millis(5_000));
    let web = cluster.app("web");
    (cluster, node, web)
}

fn wanted(cluster: &TestCluster) -> u32 {
    cluster.core.view().app(cluster.app("web")).expect("it is declared").wanted
}

/// Each round, six requests arrive and five are answered, whatever the number of replicas. Returns the most replicas.
fn fall_behind(cluster: &mut TestCluster, node: NodeId, answer_ms: impl Fn(u32) -> u64) -> u32 {
    let web = cluster.app("web");
    let mut answers = AnswerTimes::default();
    let mut most = 0;
    for round in 0..260_u32 {
        let open = round.saturating_sub(20);
        let in_replicas = open.min(4 * cluster.running(web).len() as u32);
        answers.add(AnswerTimes { count: 5, total_ms: 5 * answer_ms(in_replicas) });
        cluster.forward(node, web, in_replicas, RequestTotals { answers, ..RequestTotals::default() });
        cluster.hold(node, web, open - in_replicas, if open > 0 { 6 } else { 5 });
        cluster.run(Millis(200));
        most = most.max(wanted(cluster));
    }
    most
}

#[test]
fn a_stall_of_some_requests_doubles_the_few_replicas_once() {
    let (mut cluster, node, _) = cluster_with(spec(1));
    assert_eq!(fall_behind(&mut cluster, node, |_| 1), 8);
}

#[test]
fn a_step_that_only_makes_all_answers_slower_is_taken_back() {
    let (mut cluster, node, web) = cluster_with(spec(1));
    let most = fall_behind(&mut cluster, node, |in_replicas| 1 + 40 * u64::from(in_replicas));
    assert_eq!((most, wanted(&cluster)), (8, 4));
    let limited = cluster.core.view().app(web).and_then(|row| row.limited).expect("the app has reached a limit");
    assert!(limited.text.contains("so the limit is elsewhere"), "{limited:?}");
}

#[test]
fn a_new_leader_and_a_new_revision_know_how_long_requests_take() {
    let answers = |total_ms| AnswerTimes { count: 10, total_ms };
    let cases = [
        ("quick", RequestTotals { first_answers: answers(10), ..RequestTotals::default() }, 1),
        ("long", RequestTotals { first_answers: answers(600_000), ..RequestTotals::default() }, 12),
        (
            "streamed",
            RequestTotals { first_answers: answers(10), streaming_ms: 600_000, ..RequestTotals::default() },
            12,
        ),
    ];
    for (what, totals, replicas) in cases {
        let (mut cluster, node, web) = cluster_with(spec(0));
        cluster.forward(node, web, 0, totals);
        cluster.elect_leader();
        cluster.run(Millis(5_000));
        cluster.request(apply(
            spec(0).with_template(|template| template.main.image_digest = format!("sha256:{:064x}", 2)),
        ));
        cluster.run(Millis(60_000));
        cluster.hold(node, web, 48, 48);
        cluster.run(Millis(100));
        assert_eq!(wanted(&cluster), replicas, "{what}");
    }
}

#[test]
fn a_new_policy_does_not_count_earlier_requests() {
    let (mut cluster, node, web) = cluster_with(AppSpec { scale: Scale::Fixed { replicas: 1 }, ..spec(1) });
    cluster.forward(node, web, 0, RequestTotals::default());
    cluster.hold(node, web, 0, 40);
    let answers = AnswerTimes { count: 40, total_ms: 200_000 };
    cluster.forward(node, web, 0, RequestTotals { open_ms: 200_000, answers, ..RequestTotals::default() });
    cluster.run(Millis(10_000));
    cluster.request(apply(spec(1)));
    cluster.hold(node, web, 0, 1);
    cluster.run(Millis(2_000));
    assert_eq!(wanted(&cluster), 1);
}
