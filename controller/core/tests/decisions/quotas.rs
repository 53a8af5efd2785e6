//! Quotas refuse declarations, and limit the autoscaler.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::Request;
use bellows_core::model::access::AccessChange;
use bellows_core::model::quota::QuotaLimits;
use bellows_core::view::trouble::TroubleKind;
use bellows_types::app::mounts::VolumeMount;
use bellows_types::app::{AppSpec, JobSchedule, JobSpec, Overlap, Scale, ScalingPolicy};
use bellows_types::{Bytes, CpuMilli, Millis};

use crate::jobs::{attempts, exit, job, run_request};
use crate::release_rules::after;
use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, remove, resources, route, scale};

fn quota(set: QuotaLimits) -> Request {
    AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: QuotaLimits::default() }.into()
}

fn replicas(count: u64) -> QuotaLimits {
    QuotaLimits { replicas: Some(count), ..QuotaLimits::default() }
}

fn cluster_with(limits: QuotaLimits) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(64_000, 65_536), Default::default());
    cluster.accept(quota(limits));
    cluster
}

#[track_caller]
fn refuse(cluster: &mut TestCluster, request: Request) {
    let outcome = format!("{:?}", cluster.request(request));
    assert!(outcome.contains("Refused(OverQuota("), "{outcome}");
}

fn add_busy_app(cluster: &mut TestCluster, name: &str) {
    let policy = elastic(0, 20, Millis(60_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    let mut spec = AppSpec { scale: Scale::Auto(policy), ..app(name, 0) };
    spec.traffic.routes.push(route(name));
    cluster.accept(apply(spec));
    cluster.hold(NodeId(1), cluster.app(name), 15, 15);
}

fn running_later(cluster: &mut TestCluster, name: &str) -> usize {
    cluster.run(Millis(20_000));
    cluster.running(cluster.app(name)).len()
}

#[test]
fn declarations_above_a_limit_are_refused() {
    let none = QuotaLimits::default();
    for limits in [
        replicas(4),
        QuotaLimits { cpu: Some(CpuMilli(2_000)), ..none },
        QuotaLimits { memory: Some(Bytes(512 << 20)), ..none },
    ] {
        let mut cluster = cluster_with(limits);
        refuse(&mut cluster, Request::apply([app("a", 3), app("b", 2)]));
        cluster.accept(Request::apply([app("a", 3), app("b", 1)]));
        refuse(&mut cluster, scale("b", 2));
        cluster.accept(apply(AppSpec { tenant: "other".to_owned(), ..app("a", 9) }));
        cluster.accept(remove("a"));
        cluster.accept(scale("b", 4));
    }
}

#[test]
fn priority_and_volume_space_are_limited() {
    let mut cluster =
        cluster_with(QuotaLimits { priority: Some(5), volumes: Some(Bytes(100 << 20)), ..Default::default() });
    refuse(&mut cluster, apply(AppSpec { priority: 6, ..app("a", 1) }));
    let with_volume = |name: &str| {
        let mut spec = AppSpec { priority: 5, ..app(name, 1) };
        spec.add_volume(
            VolumeMount { name: name.to_owned(), path: "/data".to_owned(), ..VolumeMount::default() },
            Bytes(64 << 20),
        );
        apply(spec)
    };
    cluster.accept(with_volume("a"));
    let outcome = format!("{:?}", cluster.request(with_volume("b")));
    assert!(outcome.contains("OverQuota") && outcome.contains("the new b has `size` 64 MiB"), "{outcome}");
}

#[test]
fn a_lowered_quota_stops_no_declared_replica_and_blocks_no_release() {
    let mut cluster = cluster_with(replicas(5));
    cluster.accept(apply(app("a", 5)));
    cluster.accept(quota(replicas(2)));
    cluster.accept(apply(app("a", 5).with_image("newer")));
    assert_eq!(running_later(&mut cluster, "a"), 5);
    cluster.accept(scale("a", 4));
    refuse(&mut cluster, scale("a", 5));
}

#[test]
fn the_autoscaler_takes_what_is_left_and_says_so() {
    let mut cluster = cluster_with(replicas(6));
    add_busy_app(&mut cluster, "web");
    assert_eq!(running_later(&mut cluster, "web"), 6);
    assert_eq!(cluster.events.iter().filter(|event| event.reason.code == "at_quota").count(), 1);
    cluster.accept(apply(app("fixed", 2)));
    assert_eq!(running_later(&mut cluster, "web"), 4);
    add_busy_app(&mut cluster, "late");
    assert_eq!(running_later(&mut cluster, "late"), 1, "a first replica comes before further ones");
    cluster.elect_leader();
    assert_eq!(running_later(&mut cluster, "web") + running_later(&mut cluster, "late"), 4);
    cluster.accept(quota(replicas(100)));
    assert!(running_later(&mut cluster, "web") >= 15);
    cluster.assert_replay();
}

#[test]
fn a_job_for_which_a_release_waits_runs_at_a_full_quota() {
    let mut cluster = cluster_with(replicas(2));
    for image in ["1", "2"] {
        let of_image = |spec: AppSpec| spec.with_image(image);
        let migration = after("db", of_image(job(0, None)));
        cluster.accept(Request::apply([app("db", 1), migration, after("job", of_image(app("web", 1)))]));
        cluster.run(Millis(20_000));
        exit(&mut cluster, 0);
        assert_eq!(running_later(&mut cluster, "web"), 1);
        assert_eq!(cluster.core.model().apps[&cluster.app("web")].serving().spec.template.main.image, image);
    }
    cluster.accept(apply(job(0, None).with_image("3")));
    cluster.run(Millis(20_000));
    assert_eq!(attempts(&cluster), [], "no release waits for this run");
}

#[test]
fn jobs_for_releases_exceed_a_quota_one_at_a_time() {
    let mut cluster = cluster_with(replicas(1));
    let second = AppSpec { name: "second".to_owned(), ..job(0, None) };
    cluster.accept(Request::apply([job(0, None), second, after("job", after("second", app("web", 1)))]));
    for _ in 0..2 {
        cluster.run(Millis(20_000));
        assert_eq!(attempts(&cluster).len(), 1);
        exit(&mut cluster, 0);
    }
    assert_eq!(running_later(&mut cluster, "web"), 1);
}

#[test]
fn a_job_whose_release_was_withdrawn_still_counts_against_the_next() {
    let mut cluster = cluster_with(replicas(1));
    for name in ["first", "second", "third"] {
        let endless = AppSpec { name: name.to_owned(), ..job(0, None) };
        cluster.accept(Request::apply([endless, after(name, app("web", 1))]));
        cluster.run(Millis(20_000));
        assert_eq!(attempts(&cluster).len(), 1, "with job {name}");
    }
}

#[test]
fn a_job_that_was_started_for_a_release_is_listed_and_counts_against_other_runs() {
    let mut cluster = cluster_with(replicas(1));
    cluster.accept(Request::apply([job(0, None), after("job", app("web", 1))]));
    cluster.run(Millis(20_000));
    assert_eq!(cluster.core.view().quota_use("default").replicas, Some(2));
    cluster.accept(remove("web"));
    cluster.accept(apply(AppSpec { name: "other".to_owned(), ..job(0, None) }));
    for _ in 0..2 {
        cluster.run(Millis(20_000));
        assert_eq!(attempts(&cluster).len(), 1);
        assert_eq!(cluster.core.view().quota_use("default").replicas, Some(1));
        exit(&mut cluster, 0);
    }
}

#[test]
fn a_run_above_the_quota_does_not_stop_an_app_that_serves() {
    let mut cluster = cluster_with(replicas(2));
    add_busy_app(&mut cluster, "busy");
    cluster.accept(apply(job(0, None)));
    assert_eq!(running_later(&mut cluster, "busy"), 1);
    cluster.accept(apply(app("web", 1)));
    assert_eq!(running_later(&mut cluster, "busy"), 1);
    assert_eq!(attempts(&cluster).len(), 1);
}

#[test]
fn the_run_that_has_waited_longest_gets_freed_room_and_each_wait_is_one_event() {
    let mut cluster = cluster_with(replicas(1));
    let mut eager = job(0, None);
    let schedule = JobSchedule {
        cron: "0 0 1 1 *".to_owned(),
        time_zone: "UTC".to_owned(),
        overlap: Overlap::Allow,
        skips_missed: true,
    };
    eager = eager.with_job(JobSpec { schedule: Some(schedule), ..JobSpec::default() });
    cluster.accept(Request::apply([AppSpec { name: "other".to_owned(), ..eager.clone() }, eager]));
    let order = ["job", "other", "job", "job", "other"];
    for name in order {
        cluster.accept(run_request(name, &[]));
        cluster.run(Millis(1_300));
    }
    for name in order {
        let [(node, id)] = attempts(&cluster)[..] else { panic!("attempts: {:?}", attempts(&cluster)) };
        let run = cluster.agents[&node].replicas[&id].report.app;
        assert_eq!(cluster.core.model().apps[&run].current.spec.name, name);
        exit(&mut cluster, 0);
    }
    assert_eq!(cluster.events.iter().filter(|event| event.reason.code == "at_quota").count(), 4);
}

#[test]
fn an_app_with_held_requests_gets_freed_room_before_waiting_runs() {
    let mut cluster = cluster_with(replicas(1));
    cluster.accept(Request::apply([job(0, None), AppSpec { name: "next".to_owned(), ..job(0, None) }]));
    cluster.run(Millis(5_000));
    add_busy_app(&mut cluster, "busy");
    assert_eq!(running_later(&mut cluster, "busy"), 0);
    exit(&mut cluster, 0);
    assert_eq!(running_later(&mut cluster, "busy"), 1);
    assert_eq!(attempts(&cluster), []);
    cluster.accept(remove("busy"));
    cluster.run(Millis(60_000));
    assert_eq!(attempts(&cluster).len(), 1);
}

#[test]
fn an_app_that_could_not_wake_anyway_holds_up_no_run() {
    let mut cluster = cluster_with(QuotaLimits { cpu: Some(CpuMilli(600)), ..QuotaLimits::default() });
    cluster.accept(apply(app("fixed", 1).with_resources(resources(250, 16))));
    add_busy_app(&mut cluster, "busy");
    assert_eq!(running_later(&mut cluster, "busy"), 0);
    cluster.accept(apply(job(0, None).with_resources(resources(50, 16))));
    cluster.run(Millis(5_000));
    assert_eq!(attempts(&cluster).len(), 1);
}

fn troubles(cluster: &TestCluster, name: &str) -> Vec<TroubleKind> {
    cluster.core.view().troubles(cluster.app(name)).into_iter().map(|(kind, _)| kind).collect()
}

#[test]
fn an_app_that_the_quota_limits_is_not_said_to_be_at_its_maximum() {
    for (limit, kind) in [(4, TroubleKind::AtQuota), (5, TroubleKind::AtMax), (9, TroubleKind::AtMax)] {
        let mut cluster = cluster_with(replicas(limit));
        let policy = elastic(0, 5, Millis(60_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
        let mut spec = AppSpec { scale: Scale::Auto(policy), ..app("web", 0) };
        spec.traffic.routes.push(route("web"));
        cluster.accept(apply(spec));
        cluster.hold(NodeId(1), cluster.app("web"), 15, 15);
        cluster.run(Millis(30_000));
        assert_eq!(troubles(&cluster, "web"), [kind], "quota {limit}");
    }
}

#[test]
fn a_run_that_waits_long_for_the_quota_is_trouble_also_for_a_new_leader() {
    let mut cluster = cluster_with(replicas(1));
    cluster.accept(apply(app("web", 1)));
    cluster.accept(run_request("web", &["report"]));
    cluster.run(Millis(30_000));
    assert_eq!(troubles(&cluster, "web"), []);
    cluster.run(Millis(31_000));
    assert_eq!(troubles(&cluster, "web"), [TroubleKind::WaitingRun]);
    cluster.elect_leader();
    cluster.run(Millis(5_000));
    let [(_, cause)] = &cluster.core.view().troubles(cluster.app("web"))[..] else { panic!("not one trouble") };
    assert!(cause.contains("because it does not fit into its tenant's quota of 1 replica; ask an admin"), "{cause}");
    cluster.accept(quota(replicas(2)));
    cluster.run(Millis(5_000));
    assert_eq!(troubles(&cluster, "web"), []);
}
