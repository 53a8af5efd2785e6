//! A file without `replicas` keeps the number of `bellows scale`, and a shared volume keeps all replicas on one node.

use bellows_core::input::{AppRequest, Input, Request};
use bellows_core::model::command::{Change, Command, Outcome};
use bellows_types::app::{Scale, ScalingPolicy, WhenFull};
use bellows_types::feature_level::{LATEST, PREVIOUS};
use bellows_types::{AppSpec, Millis};

use crate::restored_volumes::{apply_with_new_volume, db, shared_db};
use crate::rollbacks::{at_level, change, current, revise};
use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, elastic, scale, spread};

fn without_replicas(spec: AppSpec) -> Request {
    let mut request = apply(spec.clone());
    let Request::Apply { apps, .. } = &mut request else { panic!("it applies") };
    apps[0] = AppRequest { default_replicas: true, ..spec.into() };
    request
}

fn wanted(cluster: &TestCluster, name: &str) -> u32 {
    cluster.core.model().apps[&cluster.app(name)].wanted
}

#[track_caller]
pub fn refusal(cluster: &mut TestCluster, request: Request) -> String {
    match cluster.request(request) {
        Some(Outcome::Refused(refusal)) => refusal.to_string(),
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn the_scaled_number_outlasts_releases_restarts_and_rollbacks() {
    for (level, replicas) in [(PREVIOUS, 5), (LATEST, 5), (LATEST, 0)] {
        let cluster = &mut at_level(level);
        let release = |image: &str| without_replicas(app("web", 1).with_image(image));
        change(cluster, release("one"));
        cluster.accept(scale("web", replicas));
        let generation = cluster.generation("web");
        cluster.accept(release("one"));
        assert_eq!(cluster.generation("web"), generation, "the same file changes nothing");

        for request in [release("two"), release("three"), revise(None), revise(Some(1)), release("four")] {
            change(cluster, request);
            assert_eq!(wanted(cluster, "web"), replicas);
        }
    }
}

#[test]
fn a_number_or_policy_that_leaves_the_file_returns_to_one_replica() {
    let cluster = &mut at_level(LATEST);
    let policy = Scale::Auto(elastic(3, 5, Millis(60_000), vec![ScalingPolicy::Concurrency { target: 1 }]));
    for declared in [Scale::Fixed { replicas: 3 }, policy] {
        cluster.accept(without_replicas(app("web", 1)));
        cluster.accept(scale("web", 5));
        cluster.accept(apply(AppSpec { scale: declared, ..app("web", 1) }));
        cluster.accept(without_replicas(app("web", 1)));
        assert_eq!(wanted(cluster, "web"), 1);
    }
}

#[test]
fn a_volume_with_one_writer_never_gets_the_scaled_number() {
    let cluster = &mut at_level(LATEST);
    apply_with_new_volume(cluster, db("one"));
    cluster.accept(apply(app("db", 1)));
    cluster.accept(scale("db", 3));
    let refused = refusal(cluster, without_replicas(db("two")));
    assert!(refused.contains("3 replicas of `bellows scale`") && !refused.contains("shared"), "{refused}");

    cluster.accept(Request::Revise {
        tenant: "default".to_owned(),
        name: "db".to_owned(),
        roll_back_to: Some(1),
        folders: Default::default(),
    });
    assert_eq!(wanted(cluster, "db"), 1);
    for request in [scale("db", 2), apply(AppSpec { scale: Scale::Fixed { replicas: 2 }, ..db("one") })] {
        let refused = refusal(cluster, request);
        assert!(refused.contains("one writer") && !refused.contains("shared"), "{refused}");
    }
}

#[test]
fn a_shared_volume_excludes_rules_that_need_a_second_node() {
    let cluster = &mut at_level(LATEST);
    let two = AppSpec { scale: Scale::Fixed { replicas: 2 }, ..shared_db("one") };
    let policy = Scale::Auto(elastic(1, 3, Millis(60_000), vec![ScalingPolicy::Concurrency { target: 1 }]));
    let possible = AppSpec { spread: spread("node", 2, WhenFull::Refuse), max_per_node: Some(2), ..two.clone() };
    apply_with_new_volume(cluster, possible);
    assert!(refusal(cluster, scale("db", 3)).starts_with("spec.spread"));

    for (field, spec) in [
        ("spec.spread", AppSpec { spread: spread("node", 1, WhenFull::Refuse), ..two.clone() }),
        ("spec.spread", AppSpec { spread: spread("zone", 1, WhenFull::Relax), ..two.clone() }),
        ("spec.max_per_node", AppSpec { max_per_node: Some(1), ..two.clone() }),
        ("spec.max_per_node", AppSpec { max_per_node: Some(2), scale: policy, ..two }),
    ] {
        let refused = refusal(cluster, apply(spec));
        assert!(refused.starts_with(field) && refused.contains("volume data"), "{refused}");
    }
}

#[test]
fn a_stored_app_with_such_rules_still_scales_and_rolls_back() {
    let cluster = &mut at_level(PREVIOUS);
    let two = AppSpec { scale: Scale::Fixed { replicas: 2 }, ..shared_db("one") };
    apply_with_new_volume(cluster, two.clone());
    let spec = Box::new(AppSpec { spread: spread("node", 1, WhenFull::Refuse), ..two.clone() });
    let stored = Change::ApplyApp { spec, digest: digest("one"), expected: None };
    let command = Command { at: cluster.now, by: "ann".to_owned(), key: String::new(), change: stored };
    cluster.log.push(command.clone());
    let index = bellows_core::ids::LogIndex(cluster.log.len() as u64);
    cluster.step(Input::Committed { index, token: None, command });

    cluster.accept(scale("db", 3));
    cluster.accept(apply(two.with_image("two")));
    cluster.accept(Request::Revise {
        tenant: "default".to_owned(),
        name: "db".to_owned(),
        roll_back_to: Some(2),
        folders: Default::default(),
    });
    assert!(current(cluster, "db").spread.is_some());
}
