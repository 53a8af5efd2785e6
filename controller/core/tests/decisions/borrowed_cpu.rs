//! A node whose CPU is reserved lends it to a first replica, and to the rollout of an only replica.

use bellows_core::input::Request;
use bellows_core::model::command::MetricUpdate;
use bellows_types::Millis;
use bellows_types::app::{MetricSource, MetricValue};

use crate::jobs::exit;
use crate::metrics::worker;
use crate::ranks::hungry;
use crate::release_rules::migrating;
use crate::room::{NODE, counts, declare, is_served};
use crate::support::TestCluster;
use crate::support::app::{app, apply, resources};

/// Returns a node whose CPU is reserved by `web` and `other`, and that has free memory.
fn fully_reserved() -> TestCluster {
    let mut cluster = TestCluster::new(Default::default());
    cluster.join("n1", resources(1_000, 8_192), Default::default());
    cluster.request(apply(app("web", 1)));
    cluster.request(apply(app("other", 1)));
    cluster.run(Millis(15_000));
    cluster
}

#[test]
fn a_first_replica_borrows_cpu() {
    let mut cluster = TestCluster::new(Default::default());
    cluster.join("n1", resources(1_000, 8_192), Default::default());
    cluster.request(apply(app("fixed", 2)));
    cluster.run(Millis(3_000));
    let web = hungry(&mut cluster, "web", 500);
    assert_eq!(counts(&cluster, [cluster.app("fixed"), web]), [2, 1]);
    let node = format!("{:?}", cluster.core.view().explain_node(NODE));
    assert!(node.contains("500m CPU more is reserved than it has"), "{node}");
}

#[test]
fn a_first_replica_does_not_wait_for_the_cpu_of_a_victim_and_the_victim_stays_parked() {
    let mut cluster = TestCluster::new(Default::default());
    cluster.join("n1", resources(1_000, 8_192), Default::default());
    let busy = hungry(&mut cluster, "busy", 500);
    cluster.set_in_flight(1, |_| true);
    let web = declare(&mut cluster, "web", |_| {});
    assert!(is_served(&mut cluster, web));
    cluster.set_in_flight(1, |replica| replica.report.app == web);
    cluster.run(Millis(3_000));
    cluster.set_in_flight(0, |replica| replica.report.parked);
    cluster.run(Millis(3_000));
    assert_eq!(counts(&cluster, [busy, web]), [1, 1]);
}

#[test]
fn a_backlog_starts_one_worker_and_a_fixed_count_starts_none() {
    let mut cluster = fully_reserved();
    let spec = worker(MetricSource::Pushed { max_age: Millis(600_000) }, None);
    let update = MetricUpdate {
        tenant: spec.tenant.clone(),
        app: spec.name.clone(),
        name: "backlog".to_owned(),
        value: MetricValue::whole(100),
    };
    let name = spec.name.clone();
    cluster.request(apply(spec));
    cluster.request(apply(app("fixed", 1)));
    cluster.request(Request::SetMetric(update));
    cluster.run(Millis(10_000));
    assert_eq!(counts(&cluster, [&name, "fixed", "web", "other"].map(|name| cluster.app(name))), [1, 0, 1, 1]);
}

#[test]
fn the_rollout_of_an_only_replica_borrows_what_that_replica_repays() {
    for (cpu, has_migration, is_rolled_out) in [(500, false, true), (500, true, true), (600, false, false)] {
        let mut cluster = fully_reserved();
        let spec = app("web", 1).with_image("two").with_resources(resources(cpu, 128));
        cluster.request(apply(if has_migration { migrating(spec) } else { spec }));
        cluster.run(Millis(2_000));
        if has_migration {
            exit(&mut cluster, 0);
        }
        cluster.elect_leader();
        cluster.run(Millis(30_000));
        let web = cluster.app("web");
        assert_eq!(cluster.core.model().apps[&web].is_on_trial(), !is_rolled_out, "{cpu}");
        assert_eq!(counts(&cluster, [web, cluster.app("other")]), [1, 1]);
    }
}
