//! A rollback that no operator has ordered undoes the release, and nothing that has happened since.

use bellows_core::Config;
use bellows_core::ids::{NodeId, RevisionNumber};
use bellows_core::model::access::AccessChange;
use bellows_core::model::quota::QuotaLimits;
use bellows_types::app::{Port, Route, Scale, ScalingPolicy};
use bellows_types::{AppSpec, Millis};

use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, elastic, resources, route, scale};

const NODE: NodeId = NodeId(1);

fn with_routes(mut spec: AppSpec, hosts: &[&str]) -> AppSpec {
    spec.traffic.routes = hosts.iter().map(|host| Route { port: spec.ports()[0].port, ..route(host) }).collect();
    spec
}

/// Returns a cluster in which `failing` has just been applied.
fn release(good: AppSpec, failing: AppSpec) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(8_000, 8_192), Default::default());
    cluster.agents.entry(NODE).or_default().crashes = Some((digest("new"), Millis(2_000)));
    cluster.request(apply(good));
    cluster.run(Millis(8_000));
    cluster.request(apply(AppSpec { rollback_after: Some(Millis(20_000)), ..failing }.with_image("new")));
    cluster.run(Millis(1_000));
    cluster
}

/// Returns the text of the event.
fn wait_for_rollback(cluster: &mut TestCluster) -> String {
    cluster.run(Millis(30_000));
    assert!(cluster.core.view().rolled_back(cluster.app("web"), RevisionNumber(2)).is_some());
    let events: Vec<_> = cluster.events.iter().filter(|event| event.reason.code == "rolled_back").collect();
    assert_eq!(events.len(), 1);
    events[0].reason.text.clone()
}

#[test]
fn the_number_of_replicas_stays() {
    let mut cluster = release(app("web", 1), app("web", 1));
    cluster.request(scale("web", 4));
    wait_for_rollback(&mut cluster);
    assert_eq!(cluster.running(cluster.app("web")).len(), 4);
}

#[test]
fn a_revoked_caller_stays_revoked() {
    let allowing =
        |callers: &[&str]| AppSpec { allow: callers.iter().map(|one| (*one).to_owned()).collect(), ..app("web", 1) };
    let mut cluster = release(allowing(&["shop/api", "shop/cart"]), allowing(&["shop/cart", "blog/web"]));
    let event = wait_for_rollback(&mut cluster);
    assert_eq!(cluster.agents[&NODE].published[&cluster.app("web")].allow, ["shop/cart"]);
    assert!(event.contains("without the revoked caller shop/api"), "{event}");
}

#[test]
fn a_route_that_another_app_has_taken_stays_with_it() {
    let hosts = |cluster: &TestCluster| -> Vec<String> {
        cluster.agents[&NODE].published[&cluster.app("web")].routes.iter().map(|route| route.host.clone()).collect()
    };
    // With another port, the earlier routes stay in use during the trial.
    for port in [80, 8_000] {
        let ports = vec![Port { port, ..app("web", 1).ports()[0].clone() }];
        let good = with_routes(app("web", 1), &["kept.example", "taken.example"]);
        let mut cluster = release(good, with_routes(app("web", 1).with_ports(ports), &["kept.example"]));
        cluster.request(apply(with_routes(AppSpec { tenant: "shop".to_owned(), ..app("api", 1) }, &["taken.example"])));
        cluster.run(Millis(1_000));
        assert_eq!(hosts(&cluster), ["kept.example"]);
        let event = wait_for_rollback(&mut cluster);
        assert_eq!(hosts(&cluster), ["kept.example"]);
        assert!(event.contains("taken.example"), "{event}");
    }
}

#[test]
fn a_listen_stays_out_if_other_routes_need_its_port_by_now() {
    let mut good = with_routes(app("web", 1), &["a.example"]);
    good.traffic.routes[0] = Route { listen: Some(8080), loopback: true, ..good.traffic.routes[0].clone() };
    let mut cluster = release(good, app("web", 1));
    cluster.disconnect(NODE);
    cluster.agents.entry(NODE).or_default().facts.ports.http = vec![8080];
    cluster.connect(NODE);
    cluster.accept(apply(with_routes(app("api", 1), &["b.example"])));
    let event = wait_for_rollback(&mut cluster);
    assert!(event.contains("without port 8080"), "{event}");
    assert_eq!(cluster.agents[&NODE].published[&cluster.app("web")].routes, []);
}

#[test]
fn an_earlier_min_returns_only_as_far_as_the_quota_has_room() {
    let with_min = |min| {
        let policy = elastic(min, 10, Millis(60_000), vec![ScalingPolicy::Concurrency { target: 1 }]);
        AppSpec { scale: Scale::Auto(policy), ..app("web", 0) }
    };
    let mut cluster = release(with_min(4), with_min(1));
    let set = QuotaLimits { replicas: Some(4), ..QuotaLimits::default() };
    cluster.accept(AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: Default::default() }.into());
    cluster.accept(apply(app("other", 2)));
    let event = wait_for_rollback(&mut cluster);
    assert!(event.contains("without 2 of its 4 replicas"), "{event}");
    assert_eq!(cluster.core.view().quota_use("default").replicas, Some(4));
}
