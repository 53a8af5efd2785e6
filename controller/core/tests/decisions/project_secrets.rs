//! A project's secrets and apps change in one step.

use bellows_core::ids::Token;
use bellows_core::input::{Input, Request, Requester, SecretRequest};
use bellows_core::model::SealedSecret;
use bellows_core::model::command::Outcome;
use bellows_core::model::grant::{AccessAction, AccessRole};
use bellows_types::app::{CertificateSource, Route};
use bellows_types::feature_level::{LATEST, PREVIOUS};
use bellows_types::{AppSpec, Millis};

use crate::accounts::{add, may, token, with_users};
use crate::jobs::{attempts, exit};
use crate::release_rules::migrating;
use crate::replica_counts::refusal;
use crate::rollbacks::{at_level, change, revise, set_secret, versions, with_secret};
use crate::support::TestCluster;
use crate::support::app::{app, apply, route};

/// Without a value, the secret has the one of the project already.
fn password(value: Option<u8>) -> SecretRequest {
    let (key, value) = ("default/password".to_owned(), value.map(|value| SealedSecret(vec![value])));
    SecretRequest { key, value, fits_variable: true, certificate: Err("has no private key".to_owned()) }
}

fn project(spec: AppSpec, secret: SecretRequest) -> Request {
    let mut request = apply(spec);
    let Request::Apply { extras, .. } = &mut request else { panic!("it applies") };
    extras.secrets.push(secret);
    request
}

fn web(image: &str) -> AppSpec {
    with_secret(app("web", 1).with_image(image), "password")
}

fn newest(cluster: &TestCluster) -> Option<u32> {
    cluster.core.model().newest_secret("default/password").map(|one| one.version)
}

#[test]
fn the_old_revision_keeps_its_replica_and_value_until_the_migration_has_run() {
    let cluster = &mut at_level(LATEST);
    change(cluster, project(web("one"), password(Some(1))));
    let replicas = cluster.running(cluster.app("web"));

    change(cluster, project(migrating(web("two")), password(Some(2))));
    assert_eq!(attempts(cluster).len(), 1);
    assert_eq!(cluster.running(cluster.app("web")), replicas);
    let history = cluster.core.model().apps[&cluster.app("web")].history();
    let named: Vec<u32> = history.iter().flat_map(|one| one.spec.secrets()).map(|(_, version)| version).collect();
    assert_eq!(named, [2, 1]);

    exit(cluster, 0);
    cluster.run(Millis(20_000));
    assert_ne!(cluster.running(cluster.app("web")), replicas);
}

#[test]
fn other_users_of_the_secret_follow_and_an_unchanged_value_undoes_no_rollback() {
    let cluster = &mut at_level(LATEST);
    change(cluster, project(web("one"), password(Some(1))));
    cluster.accept(apply(with_secret(app("report", 0), "password")));
    change(cluster, project(web("one"), password(Some(2))));
    assert_eq!([versions(cluster, "web"), versions(cluster, "report")], [[2], [2]]);

    change(cluster, revise(Some(0)));
    change(cluster, project(web("two"), password(None)));
    assert_eq!([versions(cluster, "web"), versions(cluster, "report")], [[1], [2]]);
}

#[test]
fn a_refused_project_stores_nothing() {
    let cluster = &mut at_level(LATEST);
    change(cluster, project(web("one"), password(Some(1))));
    let binary = SecretRequest { fits_variable: false, ..password(Some(2)) };
    let mut site = app("site", 0);
    let certificate = Some(CertificateSource::Secret("password".to_owned()));
    site.traffic.routes.push(Route { certificate, ..route("shop.example") });

    for (request, problem) in [
        (project(with_secret(web("two"), "absent"), password(Some(2))), "there is no secret default/absent"),
        (project(web("two"), binary.clone()), "app web wants it as a variable"),
        (project(app("other", 0), binary.clone()), "app web wants it as a variable"),
        (project(site, password(Some(2))), "has no private key"),
    ] {
        let refused = refusal(cluster, request);
        assert!(refused.contains(problem), "{refused}");
        assert_eq!(newest(cluster), Some(1));
    }

    // Only the spec that is applied with the value has to suit it.
    cluster.accept(project(app("web", 1), binary));
    assert_eq!(newest(cluster), Some(2));
}

#[test]
fn an_app_never_names_the_version_of_a_secret_that_was_set_meanwhile() {
    let cluster = &mut at_level(LATEST);
    let (by, request) = (Requester::Operator("bob".to_owned()), set_secret("other", Some(1)));
    cluster.step(Input::Request { token: Token(1_000), by, key: String::new(), request });
    assert!(refusal(cluster, project(web("one"), password(Some(1)))).contains("apply again"));
    assert_eq!(newest(cluster), None);
}

#[test]
fn a_repeated_request_stores_no_second_version() {
    let cluster = &mut at_level(LATEST);
    let first = cluster.request_with_key("key", project(web("one"), password(Some(1))));
    assert!(matches!(first, Some(Outcome::App { changed: true, .. })), "{first:?}");
    assert_eq!(cluster.request_with_key("key", project(web("one"), password(Some(1)))), first);
    assert_eq!(newest(cluster), Some(1));
}

#[test]
fn it_needs_the_action_secrets_and_the_end_of_the_upgrade() {
    let refused = refusal(&mut at_level(PREVIOUS), project(web("one"), password(Some(1))));
    assert!(refused.contains("finish the upgrade"), "{refused}");

    let cluster = &mut with_users();
    let mut pipeline = token("pipeline", AccessRole::Deployer, "default");
    pipeline.grant.actions = [AccessAction::Apply].into();
    assert!(may(cluster, "ann", add(pipeline)) && may(cluster, "pipeline", apply(app("web", 0))));
    assert!(may(cluster, "ann", project(app("web", 0), password(None))));
    assert!(!may(cluster, "pipeline", project(app("web", 0), password(None))));
}
