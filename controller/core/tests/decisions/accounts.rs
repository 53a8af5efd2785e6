//! Admission knows the caller, and a node counts only for the apps that it was given.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{NodePorts, Request, Requester};
use bellows_core::model::access::{AccessChange, AccessSettings, Account};
use bellows_core::model::command::Outcome;
use bellows_core::model::grant::AccessRole::{self, Admin, Deployer, Viewer};
use bellows_core::model::grant::{AccessAction, AccessTarget, Grant};
use bellows_core::model::group::{GroupState, MemberRecord, ObservedMember};
use bellows_core::model::quota::QuotaLimits;
use bellows_types::feature_level;
use bellows_types::volume::{HeldVolume, VolumeFileState};
use bellows_types::{AppSpec, Bytes, Millis};

use crate::restored_volumes::{apply_with_new_volume, db, report_files};
use crate::support::TestCluster;
use crate::support::app::{app, apply, remove, resources, route, scale};

pub fn user(name: &str, role: AccessRole, tenant: &str) -> Account {
    Account { grant: Grant::new(role, Some(tenant.to_owned())), ..Account::built_in(name, role) }
}

pub fn token(name: &str, role: AccessRole, tenant: &str) -> Account {
    Account { is_token: true, ..user(name, role, tenant) }
}

pub fn add(account: Account) -> Request {
    AccessChange::AddAccount(account).into()
}

/// Ann deploys in `default`, and Bob is the admin of `bank`.
pub fn with_users() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.accept(add(user("ann", Deployer, "default")));
    cluster.accept(add(user("bob", Admin, "bank")));
    cluster
}

pub fn may(cluster: &mut TestCluster, name: &str, request: Request) -> bool {
    let outcome = cluster.request_by(Requester::Account { id: name.to_owned(), name: name.to_owned() }, "", request);
    !matches!(outcome.expect("an answer"), Outcome::Refused(_))
}

#[test]
fn no_account_creates_one_with_more_rights() {
    let cluster = &mut with_users();
    assert!(!may(cluster, "ann", add(token("ci", Admin, "default"))));
    assert!(!may(cluster, "ann", add(token("ci", Viewer, "bank"))));
    assert!(!may(cluster, "ann", add(user("eve", Viewer, "default"))));
    assert!(!may(cluster, "bob", add(Account::built_in("eve", Viewer))));
    assert!(may(cluster, "bob", add(token("ci", Admin, "bank"))));
    assert!(!may(cluster, "ci", add(token("more", Viewer, "bank"))));
}

#[test]
fn a_token_does_only_what_it_names_and_ends_with_its_creator() {
    let cluster = &mut with_users();
    let mut scaler = token("scaler", Deployer, "default");
    (scaler.grant.apps, scaler.grant.actions) = (["web".to_owned()].into(), [AccessAction::Scale].into());
    assert!(may(cluster, "ann", add(scaler)) && may(cluster, "ann", Request::apply([app("web", 1), app("db", 1)])));
    assert!(may(cluster, "scaler", scale("web", 2)));
    for request in [scale("db", 0), remove("web"), apply(app("web", 3))] {
        assert!(!may(cluster, "scaler", request));
    }
    cluster.accept(
        AccessChange::RemoveAccount { id: "ann".to_owned(), keep_tokens: false, next_admin: "next".to_owned() }.into(),
    );
    assert!(!may(cluster, "scaler", scale("web", 3)) && !may(cluster, "ann", scale("web", 3)));
}

#[test]
fn a_token_for_some_apps_is_told_which_token_reaches_the_whole_tenant() {
    let mut limited = token("ci", Deployer, "default");
    limited.grant.apps = ["web".to_owned()].into();
    for (action, advice) in [(AccessAction::Read, "without --app"), (AccessAction::Images, "with --action images")] {
        let refusal = limited.check(action, AccessTarget::Tenant("default")).expect_err("it is limited").to_string();
        assert!(refusal.contains(advice), "{refusal}");
    }
}

#[test]
fn a_host_name_belongs_to_one_tenant_until_an_admin_shares_it() {
    let cluster = &mut with_users();
    let routed = |tenant: &str, host, path: &str| {
        let mut spec = AppSpec { tenant: tenant.to_owned(), ..app("web", 0) };
        spec.traffic.routes.push(bellows_types::app::Route { path: path.to_owned(), ..route(host) });
        apply(spec)
    };
    assert!(may(cluster, "bob", routed("bank", "bank.example", "")));
    assert!(!may(cluster, "ann", routed("default", "bank.example", "/login")));
    for host in ["", "10.0.0.5", "localhost"] {
        assert!(!may(cluster, "ann", routed("default", host, "/login")));
    }
    let add = AccessSettings { shared_hosts: ["bank.example".to_owned()].into(), ..AccessSettings::default() };
    cluster.accept(AccessChange::UpdateSettings { add, remove: AccessSettings::default() }.into());
    assert!(may(cluster, "ann", routed("default", "bank.example", "/login")));
}

fn listening(port: u16, replicas: u32) -> Request {
    let mut spec = app("web", replicas);
    spec.traffic.routes.push(bellows_types::app::Route { listen: Some(port), ..route("") });
    apply(spec)
}

#[test]
fn a_tenant_cannot_listen_on_a_port_of_bellows_or_of_the_system() {
    let cluster = &mut TestCluster::new(Config { own_ports: vec![7401], ..Config::default() });
    cluster.accept(add(user("ann", Deployer, "default")));
    let address = "other:7403".to_owned();
    let mut group =
        GroupState { version: 1, last_member: 1, feature_level: feature_level::LATEST, ..GroupState::default() };
    group.members.insert(1, MemberRecord { address: address.clone(), voter: true, ..MemberRecord::default() });
    let seen =
        ObservedMember { address, dashboard_port: Some(7483), feature_level: feature_level::LATEST, caught_up: true };
    let description = group.advance(1, &[(1, seen)].into()).expect("it is allowed").expect("the port is new");
    assert_eq!(group.advance(1, &[].into()), Ok(None), "the port stays while the member is down");
    cluster.accept(Request::SetGroup { group: Box::new(group), description });
    cluster.elect_leader();
    for port in [7400, 7443, 7480, 7401, 7403, 7483, 8080, 8443, 22, 1023] {
        assert!(!may(cluster, "ann", listening(port, 0)), "port {port}");
    }
    for port in [80, 443, 1024, 7402] {
        assert!(may(cluster, "ann", listening(port, 0)), "port {port}");
    }
    cluster.accept(listening(25, 0));
    assert!(may(cluster, "ann", listening(25, 1)), "the tenant keeps the port that an admin has given it");
}

fn restart_with_ports(cluster: &mut TestCluster, node: NodeId, ports: NodePorts) {
    cluster.disconnect(node);
    let facts = &mut cluster.agents.entry(node).or_default().facts;
    facts.ports = ports;
    cluster.connect(node);
    cluster.run(Millis(3_000));
}

#[test]
fn a_new_leader_keeps_tenants_from_the_ports_of_a_node_that_is_down() {
    let cluster = &mut TestCluster::new(Config::default());
    let [up, down] = ["up", "down"].map(|name| cluster.join(name, resources(4_000, 1_024), Default::default()));
    restart_with_ports(cluster, up, NodePorts { http: vec![80], ..NodePorts::default() });
    let ports = NodePorts { http: vec![9000], tls: vec![9443], on_demand_tls: None, reserved: vec![9401] };
    restart_with_ports(cluster, down, ports);
    assert_eq!(
        cluster.core.model().nodes[&down].ports,
        NodePorts::default(),
        "a cluster without accounts stores no ports"
    );
    cluster.accept(add(user("ann", Deployer, "default")));
    cluster.run(Millis(1_500));
    cluster.disconnect(down);
    cluster.elect_leader();
    cluster.disconnect(down);
    for wait in [Millis(0), Millis(60_000)] {
        cluster.run(wait);
        for port in [80, 8080, 8443, 9000, 9443, 9401] {
            assert!(!may(cluster, "ann", listening(port, 0)), "port {port} after {wait}");
        }
        assert!(may(cluster, "ann", listening(8081, 0)), "after {wait}");
    }

    restart_with_ports(cluster, down, NodePorts { http: vec![9001], ..NodePorts::default() });
    assert!(may(cluster, "ann", listening(9000, 0)) && !may(cluster, "ann", listening(9001, 0)));
    cluster.accept(Request::RemoveNode { node: "down".to_owned() });
    cluster.run(Millis(1_500));
    assert!(may(cluster, "ann", listening(9001, 0)));
}

fn listening_for(tenant: &str, port: u16, host: &str) -> AppSpec {
    let mut spec = AppSpec { tenant: tenant.to_owned(), ..app("web", 0) };
    spec.traffic.routes.push(bellows_types::app::Route { listen: Some(port), ..route(host) });
    spec
}

#[test]
fn a_tenant_cannot_name_a_shared_port_even_with_a_host() {
    let cluster = &mut with_users();
    let node = cluster.join("n1", resources(4_000, 1_024), Default::default());
    let ports = NodePorts { http: vec![7400, 80], tls: vec![9443], ..NodePorts::default() };
    restart_with_ports(cluster, node, ports);
    for (port, is_allowed) in [(7400, false), (80, false), (9443, false), (8443, false), (443, true)] {
        assert_eq!(may(cluster, "ann", apply(listening_for("default", port, "a.example"))), is_allowed, "port {port}");
    }
}

#[test]
fn tenants_share_a_port_only_with_hosts_also_when_an_earlier_revision_returns() {
    let cluster = &mut with_users();
    let earlier = listening_for("default", 9000, "");
    assert!(may(cluster, "ann", apply(earlier.clone())));
    assert!(!may(cluster, "bob", apply(listening_for("bank", 9000, "bank.example"))));
    assert!(may(cluster, "ann", apply(listening_for("default", 9000, "a.example"))));
    assert!(may(cluster, "bob", apply(listening_for("bank", 9000, "bank.example"))));
    assert!(!may(cluster, "ann", apply(earlier.clone())));
    let mut local = listening_for("default", 9000, "a.example");
    local.traffic.routes[0].loopback = true;
    let outcome = format!("{:?}", cluster.request(apply(local)));
    assert!(outcome.contains("another tenant uses port 9000 with another"), "{outcome}");
    let view = cluster.core.view().cluster().expect("it leads");
    assert_eq!(bellows_core::admission::ports::split_taken_routes(&view, &earlier).1, earlier.traffic.routes);
    let together = Request::apply([listening_for("default", 9001, ""), listening_for("bank", 9001, "bank.example")]);
    let outcome = format!("{:?}", cluster.request(together));
    assert!(outcome.contains("is used by another tenant"), "{outcome}");
}

#[test]
fn only_an_admin_can_give_a_route_on_a_shared_port_another_protocol_and_is_warned() {
    let cluster = &mut with_users();
    let node = cluster.join("n1", resources(4_000, 1_024), Default::default());
    restart_with_ports(cluster, node, NodePorts { http: vec![8080], ..NodePorts::default() });
    let mut spec = listening_for("default", 8080, "a.example");
    cluster.accept(apply(spec.clone()));
    spec.traffic.routes[0].loopback = true;
    assert!(!may(cluster, "ann", apply(spec.clone())));
    let admin = Requester::Operator("admin".to_owned());
    let admitted = cluster.core.preview(&admin, "", apply(spec.clone())).expect("an admin may");
    assert!(admitted.apps[0].notices.concat().contains("takes the shared port 8080"), "{admitted:?}");
    cluster.accept(apply(spec.clone()));
    assert!(may(cluster, "ann", apply(spec.with_image("next"))));
}

#[test]
fn a_node_cannot_claim_a_replica_or_make_one_up() {
    for (has_new_leader, id_offset) in [(false, 0), (false, 7), (true, 0), (true, 7)] {
        let mut cluster = with_users();
        let join = |cluster: &mut TestCluster, name| cluster.join(name, resources(4_000, 1_024), Default::default());
        let owner = join(&mut cluster, "owner");
        cluster.accept(apply(app("web", 1)));
        cluster.run(Millis(3_000));
        let (other, web) = (join(&mut cluster, "other"), cluster.app("web"));
        let real = cluster.running(web);
        let mut claimed = cluster.agents[&owner].replicas[&real[0]].clone();
        claimed.report.id.counter += id_offset;
        cluster.agents.entry(other).or_default().replicas.insert(claimed.report.id, claimed);
        if has_new_leader {
            cluster.elect_leader();
            cluster.connect(other);
        }
        for _ in 0..100 {
            cluster.run(Millis(100));
            assert!(cluster.core.view().image_users_on(other, "sha256:00").is_empty());
        }
        assert!(cluster.agents[&owner].replicas[&real[0]].is_running());
        assert_eq!(cluster.core.view().app(web).map(|row| row.ready), Some(1));
    }
}

#[test]
fn an_image_that_was_pulled_before_the_accounts_is_only_for_the_tenants_that_run_it() {
    let mut cluster = with_users();
    let pull = |name: &str| Request::RegisterImage {
        manifests: Default::default(),
        name: name.to_owned(),
        digest: "sha256:00".to_owned(),
        size: bellows_types::Bytes(1),
        source: "registry.example/private".to_owned(),
    };
    cluster.accept(pull("busybox"));
    cluster.accept(apply(app("web", 0)));
    for name in ["busybox", "sha256:00"] {
        let finds = |tenant| cluster.core.model().find_image(Some(tenant), name).is_some();
        assert!(finds("default") && !finds("bank"));
    }
    cluster.accept(pull("@default/busybox"));
    cluster.accept(Request::RemoveImage { name: "busybox".to_owned() });
}

#[test]
fn a_repeated_move_gets_its_first_answer_above_the_limit_of_replaced_data() {
    let cluster = &mut with_users();
    let [_, _, third] = ["n1", "n2", "n3"].map(|name| cluster.join(name, resources(4_000, 4_096), Default::default()));
    apply_with_new_volume(cluster, db("one"));
    cluster.run(Millis(5_000));
    let move_with_key = |cluster: &mut TestCluster, key| {
        let ann = Requester::Account { id: "ann".to_owned(), name: "ann".to_owned() };
        cluster.request_by(
            ann,
            key,
            Request::MoveVolume { key: "default/data".to_owned(), node: Some("n2".to_owned()) },
        )
    };
    let first = move_with_key(cluster, "first");
    assert!(!matches!(first, None | Some(Outcome::Refused(_))), "{first:?}");

    let mut label = cluster.core.model().volumes["default/data"].label("default/data");
    label.generation = Default::default();
    let (state, size) = (VolumeFileState::SetAside, Bytes(64 << 20));
    report_files(cluster, third, vec![HeldVolume { label, state, size, usage: None, problem: None }]);
    let set = QuotaLimits { volumes: Some(Bytes(32 << 20)), ..Default::default() };
    cluster.accept(AccessChange::SetQuota { tenant: "default".to_owned(), set, remove: Default::default() }.into());

    assert_eq!(move_with_key(cluster, "first"), first);
    let other = format!("{:?}", move_with_key(cluster, "second"));
    assert!(other.contains("of replaced data"), "{other}");
}
