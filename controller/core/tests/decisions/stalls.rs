//! More replicas do not help requests that wait for a database.

use bellows_core::Config;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route};

#[test]
fn a_stall_of_some_requests_adds_at_most_four_replicas() {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(32_000, 65_536), Default::default());
    let bounds = elastic(1, 40, Millis(600_000), vec![ScalingPolicy::Concurrency { target: 4 }]);
    let mut spec = AppSpec { scale: Scale::Auto(bounds), ..app("web", 1) };
    spec.traffic.routes.push(route("web.example"));
    cluster.request(apply(spec));
    cluster.run(Millis(5_000));
    let web = cluster.app("web");

    // Each round, five requests are answered. After the first 20 rounds one more hangs, and waits at the ingress once the replicas are full.
    for round in 0..260_u32 {
        let hanging = round.saturating_sub(20);
        let in_replicas = hanging.min(4 * cluster.running(web).len() as u32);
        cluster.hold(node, web, hanging - in_replicas, 6);
        cluster.forward(node, web, in_replicas, 5 * u64::from(round));
        cluster.run(Millis(250));
    }
    assert_eq!(cluster.running(web).len(), 1 + 4);
}
