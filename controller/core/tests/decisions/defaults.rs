//! Defaults that are newer than an app: they change nothing until its file changes, and replace no replica by themselves.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::Config;
use bellows_core::input::{AppRequest, Request};
use bellows_core::model::command::{Outcome, Refusal};
use bellows_types::app::{AppSpec, ReplicaLimits, Scale, ScalingPolicy};
use bellows_types::units::{Millis, Permille};

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources};

/// Returns what earlier releases make of a file, with or without `cpu: 100m` and `hold: {time: 10s}`.
fn earlier(replicas: u32) -> AppSpec {
    let mut spec = app("web", replicas);
    spec.resources.cpu = ReplicaLimits::DEFAULT_CPU;
    spec
}

fn with_defaults(replicas: u32) -> AppSpec {
    let mut spec = earlier(replicas);
    spec.limits.no_cpu_limit = true;
    spec.traffic.hold.covers_start = true;
    spec
}

fn declared(replicas: u32) -> AppSpec {
    let mut spec = earlier(replicas);
    spec.limits.cpu_is_declared = true;
    spec.traffic.hold.time_is_declared = true;
    spec
}

fn with_new_image(spec: AppSpec) -> AppSpec {
    AppSpec { image: "web:2".to_owned(), ..spec }
}

fn running(feature_level: u32, spec: AppSpec) -> TestCluster {
    let mut cluster = TestCluster::new(Config { feature_level, ..Config::default() });
    cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    assert!(is_change(&mut cluster, apply(spec)));
    cluster.run(Millis(20_000));
    cluster
}

fn is_change(cluster: &mut TestCluster, request: Request) -> bool {
    match cluster.request(request) {
        Some(Outcome::App { changed, .. }) => changed,
        other => panic!("not applied: {other:?}"),
    }
}

fn stored(cluster: &TestCluster) -> AppSpec {
    *cluster.core.model().apps[&cluster.app("web")].current.spec.clone()
}

#[test]
fn an_unchanged_file_is_no_change_between_releases() {
    for (first, second) in [(earlier(1), with_defaults(1)), (earlier(1), declared(1))] {
        for (first, second) in [(first.clone(), second.clone()), (second, first)] {
            let mut cluster = running(4, first.clone());
            assert!(!is_change(&mut cluster, apply(second)));
            assert_eq!(stored(&cluster), first);
        }
    }
}

#[test]
fn an_app_from_before_the_default_memory_limit_stays_unchanged_too() {
    let mut cluster = running(4, earlier(1));
    let apps = vec![AppRequest {
        spec: with_defaults(1),
        expected: None,
        default_memory: true,
        image: Default::default(),
        ports_without_protocol: Default::default(),
    }];
    assert!(!is_change(
        &mut cluster,
        Request::Apply { apps, unfit_secrets: BTreeSet::new(), certificates: Default::default(), prune_except: None }
    ));
}

#[test]
fn an_earlier_app_keeps_its_cpu_limit_until_its_replicas_are_replaced() {
    let mut cluster = running(4, earlier(1));
    let first = cluster.running(cluster.app("web"))[0];
    assert!(is_change(&mut cluster, apply(with_defaults(2))));
    cluster.run(Millis(20_000));
    assert!(cluster.running(cluster.app("web")).contains(&first));
    assert!(stored(&cluster).traffic.hold.covers_start && !stored(&cluster).limits.no_cpu_limit);
    assert!(!is_change(&mut cluster, apply(with_defaults(2))));

    assert!(is_change(&mut cluster, apply(with_new_image(with_defaults(2)))));
    assert_eq!(stored(&cluster), with_new_image(with_defaults(2)));
}

#[test]
fn going_back_from_a_trial_keeps_the_replicas_of_an_earlier_app() {
    let mut cluster = running(4, earlier(1));
    let before = cluster.running(cluster.app("web"));
    assert!(is_change(&mut cluster, apply(with_new_image(with_defaults(1)))));
    assert!(is_change(&mut cluster, apply(with_defaults(1))));
    cluster.run(Millis(20_000));
    assert_eq!(cluster.running(cluster.app("web")), before);
}

#[test]
fn removing_or_adding_a_declared_default_value_is_a_change() {
    for (first, second) in [(declared(1), with_defaults(1)), (with_defaults(1), declared(1))] {
        let mut cluster = running(4, first);
        assert!(is_change(&mut cluster, apply(second.clone())));
        assert_eq!(stored(&cluster), second);
    }
}

#[test]
fn any_change_of_an_earlier_app_records_what_its_file_declares() {
    let mut cluster = running(4, earlier(1));
    assert!(is_change(&mut cluster, apply(declared(2))));
    assert!(stored(&cluster).runs_same(&earlier(1)));
    assert!(is_change(&mut cluster, apply(with_defaults(2))));
    assert_eq!(stored(&cluster), with_defaults(2));
}

#[test]
fn a_lower_feature_level_has_the_earlier_defaults_and_refuses_auto_idle_grace() {
    let mut cluster = running(3, with_defaults(1));
    assert_eq!(stored(&cluster), earlier(1));

    let mut policy = elastic(1, 2, Millis(30_000), vec![ScalingPolicy::Cpu { target: Permille(600) }]);
    policy.auto_idle_grace = true;
    let auto = AppSpec { scale: Scale::Auto(policy), ..with_defaults(1) };
    let refused = cluster.request(apply(auto.clone()));
    assert!(
        matches!(&refused, Some(Outcome::Refused(Refusal::BadSpec(text))) if text.contains("`auto` needs feature level 4")),
        "{refused:?}"
    );
    assert_eq!(stored(&running(4, auto.clone())), auto);
}
