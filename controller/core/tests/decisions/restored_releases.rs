//! A backup may be from the middle of a release that has succeeded since. Its replicas stay.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::input::{Request, Requester};
use bellows_core::view::settled::Settled;
use bellows_types::{AppSpec, Millis};

use crate::restored::restore;
use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, route};

#[test]
fn a_trial_that_was_slow_to_start_must_still_stay_ready() {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(4_000, 8_192), BTreeMap::new());
    cluster.request(apply(app("web", 1)));
    cluster.run(Millis(8_000));
    cluster.agents.get_mut(&node).expect("it joined").start_takes = Millis(25_000);
    cluster.request(apply(AppSpec { min_ready: Some(Millis(10_000)), ..app("web", 1) }.with_image("new")));
    let (web, copy) = (cluster.app("web"), (cluster.core.applied(), cluster.core.model().clone()));
    cluster.run(Millis(1_000));

    restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
    cluster.run(Millis(25_000));
    assert!(cluster.core.model().apps[&web].is_on_trial());
    cluster.run(Millis(10_000));
    assert!(!cluster.core.model().apps[&web].is_on_trial());
}

#[test]
fn a_revision_that_has_passed_since_the_backup_keeps_its_replicas() {
    for replicas in [1, 3] {
        for rollback_after in [None, Some(Millis(10_000))] {
            let mut cluster = TestCluster::new(Config::default());
            for name in ["n1", "n2", "n3"] {
                cluster.join(name, resources(4_000, 8_192), BTreeMap::new());
            }
            cluster.request(apply(app("web", replicas)));
            cluster.run(Millis(8_000));
            cluster.request(apply(AppSpec { rollback_after, ..app("web", replicas) }.with_image("new")));
            let (web, copy) = (cluster.app("web"), (cluster.core.applied(), cluster.core.model().clone()));
            cluster.run(Millis(30_000));
            let before = cluster.running(web);

            restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
            for _ in 0..2 {
                assert_eq!(cluster.running(web), before, "{replicas} replicas, {rollback_after:?}");
                assert_eq!(cluster.core.view().settled(web, cluster.generation("web")), Settled::Yes);
                cluster.run(Millis(30_000));
            }
        }
    }
}

#[test]
fn an_app_is_adopted_with_the_revision_that_works() {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(16_000, 16_000), BTreeMap::new());
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    for image in ["good", "on-trial"] {
        cluster.request(apply(
            AppSpec { min_ready: (image != "good").then_some(Millis(600_000)), ..app("web", 2) }.with_image(image),
        ));
        let declared = cluster.core.model().apps[&cluster.app("web")].current.clone();
        cluster.agents.entry(node).or_default().facts.specs.push((declared.digest, *declared.spec));
        cluster.run(Millis(15_000));
    }
    restore(&mut cluster, &copy, Config { restored: true, leadership_id: 2, ..Config::default() });
    cluster.request(Request::AdoptOrphan { id: "app/default/web".to_owned() });
    let adopted = &cluster.core.model().apps[&cluster.app("web")];
    assert_eq!((adopted.current.spec.template.main.image.as_str(), adopted.wanted), ("good", 2));
    let orphans = cluster.core.view().cluster().expect("it leads").orphans();
    assert_eq!(orphans.iter().map(|orphan| orphan.id.as_str()).collect::<Vec<_>>(), ["release/default/web/2"]);
}

#[test]
fn adoption_lets_no_further_tenant_call_an_app() {
    type Callers = &'static [&'static str];
    let cases: [(Option<Callers>, Callers, Callers); 5] = [
        (None, &["shop/api"], &[]),
        (Some(&[]), &["shop/*"], &[]),
        (Some(&["shop/api", "blog/web"]), &["shop/api", "shop/cart"], &["shop/api"]),
        (Some(&["shop/api", "shop2/api"]), &["shop/*"], &["shop/api"]),
        (Some(&["shop/*"]), &["shop/api", "shop2/api"], &["shop/api"]),
    ];
    let web = |image: &str, callers: Callers| {
        let allow = callers.iter().map(|caller| (*caller).to_owned()).collect();
        apply(AppSpec { allow, ..app("web", 1) }.with_image(image))
    };
    for (recorded, at_start, expected) in cases {
        let mut cluster = TestCluster::new(Config::default());
        let node = cluster.join("n1", resources(16_000, 16_000), BTreeMap::new());
        if let Some(callers) = recorded {
            cluster.request(web("old", callers));
            cluster.run(Millis(15_000));
        }
        let copy = (cluster.core.applied(), cluster.core.model().clone());
        cluster.request(web("new", at_start));
        let declared = cluster.core.model().apps[&cluster.app("web")].current.clone();
        cluster.agents.entry(node).or_default().facts.specs.push((declared.digest, *declared.spec));
        cluster.run(Millis(30_000));
        let running = cluster.running(cluster.app("web"));

        restore(&mut cluster, &copy, Config { restored: true, leadership_id: 2, ..Config::default() });
        let id = cluster.core.view().cluster().expect("it leads").orphans()[0].id.clone();
        let request = Request::AdoptOrphan { id };
        let preview = cluster.core.preview(&Requester::Operator("admin".to_owned()), "", request.clone());
        let notices = preview.expect("it can be adopted").notices;
        assert!(notices.iter().any(|notice| notice.contains("is left out")), "{notices:?}");
        cluster.request(request);
        cluster.run(Millis(30_000));
        assert_eq!(cluster.core.model().apps[&cluster.app("web")].current.spec.allow, expected);
        assert_eq!(cluster.running(cluster.app("web")), running, "{recorded:?}");
    }
}

#[test]
fn a_route_stays_with_the_orphan_that_had_it_last() {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(16_000, 16_000), BTreeMap::new());
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    for name in ["first", "second"] {
        let mut spec = app(name, 1).with_image(name);
        spec.traffic.routes.push(route("moved.example"));
        cluster.request(apply(spec));
        let declared = cluster.core.model().apps[&cluster.app(name)].current.clone();
        cluster.agents.entry(node).or_default().facts.specs.push((declared.digest, *declared.spec));
        cluster.run(Millis(8_000));
        cluster.request(apply(app(name, 1).with_image(name)));
    }
    restore(&mut cluster, &copy, Config { restored: true, leadership_id: 2, ..Config::default() });
    for (name, routes) in [("first", 0), ("second", 1)] {
        cluster.request(Request::AdoptOrphan { id: format!("app/default/{name}") });
        assert_eq!(cluster.core.model().apps[&cluster.app(name)].current.spec.traffic.routes.len(), routes);
    }
}
