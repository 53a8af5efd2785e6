//! Quotas count the memory that replicas use above their reservations, and grant priorities.

use bellows_core::ids::NodeId;
use bellows_core::input::{Request, Requester};
use bellows_core::model::access::AccessChange;
use bellows_core::model::quota::QuotaLimits;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::{Bytes, Millis};

use crate::measured_memory::{let_use, reserved, start_using, undeclared, with_nodes};
use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route, scale};

fn set_quota(set: QuotaLimits) -> AccessChange {
    AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: QuotaLimits::default() }
}

fn memory(mebibytes: u64) -> QuotaLimits {
    QuotaLimits { memory: Some(Bytes(mebibytes << 20)), ..QuotaLimits::default() }
}

fn with_quota(mebibytes: u64) -> TestCluster {
    let mut cluster = with_nodes(&[16_000]);
    cluster.accept(set_quota(memory(mebibytes)).into());
    cluster
}

fn counted(cluster: &TestCluster) -> u64 {
    cluster.core.view().quota_use("default").memory.expect("a sum").0 >> 20
}

fn on_requests(name: &str) -> AppSpec {
    let policy = elastic(0, 20, Millis(5_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    let mut spec = AppSpec { scale: Scale::Auto(policy), ..undeclared(name, 0) };
    spec.traffic.routes.push(route(name));
    spec
}

#[track_caller]
fn refuse(cluster: &mut TestCluster, request: Request) {
    let outcome = format!("{:?}", cluster.request(request));
    assert!(outcome.contains("OverQuota"), "{outcome}");
}

#[test]
fn use_above_the_reservation_counts_and_refuses_growth_but_no_release() {
    let mut cluster = with_quota(1_000);
    start_using(&mut cluster, undeclared("web", 2), 400);
    assert_eq!(counted(&cluster), 800);
    refuse(&mut cluster, scale("web", 3));
    refuse(&mut cluster, apply(app("other", 2)));

    let_use(&mut cluster, "web", &[600]);
    cluster.run(Millis(20_000));
    assert_eq!((counted(&cluster), cluster.running(cluster.app("web")).len()), (1_200, 2));
    cluster.accept(apply(undeclared("web", 2).with_image("next")));
}

#[test]
fn an_elastic_app_grows_only_as_far_as_its_use_allows() {
    let mut cluster = with_quota(1_000);
    cluster.accept(apply(on_requests("web")));
    cluster.hold(NodeId(1), cluster.app("web"), 1, 1);
    let_use(&mut cluster, "web", &[300]);
    cluster.hold(NodeId(1), cluster.app("web"), 15, 15);
    let_use(&mut cluster, "web", &[300]);
    cluster.run(Millis(20_000));
    assert_eq!(cluster.running(cluster.app("web")).len(), 3);
}

#[test]
fn neither_one_large_replica_nor_a_past_peak_fills_the_quota() {
    let mut cluster = with_quota(1_000);
    start_using(&mut cluster, undeclared("web", 5), 20);
    let_use(&mut cluster, "web", &[420, 20]);
    assert_eq!(counted(&cluster), 500);

    // The peak of all five is above the quota, so they reserve only their part of it.
    let_use(&mut cluster, "web", &[500]);
    let_use(&mut cluster, "web", &[20]);
    assert_eq!((counted(&cluster), reserved(&cluster, "web")), (320, vec![232; 5]));
}

#[test]
fn an_app_whose_peak_was_above_the_quota_wakes_again() {
    let mut cluster = with_quota(300);
    start_using(&mut cluster, undeclared("db", 1), 100);
    start_using(&mut cluster, undeclared("web", 1), 280);
    cluster.accept(scale("web", 0));
    cluster.run(Millis(20_000));
    assert_eq!(counted(&cluster), 100);

    cluster.accept(scale("web", 1));
    cluster.run(Millis(1_000));
    assert_eq!(cluster.running(cluster.app("web")).len(), 1);
}

#[test]
fn a_positive_priority_counts_only_if_the_quota_grants_it() {
    let mut cluster = with_nodes(&[1_000]);
    let large = |name| app(name, 1).with_resources(resources(100, 600));
    cluster.accept(apply(AppSpec { tenant: "shop".to_owned(), ..large("web") }));
    cluster.accept(set_quota(memory(1_000)).into());
    cluster.run(Millis(20_000));

    let batch = apply(AppSpec { priority: 1, ..large("batch") });
    let preview = cluster.core.preview(&Requester::Operator("ann".to_owned()), "", batch.clone()).expect("admitted");
    assert!(preview.apps[0].notices.iter().any(|notice| notice.contains("`priority` 1 counts as 0")), "{preview:?}");
    cluster.accept(batch);
    cluster.run(Millis(30_000));
    assert_eq!(cluster.running(cluster.app("batch")), []);

    cluster.accept(set_quota(QuotaLimits { priority: Some(1), ..QuotaLimits::default() }).into());
    cluster.run(Millis(30_000));
    assert_eq!(cluster.running(cluster.app("batch")).len(), 1);
}
