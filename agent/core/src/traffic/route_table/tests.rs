//! Tests of the route table.

use super::*;

fn route(host: &str, path: &str) -> IngressRoute {
    IngressRoute { listen: 80, host: host.to_owned(), path: path.to_owned(), port: 8080, ..IngressRoute::default() }
}

fn app(id: u32, routes: Vec<IngressRoute>) -> Arc<RoutedApp> {
    Arc::new(RoutedApp { app: AppId(id), name: format!("app{id}"), routes, ..RoutedApp::default() })
}

fn table() -> RouteTable {
    let mut table = RouteTable::default();
    let changed = vec![
        app(1, vec![route("", "")]),
        app(2, vec![route("a.example", "")]),
        app(3, vec![route("a.example", "/api")]),
        app(4, vec![route("", "/api/v2")]),
    ];
    table.update(&RouteChange { full: true, changed, removed: Vec::new() });
    table
}

#[test]
fn the_most_specific_route_wins() {
    let table = table();
    let cases = [
        ("b.example", "/", 1),
        ("A.Example:8080", "/", 2),
        ("a.example.", "/x?y", 2),
        ("a.example", "/api", 3),
        ("a.example", "/api?x", 3),
        ("a.example", "/api/v2/x", 3),
        ("a.example", "/apix", 2),
        ("[::1]:80", "/api/v2/x", 4),
        ("", "*", 1),
        ("b.example", "/\u{e4}\u{e4}\u{e4}\u{e4}", 1),
    ];
    for (host, path, app) in cases {
        assert_eq!(table.find(80, host, path).map(|found| found.app), Some(AppId(app)), "{host} {path}");
    }
    assert_eq!(table.find(81, "a.example", "/"), None);
}

#[test]
fn a_certificate_covers_only_the_ports_and_the_tenant_of_its_routes() {
    let secured = IngressRoute { https: HttpsPolicy::Redirect, ..route("a.example", "/app") };
    let elsewhere = IngressRoute { listen: 81, ..route("", "") };
    let stranger = RoutedApp { tenant: "other".to_owned(), ..(*app(2, vec![route("", ""), elsewhere])).clone() };
    let mut table = RouteTable::default();
    let changed = vec![app(1, vec![secured, route("", "/own"), route("b.example", "/app")]), Arc::new(stranger)];
    table.update(&RouteChange { changed, ..RouteChange::default() });
    let requests = [("a.example", "/login"), ("a.example", "/own"), ("b.example", "/login")];
    let found = requests.map(|(host, path)| table.find(80, host, path).map(|found| found.app.0));
    assert_eq!(found, [None, Some(1), Some(2)]);
    let handshakes = [(80, "a.example"), (81, "a.example"), (80, "b.example")];
    assert_eq!(handshakes.map(|(port, host)| table.has_certificate(port, host)), [true, false, false]);
    let requests = [
        ("a.example", "www.a.example", 2, true),
        ("a.example", "", 2, true),
        ("a.example", "A.example:80", 2, false),
        ("a.example", "b.example", 1, false),
        ("b.example", "c.example", 2, false),
    ];
    for (server_name, host, app, expected) in requests {
        assert_eq!(table.is_misdirected(80, server_name, host, AppId(app)), expected, "{server_name} {host}");
    }
}

#[test]
fn a_route_whose_listen_is_a_shared_port_gets_no_requests_for_hosts_of_other_tenants() {
    let routes = vec![IngressRoute { names_shared_port: true, ..route("", "") }, route("own.example", "/app")];
    let stranger = RoutedApp { tenant: "other".to_owned(), ..(*app(2, routes)).clone() };
    let mut table = RouteTable::default();
    let changed = vec![app(1, vec![route("a.example", "/app")]), Arc::new(stranger)];
    table.update(&RouteChange { changed, ..RouteChange::default() });
    let found = ["a.example", "own.example", "10.0.0.5"].map(|host| table.find(80, host, "/login").is_some());
    assert_eq!(found, [false, true, true]);
}

#[test]
fn a_tcp_route_has_a_shared_port_only_while_no_other_route_needs_it() {
    let tcp = IngressRoute { protocol: Protocol::Tcp, yields_port: true, ..route("", "") };
    let mut table = RouteTable::default();
    let mut change = |changed, removed| {
        table.update(&RouteChange { full: false, changed, removed });
        assert_eq!(Vec::from_iter(table.ports()), [80]);
        (table.protocol(80), table.find(80, "", "").is_some(), table.displaced_routes().count())
    };
    let (as_tcp, as_http) = ((Some((Protocol::Tcp, false)), true, 0), (Some((Protocol::Http, false)), false, 1));
    assert_eq!(change(vec![app(1, vec![tcp])], vec![]), as_tcp);
    assert_eq!(change(vec![app(2, vec![route("a.example", "")])], vec![]), as_http);
    assert_eq!(change(vec![], vec![AppId(2)]), as_tcp);
}

#[test]
fn removed_apps_are_not_found() {
    let mut table = table();
    let affected = table.update(&RouteChange { removed: vec![AppId(1)], ..RouteChange::default() });
    assert_eq!((affected.ports, affected.removed_apps), (BTreeSet::from([80]), vec![AppId(1)]));
    assert_eq!(table.find(80, "b.example", "/"), None);
    assert_eq!(table.ports().collect::<Vec<_>>(), [80]);
    let affected = table.update(&RouteChange { full: true, ..RouteChange::default() });
    assert_eq!(affected.removed_apps.len(), 3);
    assert_eq!(table, RouteTable::default());
}

#[test]
fn a_changed_app_replaces_its_routes_and_an_unchanged_one_affects_nothing() {
    let mut table = table();
    let change = |routes| RouteChange { changed: vec![app(3, routes)], ..RouteChange::default() };
    assert_eq!(table.update(&change(vec![route("a.example", "/api")])), AffectedRoutes::default());
    let moved = IngressRoute { listen: 81, ..route("a.example", "/api") };
    let affected = table.update(&change(vec![moved]));
    assert_eq!(affected.ports, BTreeSet::from([80, 81]));
    assert_eq!(table.find(80, "a.example", "/api").map(|found| found.app), Some(AppId(2)));
    assert_eq!(table.find(81, "a.example", "/api").map(|found| found.app), Some(AppId(3)));
}

#[test]
fn of_two_apps_with_the_same_route_the_older_one_gets_the_requests() {
    let mut table = table();
    let change = RouteChange { changed: vec![app(9, vec![route("a.example", "")])], ..RouteChange::default() };
    table.update(&change);
    assert_eq!(table.find(80, "a.example", "/").map(|found| found.app), Some(AppId(2)));
    table.update(&RouteChange { removed: vec![AppId(2)], ..RouteChange::default() });
    assert_eq!(table.find(80, "a.example", "/").map(|found| found.app), Some(AppId(9)));
}
