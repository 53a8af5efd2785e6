//! A disk quota covers images, logs and writable layers.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{Request, Requester};
use bellows_core::model::access::AccessChange;
use bellows_core::model::disk_quota::PlannedImage;
use bellows_core::model::quota::QuotaLimits;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::{Bytes, Millis};

use crate::jobs::{attempts, run_request};
use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, remove, resources, route, scale};

/// All sizes in this file are in mebibytes.
fn size(mebibytes: u64) -> Bytes {
    Bytes(mebibytes << 20)
}

fn quota(limit: u64) -> Request {
    let set = QuotaLimits { disk: Some(size(limit)), ..QuotaLimits::default() };
    AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: QuotaLimits::default() }.into()
}

fn cluster_with(limit: u64) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(64_000, 65_536), Default::default());
    cluster.accept(quota(limit));
    cluster
}

/// Returns an app whose log takes 5, and each of whose replicas takes 10.
fn on_disk(name: &str, replicas: u32) -> AppSpec {
    let mut spec = app(name, replicas);
    spec.observability.logs.max_size = Some(size(5));
    spec.template.main.limits.log = size(1);
    spec.template.main.limits.scratch = size(9);
    spec.template.main.limits.scratch_on_disk = true;
    spec
}

fn sleeping(name: &str) -> AppSpec {
    let policy = elastic(0, 20, Millis(60_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
    let mut spec = AppSpec { scale: Scale::Auto(policy), ..on_disk(name, 0) };
    spec.traffic.routes.push(route(name));
    spec
}

fn image(key: &str, digest: &str, mebibytes: u64) -> Request {
    Request::RegisterImage {
        manifests: Default::default(),
        name: key.to_owned(),
        digest: digest.to_owned(),
        size: size(mebibytes),
        source: String::new(),
    }
}

fn remove_image(key: &str) -> Request {
    Request::RemoveImage { name: key.to_owned() }
}

#[track_caller]
fn refuse(cluster: &mut TestCluster, request: Request) -> String {
    let outcome = format!("{:?}", cluster.request(request));
    assert!(outcome.contains("OverQuota"), "{outcome}");
    outcome
}

fn used(cluster: &TestCluster) -> Option<Bytes> {
    cluster.core.view().quota_use("default").disk
}

fn running_later(cluster: &mut TestCluster, name: &str) -> usize {
    cluster.run(Millis(20_000));
    cluster.running(cluster.app(name)).len()
}

#[test]
fn each_limit_on_disk_counts() {
    type Edit = fn(&mut AppSpec);
    let cases: [(Edit, u64); 7] = [
        (|_| (), 25),
        (|spec| spec.scale = Scale::Fixed { replicas: 0 }, 15),
        (|spec| spec.observability.logs.access = true, 30),
        (|spec| spec.observability.logs.max_size = None, 148),
        (|spec| spec.template.main.limits.scratch_on_disk = false, 7),
        (|spec| spec.template.main.options.read_only = true, 7),
        (|spec| (spec.template.main.limits.scratch, spec.template.main.limits.log) = (Bytes(0), Bytes(0)), 141),
    ];
    for (edit, expected) in cases {
        let mut spec = on_disk("web", 2);
        edit(&mut spec);
        let mut cluster = cluster_with(expected - 1);
        refuse(&mut cluster, apply(spec.clone()));
        cluster.accept(quota(expected));
        cluster.accept(apply(spec));
        assert_eq!(used(&cluster), Some(size(expected)));
    }
}

#[test]
fn images_and_apps_share_the_quota() {
    let mut cluster = cluster_with(100);
    cluster.accept(image("@default/web", "a", 60));
    cluster.accept(apply(on_disk("web", 3)));
    let refusal = refuse(&mut cluster, scale("web", 4));
    assert!(refusal.contains("105 MiB on disk (60 MiB of images") && refusal.contains("quota is 100 MiB"), "{refusal}");
    refuse(&mut cluster, image("_built/default/api", "b", 6));
    cluster.accept(remove_image("@default/web"));
    cluster.accept(scale("web", 9));
    cluster.accept(remove("web"));
    cluster.accept(image("_built/default/api", "b", 100));
    cluster.assert_replay();
}

#[test]
fn an_image_counts_once_and_only_for_its_tenant() {
    let mut cluster = cluster_with(100);
    for key in ["shared", "@default-2/web", "_built/other/web"] {
        cluster.accept(image(key, key, 500));
    }
    cluster.accept(image("@default/web:1", "a", 70));
    cluster.accept(image("@default/web:1", "b", 80));
    cluster.accept(image("@default/web:latest", "b", 80));
    assert_eq!(used(&cluster), Some(size(80)));
    refuse(&mut cluster, image("@default/web:latest", "c", 80));
}

#[test]
fn an_image_leaves_room_for_every_app_to_wake() {
    let mut cluster = cluster_with(100);
    cluster.accept(Request::apply([sleeping("a"), sleeping("b")]));
    refuse(&mut cluster, image("@default/web", "a", 71));
    cluster.accept(image("@default/web", "a", 70));
    for name in ["a", "b"] {
        cluster.hold(NodeId(1), cluster.app(name), 15, 15);
        cluster.run(Millis(20_000));
    }
    assert_eq!(["a", "b"].map(|name| running_later(&mut cluster, name)), [1, 1]);
}

#[test]
fn an_elastic_app_gets_what_images_and_other_apps_leave() {
    let mut cluster = cluster_with(100);
    cluster.accept(image("@default/web", "a", 30));
    cluster.accept(apply(sleeping("web")));
    cluster.hold(NodeId(1), cluster.app("web"), 15, 15);
    assert_eq!(running_later(&mut cluster, "web"), 6);
    let event = cluster.events.iter().find(|event| event.reason.code == "at_quota").expect("it is reported");
    assert!(event.reason.text.contains("quota of 100 MiB on disk allows only 6"), "{event:?}");
    assert_eq!(used(&cluster), Some(size(95)));

    cluster.accept(image("@default/other", "b", 20));
    assert_eq!(running_later(&mut cluster, "web"), 4);
    cluster.accept(apply(on_disk("fixed", 1)));
    assert_eq!(running_later(&mut cluster, "web"), 3);
    cluster.elect_leader();
    assert_eq!(running_later(&mut cluster, "web"), 3);
    cluster.accept(remove("fixed"));
    cluster.accept(remove_image("@default/web"));
    assert_eq!(running_later(&mut cluster, "web"), 7);
    cluster.accept(quota(115));
    assert_eq!(running_later(&mut cluster, "web"), 9);
    cluster.assert_replay();
}

#[test]
fn a_lowered_quota_stops_no_app_and_allows_what_does_not_raise_the_use() {
    let mut cluster = cluster_with(200);
    cluster.accept(image("@default/web", "a", 50));
    cluster.accept(Request::apply([on_disk("fixed", 3), sleeping("awake"), sleeping("asleep")]));
    cluster.hold(NodeId(1), cluster.app("awake"), 1, 1);
    assert_eq!(running_later(&mut cluster, "awake"), 1);
    let before = cluster.running(cluster.app("awake"));

    cluster.accept(quota(10));
    cluster.hold(NodeId(1), cluster.app("asleep"), 15, 15);
    assert_eq!(running_later(&mut cluster, "asleep"), 1);
    assert_eq!(cluster.running(cluster.app("awake")), before);
    cluster.accept(image("@default/web", "b", 50));
    cluster.accept(apply(on_disk("fixed", 3).with_image("newer")));
    assert_eq!(running_later(&mut cluster, "fixed"), 3);
    refuse(&mut cluster, image("@default/web", "c", 51));
    cluster.accept(scale("fixed", 2));
    refuse(&mut cluster, scale("fixed", 3));
}

#[test]
fn a_smaller_layer_frees_the_quota_once_it_is_rolled_out() {
    let mut cluster = cluster_with(25);
    cluster.accept(apply(on_disk("web", 2)));
    cluster.run(Millis(20_000));
    let smaller = |replicas| {
        let mut spec = on_disk("web", replicas);
        spec.template.main.limits.scratch = size(1);
        apply(spec)
    };
    assert!(refuse(&mut cluster, smaller(10)).contains("until the smaller `resources` of app web are rolled out"));
    cluster.accept(smaller(2));
    cluster.run(Millis(30_000));
    cluster.accept(smaller(10));
}

#[test]
fn a_run_waits_until_an_image_is_removed() {
    let mut cluster = cluster_with(30);
    cluster.accept(image("@default/old", "a", 10));
    cluster.accept(apply(on_disk("web", 1)));
    cluster.run(Millis(20_000));
    cluster.accept(run_request("web", &["report"]));
    cluster.run(Millis(20_000));
    assert_eq!(attempts(&cluster), []);
    cluster.accept(remove_image("@default/old"));
    cluster.run(Millis(5_000));
    assert_eq!(attempts(&cluster).len(), 1);
}

#[test]
fn a_dry_run_counts_the_images_that_are_not_stored_yet() {
    // The app takes 15, and the first image replaces one of 40.
    for (sizes, fits) in [([45, 40], true), ([45, 41], false), ([60, 60], false), ([5, 80], true)] {
        let cluster = &mut cluster_with(100);
        cluster.accept(image("_built/default/a", "old", 40));
        let keys = ["_built/default/a", "_built/default/b"];
        let planned = |index: usize| PlannedImage {
            key: keys[index].to_owned(),
            digests: [keys[index].to_owned()].into(),
            size: size(sizes[index]),
        };
        let mut request = apply(on_disk("web", 1));
        let Request::Apply { extras, .. } = &mut request else { panic!("it applies") };
        (extras.builds, extras.pulls) = (vec![planned(0)], vec![planned(1)]);
        let previewed = cluster.core.preview(&Requester::Operator("ann".to_owned()), "", request);
        assert_eq!(previewed.is_ok(), fits, "{sizes:?}: {previewed:?}");

        let real = [image(keys[0], keys[0], sizes[0]), image(keys[1], keys[1], sizes[1]), apply(on_disk("web", 1))];
        let is_accepted = |request| !format!("{:?}", cluster.request(request)).contains("OverQuota");
        assert_eq!(real.into_iter().all(is_accepted), fits, "{sizes:?}");
    }
}
