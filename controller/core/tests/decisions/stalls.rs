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

#[test]
fn a_stall_of_some_requests_adds_at_most_four_replicas_for_good() {
    let (mut cluster, node, web) = cluster_with(spec(1));
    let mut most = 0;
    // Each round, five requests are answered. After the first 20 rounds one more hangs, and waits at the ingress once the replicas are full.
    for round in 0..260_u32 {
        let hanging = round.saturating_sub(20);
        let in_replicas = hanging.min(4 * cluster.running(web).len() as u32);
        cluster.forward(node, web, in_replicas, 5 * u64::from(round));
        cluster.hold(node, web, hanging - in_replicas, if hanging > 0 { 6 } else { 5 });
        cluster.run(Millis(200));
        most = most.max(wanted(&cluster));
    }
    assert_eq!((most, wanted(&cluster)), (8, 4), "one step is tried, and taken back");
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
        cluster.set_totals(node, web, totals);
        cluster.elect_leader();
        cluster.run(Millis(5_000));
        cluster.request(apply(AppSpec { image_digest: format!("sha256:{:064x}", 2), ..spec(0) }));
        cluster.run(Millis(60_000));
        cluster.hold(node, web, 48, 48);
        cluster.run(Millis(100));
        assert_eq!(wanted(&cluster), replicas, "{what}");
    }
}

#[test]
fn a_new_policy_does_not_count_earlier_requests() {
    let (mut cluster, node, web) = cluster_with(AppSpec { scale: Scale::Fixed { replicas: 1 }, ..spec(1) });
    cluster.set_totals(node, web, RequestTotals::default());
    cluster.hold(node, web, 0, 40);
    let answers = AnswerTimes { count: 40, total_ms: 200_000 };
    cluster.set_totals(node, web, RequestTotals { open_ms: 200_000, answers, ..RequestTotals::default() });
    cluster.run(Millis(10_000));
    cluster.request(apply(spec(1)));
    cluster.hold(node, web, 0, 1);
    cluster.run(Millis(2_000));
    assert_eq!(wanted(&cluster), 1);
}
