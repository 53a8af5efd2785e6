//! Apps that belong together: aliases, pruning, shared volumes, and the ports by which they call each other.

use bellows_core::input::{AppRequest, Request};
use bellows_core::model::command::Outcome;
use bellows_types::app::{Protocol, Route};
use bellows_types::{AppSpec, Millis};

use crate::jobs::{send, started, two_nodes};
use crate::release_rules::after;
use crate::restored_volumes::{apply_with_new_volume, db, shared_db};
use crate::support::TestCluster;
use crate::support::app::{app, apply, route, scale};

fn service(project: &str, name: &str) -> AppSpec {
    let mut spec = app(&format!("{project}-{name}"), 1);
    spec.template.project = Some(project.to_owned());
    spec.aliases = vec![name.to_owned()];
    spec
}

fn request(apps: Vec<AppRequest>, kept: Option<&[&str]>) -> Request {
    let prune_except = kept.map(|names| names.iter().map(|name| (*name).to_owned()).collect());
    Request::Apply {
        apps,
        unfit_secrets: Default::default(),
        certificates: Default::default(),
        prune_except,
        extras: Default::default(),
    }
}

#[track_caller]
fn assert_refused(cluster: &mut TestCluster, request: Request, text: &str) {
    let before = cluster.core.model().apps.clone();
    let outcome = cluster.request(request);
    assert!(matches!(&outcome, Some(Outcome::Refused(why)) if why.to_string().contains(text)), "{outcome:?}");
    assert!(cluster.core.model().apps == before);
}

#[test]
fn conflicts_among_apps_are_refused() {
    let mut cluster = started(service("a-b", "db"));
    send(&mut cluster, apply(service("c", "db")));
    let refused = [
        (apply(AppSpec { name: "other".to_owned(), ..service("c", "db") }), "db is a name of app c-db"),
        (apply(service("a", "b-db")), "belongs to project a-b"),
        (apply(after("nothing", app("x", 1))), "there is no app nothing"),
        (Request::apply([after("y", app("x", 1)), after("x", app("y", 1))]), "x -> y -> x"),
        (request(vec![], Some(&[])), "no app is declared"),
        (request(vec![app("x", 1).into()], Some(&[])), "app x has none"),
        (request(vec![after("c-db", service("c", "web")).into()], Some(&[])), "there is no app c-db"),
    ];
    refused.into_iter().for_each(|(request, text)| assert_refused(&mut cluster, request, text));
}

#[test]
fn pruning_stays_in_its_project_and_passes_on_routes_and_volumes() {
    let mut cluster = two_nodes();
    let mut old = service("shop", "old").with_mounts_of(&db("1"));
    old.traffic.routes.push(route("shop.test"));
    apply_with_new_volume(&mut cluster, old.clone());
    let foreign = AppSpec { tenant: "other".to_owned(), ..service("shop", "web") };
    send(&mut cluster, Request::apply([service("shop", "debug"), service("blog", "web"), app("plain", 1), foreign]));
    let (volumes, old_id) = (cluster.core.model().volumes.clone(), cluster.app("shop-old"));
    let renamed = AppSpec { name: "shop-new".to_owned(), ..old };
    send(&mut cluster, request(vec![renamed.clone().into()], Some(&["shop-debug"])));
    let names: Vec<_> = cluster.core.model().app_names.keys().map(|(_, name)| name).collect();
    assert_eq!(names, ["blog-web", "plain", "shop-debug", "shop-new", "shop-web"]);
    assert_eq!((cluster.running(old_id).len(), cluster.running(cluster.app("shop-new")).len()), (0, 1));
    assert_eq!(cluster.core.model().volumes, volumes);

    let debug = cluster.app("shop-debug");
    send(&mut cluster, request(vec![renamed.into()], Some(&[])));
    assert_eq!(cluster.running(debug), []);
}

#[test]
fn apps_that_share_a_volume_share_its_node() {
    let mut cluster = two_nodes();
    apply_with_new_volume(&mut cluster, shared_db("1"));
    assert_refused(&mut cluster, apply(app("web", 1).with_mounts_of(&db("1"))), "`shared: true` in both");
    send(&mut cluster, apply(app("web", 3).with_mounts_of(&shared_db("1"))));
    assert_eq!(Vec::from_iter(cluster.agents.values().map(|agent| agent.replicas.len())), [4, 0]);
}

#[test]
fn a_well_known_port_is_tcp_only_in_new_apps_without_an_http_route() {
    let on_5432 = |name| {
        let mut spec = app(name, 0);
        spec.template.network.ports[0].port = 5432;
        spec
    };
    let mut cluster = started(on_5432("earlier"));
    let mut routed = on_5432("routed");
    routed.traffic.routes.push(Route { port: 5432, ..route("a.test") });
    for (spec, expected) in
        [(on_5432("new"), Protocol::Tcp), (on_5432("earlier"), Protocol::Http), (routed, Protocol::Http)]
    {
        send(
            &mut cluster,
            request(vec![AppRequest { ports_without_protocol: [5432].into(), ..spec.clone().into() }], None),
        );
        assert_eq!(cluster.core.model().apps[&cluster.app(&spec.name)].current.spec.ports()[0].protocol, expected);
    }
}

#[test]
fn a_loopback_route_shares_its_port_with_no_other() {
    let listening = |name, loopback| {
        let mut spec = app(name, 0);
        spec.traffic.routes.push(Route { listen: Some(9000), loopback, ..route(name) });
        spec
    };
    for is_first in [true, false] {
        assert_refused(&mut started(listening("a", is_first)), apply(listening("b", !is_first)), "9000");
    }
}

#[test]
fn a_database_on_a_shared_volume_never_runs_twice() {
    let database = |name| {
        let mut spec = service("shop", name).with_mounts_of(&shared_db("1"));
        spec.release.recreates = true;
        spec
    };
    let mut cluster = two_nodes();
    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(4_000));
    apply_with_new_volume(&mut cluster, database("db"));
    cluster.run(Millis(1_000));
    assert_refused(&mut cluster, apply(database("pg")), "If it was renamed, add --prune");
    let in_other_folder = database("pg").with_template(|template| template.project = Some("store".to_owned()));
    assert_refused(&mut cluster, apply(in_other_folder), "remove that app or its project first");
    assert_refused(&mut cluster, scale("shop-db", 2), "set `replicas` in its file");
    for requests in
        [vec![request(vec![database("pg").into()], Some(&[]))], vec![scale("shop-pg", 0), scale("shop-pg", 1)]]
    {
        requests.into_iter().for_each(|request| send(&mut cluster, request));
        for _ in 0..60 {
            let replicas = cluster.agents.values().flat_map(|agent| agent.replicas.values());
            assert!(replicas.filter(|one| one.is_running()).count() <= 1);
            cluster.run(Millis(100));
        }
        assert_eq!(cluster.running(cluster.app("shop-pg")).len(), 1);
    }
}
