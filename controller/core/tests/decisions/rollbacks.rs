//! A rollback holds until its image or secret is stored again, and restores nothing that is no longer allowed.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{Request, Requester};
use bellows_core::model::SealedSecret;
use bellows_core::model::command::Change;
use bellows_types::app::mounts::SecretMount;
use bellows_types::app::{EgressRule, Scale, ScalingPolicy};
use bellows_types::feature_level::{LATEST, PREVIOUS};
use bellows_types::{AppSpec, Bytes, Millis};

use crate::accounts::{may, with_users};
use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, elastic, resources, route, scale};

pub fn at_level(level: u32) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(8_000, 8_192), Default::default());
    cluster.run(Millis(15_000));
    cluster.accept(Request::RaiseFeatureLevel { offered: level });
    assert_eq!(cluster.core.model().group.level_in_use(), level);
    cluster
}

pub fn revise(roll_back_to: Option<u32>) -> Request {
    Request::Revise { tenant: "default".to_owned(), name: "web".to_owned(), roll_back_to, folders: Default::default() }
}

pub fn current<'c>(cluster: &'c TestCluster, name: &str) -> &'c AppSpec {
    &cluster.core.model().apps[&cluster.app(name)].current.spec
}

pub fn with_secret(spec: AppSpec, name: &str) -> AppSpec {
    let mount = SecretMount { name: name.to_owned(), env: name.to_uppercase(), mode: 0o400, ..SecretMount::default() };
    spec.with_template(|template| template.main.mounts.secrets.push(mount))
}

/// Without a value, the secret is set to the one that it has.
pub fn set_secret(name: &str, value: Option<u8>) -> Request {
    let value = value.map(|value| SealedSecret(vec![value]));
    Request::SetSecret { key: format!("default/{name}"), value, fits_variable: true, certificate: Err(String::new()) }
}

pub fn versions(cluster: &TestCluster, name: &str) -> Vec<u32> {
    current(cluster, name).secrets().map(|(_, version)| version).collect()
}

/// Also waits until the rollout has worked.
pub fn change(cluster: &mut TestCluster, request: Request) {
    cluster.accept(request);
    cluster.run(Millis(12_000));
}

/// Returns those of the request's first app.
pub fn notices(cluster: &mut TestCluster, request: Request) -> String {
    let admitted = cluster.core.preview(&Requester::Operator("ann".to_owned()), "", request).expect("admitted");
    admitted.apps[0].notices.join("; ")
}

fn load(name: &str, build: &str) -> Request {
    let (name, digest) = (name.to_owned(), format!("sha256:{build}"));
    Request::RegisterImage { name, digest, manifests: Default::default(), size: Bytes(1), source: String::new() }
}

fn built(build: &str) -> AppSpec {
    app("web", 1).with_image("shop").with_template(|template| template.main.image_digest = format!("sha256:{build}"))
}

/// Returns a cluster that has returned from build `bb` to build `aa`.
fn rolled_back(level: u32) -> TestCluster {
    let mut cluster = at_level(level);
    for build in ["aa", "bb"] {
        cluster.accept(load("shop", build));
        assert_eq!(kept(&cluster, "shop"), None);
        change(&mut cluster, apply(built(build)));
    }
    change(&mut cluster, revise(Some(0)));
    cluster
}

fn kept<'c>(cluster: &'c TestCluster, image: &str) -> Option<&'c str> {
    let model = cluster.core.model();
    model.restored_image(model.apps.get(&cluster.app("web"))?, image).map(|main| &*main.image_digest)
}

#[test]
fn the_restored_image_stays_until_its_name_is_loaded_again_even_with_the_same_content() {
    for level in [PREVIOUS, LATEST] {
        let cluster = &mut rolled_back(level);
        for request in [scale("web", 2), revise(None), load("other", "cc"), apply(built("aa"))] {
            cluster.accept(request);
            assert_eq!(kept(cluster, "shop:latest"), Some("sha256:aa"), "at level {level}");
        }
        assert_eq!(kept(cluster, "other"), None);

        cluster.accept(load("shop", "bb"));
        cluster.accept(revise(None));
        assert_eq!(kept(cluster, "shop"), None, "at level {level}");
    }
}

#[test]
fn a_rollback_from_before_the_upgrade_outlasts_the_history() {
    let cluster = &mut rolled_back(PREVIOUS);
    assert!(!cluster.core.model().apps[&cluster.app("web")].keeps_restored_image, "the snapshot has no new data");
    assert!(!cluster.log.iter().any(|entry| matches!(entry.change, Change::ApplyApps { is_rollback: true, .. })));

    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    (0..12).for_each(|_| change(cluster, revise(None)));
    assert_eq!(kept(cluster, "shop"), Some("sha256:aa"));
}

#[test]
fn an_automatic_rollback_holds_until_a_file_names_another_image() {
    let cluster = &mut at_level(LATEST);
    cluster.agents.entry(NodeId(1)).or_default().crashes = Some((digest("new"), Millis(2_000)));
    change(cluster, apply(built("aa")));
    let failing = AppSpec { rollback_after: Some(Millis(10_000)), ..built("bb") }.with_image("new");
    change(cluster, apply(failing));
    assert_eq!(kept(cluster, "shop"), Some("sha256:aa"));

    cluster.accept(apply(built("cc").with_image("fixed")));
    assert_eq!(kept(cluster, "fixed"), None);
}

#[test]
fn the_restored_secret_stays_until_it_is_set_again_even_with_the_same_value() {
    let cluster = &mut at_level(PREVIOUS);
    let web = |replicas| with_secret(with_secret(app("web", replicas), "password"), "token");
    for request in [set_secret("password", Some(1)), set_secret("token", Some(1)), apply(web(1))] {
        change(cluster, request);
    }
    change(cluster, set_secret("password", Some(2)));
    assert_eq!(versions(cluster, "web"), [3, 2]);

    for request in [revise(Some(0)), apply(web(2)), revise(None), scale("web", 3), apply(web(2).with_image("next"))] {
        change(cluster, request);
        assert_eq!(versions(cluster, "web"), [1, 2]);
    }
    assert!(notices(cluster, apply(web(2))).contains("it keeps version 1 of secret password"));
    change(cluster, set_secret("token", Some(2)));
    assert_eq!(versions(cluster, "web"), [1, 4]);
    cluster.accept(apply(with_secret(app("api", 0), "password")));
    assert_eq!(versions(cluster, "api"), [3]);

    change(cluster, set_secret("password", None));
    assert_eq!(versions(cluster, "web"), [3, 4]);
}

#[test]
fn a_rollback_restores_routes_and_egress_but_no_caller_and_nothing_of_another_app() {
    let cluster = &mut at_level(LATEST);
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let mut first =
        AppSpec { allow: names(&["shop/*", "blog/web"]), aliases: names(&["www", "site"]), ..app("web", 1) };
    first.traffic.routes = vec![route("own.example"), route("taken.example")];
    first.template.network.egress_to = vec![EgressRule { to: "192.0.2.0/24".to_owned(), ports: Vec::new() }];
    change(cluster, apply(first.clone()));
    change(cluster, apply(AppSpec { allow: names(&["shop/cart"]), ..app("web", 1) }));
    let mut other = AppSpec { aliases: names(&["site"]), ..app("other", 0) };
    other.traffic.routes = vec![route("taken.example")];
    cluster.accept(apply(other));

    let notice = notices(cluster, revise(Some(0)));
    assert!(["blog/web", "taken.example", "alias site"].iter().all(|part| notice.contains(part)), "{notice}");

    change(cluster, revise(Some(0)));
    let restored = current(cluster, "web");
    assert_eq!(restored.template, first.template);
    assert_eq!(restored.traffic.routes, [route("own.example")]);
    assert_eq!(restored.aliases, ["www"]);
    assert_eq!(cluster.agents[&NodeId(1)].published[&cluster.app("web")].allow, ["shop/cart"]);
}

#[test]
fn a_user_rolls_back_without_the_route_that_needs_an_admin() {
    let cluster = &mut with_users();
    let mut first = app("web", 0);
    first.traffic.routes = vec![route(""), route("own.example")];
    cluster.accept(apply(first));
    cluster.accept(apply(app("web", 0).with_image("next")));

    assert!(may(cluster, "ann", revise(Some(1))));
    assert_eq!(current(cluster, "web").traffic.routes, [route("own.example")]);
}

#[test]
fn a_rollback_from_a_policy_keeps_the_number_of_replicas() {
    let mut cluster = at_level(LATEST);
    let policies = vec![ScalingPolicy::Concurrency { target: 10 }];
    let with_policy = AppSpec { scale: Scale::Auto(elastic(5, 8, Millis(1_000), policies)), ..app("web", 1) };
    for request in [apply(app("web", 1)), scale("web", 5), apply(with_policy), revise(Some(0))] {
        change(&mut cluster, request);
    }
    assert_eq!(cluster.running(cluster.app("web")).len(), 5);
}

#[test]
fn a_rollback_returns_to_the_previous_build_although_the_number_of_replicas_has_changed_since() {
    let mut cluster = at_level(LATEST);
    let larger = AppSpec { scale: Scale::Fixed { replicas: 2 }, ..built("bb") };
    for request in
        [apply(built("aa")), apply(built("bb")), apply(larger), scale("web", 3), revise(None), revise(Some(0))]
    {
        change(&mut cluster, request);
    }
    assert_eq!(*current(&cluster, "web"), AppSpec { scale: Scale::Fixed { replicas: 3 }, ..built("aa") });
}
