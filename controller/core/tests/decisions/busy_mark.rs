//! The autoscaler waits for a replica that holds its busy mark. A release waits only until the drain deadline.

use bellows_core::Config;
use bellows_core::ids::AppId;
use bellows_core::input::Activity;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route};

const DRAIN_DEADLINE: Millis = Millis(20_000);

fn spec() -> AppSpec {
    let scale = Scale::Auto(elastic(0, 5, Millis(3_000), vec![ScalingPolicy::Concurrency { target: 1 }]));
    let mut spec = AppSpec { scale, drain_deadline: DRAIN_DEADLINE, ..app("web", 0) };
    spec.traffic.routes.push(route("web.example"));
    spec
}

/// Returns an app whose only replica has begun a long job after its last request.
fn working_after_a_request() -> (TestCluster, AppId) {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(4_000, 8_192), Default::default());
    cluster.request(apply(spec()));
    let web = cluster.app("web");
    cluster.hold(node, web, 1, 1);
    cluster.run(Millis(2_000));
    cluster.hold(node, web, 0, 0);
    set_mark(&mut cluster, true);
    cluster.run(Millis(5 * DRAIN_DEADLINE.0));
    assert_eq!(cluster.running(web).len(), 1);
    (cluster, web)
}

fn set_mark(cluster: &mut TestCluster, is_held: bool) {
    for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
        replica.report.busy_mark = is_held;
        replica.report.activity =
            if is_held { Activity::Busy { requests: 0 } } else { Activity::Idle { duration: Millis(0) } };
    }
}

#[test]
fn a_surplus_replica_ends_only_after_its_job_also_under_a_new_leader() {
    let (mut cluster, web) = working_after_a_request();
    cluster.elect_leader();
    cluster.run(Millis(5 * DRAIN_DEADLINE.0));
    assert_eq!(cluster.running(web).len(), 1);
    set_mark(&mut cluster, false);
    cluster.run(Millis(3_000));
    assert_eq!(cluster.running(web), []);
}

#[test]
fn a_release_gives_it_the_whole_drain_deadline() {
    let (mut cluster, web) = working_after_a_request();
    let old = cluster.running(web)[0];
    cluster.request(apply(spec().with_image("web:2")));
    cluster.run(DRAIN_DEADLINE);
    assert!(cluster.running(web).contains(&old));
    cluster.run(DRAIN_DEADLINE);
    assert!(!cluster.running(web).contains(&old));
}
