//! Which certificates routes may have, what the nodes get, and when the leader orders one.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_core::input::{Input, Request};
use bellows_core::model::SealedSecret;
use bellows_core::model::acme::{AcmeAccount, AcmeFailure, AcmeSettings, IssuedCertificate};
use bellows_core::model::command::Outcome;
use bellows_core::model::secrets::{CertificateFacts, CertificateReading};
use bellows_core::task::{AcmeResult, AcmeStep, HttpChallenge, Task, TaskResult};
use bellows_types::app::{CertificateSource, Route};
use bellows_types::{AppSpec, Millis, Timestamp};

use crate::support::TestCluster;
use crate::support::app::{app, apply, remove, resources, route};

const HOST: &str = "shop.example.org";
const MINUTE: u64 = 60_000;
const DAY: u64 = 1_440 * MINUTE;

fn cluster(nodes: u32) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for number in 1..=nodes {
        cluster.join(&format!("n{number}"), resources(4_000, 4_096), BTreeMap::new());
    }
    cluster.run(Millis(100));
    cluster
}

/// `tls` is empty, `auto`, or the name of a secret. The app's name is its path.
fn site(tenant: &str, name: &str, host: &str, tls: &str) -> AppSpec {
    let certificate = match tls {
        "" => None,
        "auto" => Some(CertificateSource::Auto),
        secret => Some(CertificateSource::Secret(secret.to_owned())),
    };
    let mut spec = AppSpec { tenant: tenant.to_owned(), ..app(name, 0) };
    spec.traffic.routes.push(Route { path: format!("/{name}"), certificate, ..route(host) });
    spec
}

fn ordering(nodes: u32) -> TestCluster {
    let mut cluster = cluster(nodes);
    cluster.request(apply(site("default", "web", HOST, "auto")));
    cluster.run(Millis(100));
    cluster
}

fn refusal(cluster: &mut TestCluster, request: Request) -> String {
    match cluster.request(request).expect("it is answered") {
        Outcome::Refused(refusal) => refusal.to_string(),
        _ => String::new(),
    }
}

fn facts(name: &str) -> CertificateReading {
    Ok(CertificateFacts { names: vec![name.to_owned()], not_before: Timestamp(0), not_after: Timestamp(90 * DAY) })
}

fn set_secret(key: &str, value: u8, certificate: CertificateReading) -> Request {
    Request::SetSecret { key: key.to_owned(), value: Some(SealedSecret(vec![value])), fits_variable: true, certificate }
}

fn settings(directory: Option<&str>, email: Option<&str>) -> Request {
    let add = AcmeSettings { directory: directory.map(Into::into), ca_pem: None, email: email.map(Into::into) };
    Request::UpdateAcmeSettings { add, remove: AcmeSettings::default() }
}

impl TestCluster {
    fn acme_steps(&self) -> Vec<AcmeStep> {
        let step = |task: &Task| if let Task::Acme(_, step) = task { Some(step.clone()) } else { None };
        self.tasks.values().filter_map(step).collect()
    }

    fn end_first_task(&mut self, result: TaskResult) {
        let (id, _) = self.tasks.pop_first().expect("a task runs");
        self.step(Input::TaskEnded { id, result });
        self.run(Millis(20));
    }

    fn directory(&self) -> String {
        self.core.model().acme.settings.directory().to_owned()
    }

    fn register(&mut self) {
        assert!(matches!(self.acme_steps()[..], [AcmeStep::Register(_)]), "{:?}", self.tasks);
        let email = self.core.model().acme.settings.email.clone();
        let account = AcmeAccount { sealed: SealedSecret(vec![7]), directory: self.directory(), email };
        self.end_first_task(TaskResult::Acme(AcmeResult::Registered(account)));
    }

    fn place(&mut self, has_challenge: bool) {
        assert!(matches!(self.acme_steps()[..], [AcmeStep::Place { .. }]), "{:?}", self.tasks);
        let challenge =
            HttpChallenge { host: HOST.to_owned(), token: "t".to_owned(), key_authorization: "t.k".to_owned() };
        let placed = AcmeResult::Placed { url: "order".to_owned(), challenge: has_challenge.then_some(challenge) };
        self.end_first_task(TaskResult::Acme(placed));
    }

    fn issue(&mut self, value: u8) {
        assert!(matches!(self.acme_steps()[..], [AcmeStep::Complete { .. }]), "{:?}", self.tasks);
        let (not_before, not_after) = (self.now, self.now + Millis(90 * DAY));
        let issued =
            IssuedCertificate { sealed: SealedSecret(vec![value]), directory: self.directory(), not_before, not_after };
        self.end_first_task(TaskResult::Acme(AcmeResult::Issued(issued)));
    }

    fn fail(&mut self, failure: AcmeFailure) {
        self.end_first_task(TaskResult::Acme(AcmeResult::Failed(failure)));
    }

    fn confirm(&mut self, node: u32, version: u64) {
        self.step(Input::ChallengesServed { node: NodeId(node), version });
        self.run(Millis(100));
    }

    /// Moves the clock to that time under a new leader, and lets the nodes connect to it.
    fn new_leader_at(&mut self, at: Timestamp) {
        self.tasks.clear();
        self.now = Timestamp(at.0 / 10 * 10);
        self.elect_leader();
        self.run(Millis(2_000));
    }

    /// Checks that the next order starts within seconds of that time, and not before it.
    fn expect_order_at(&mut self, at: Timestamp) {
        self.new_leader_at(Timestamp(at.0 - 5_000));
        assert_eq!(self.acme_steps(), [], "too early");
        self.run(Millis(5_000));
        assert_eq!(self.acme_steps().len(), 1, "it is due");
    }

    fn attempted(&self) -> Timestamp {
        self.core.model().acme.hosts[HOST].attempted
    }

    /// Returns the sealed value of each published certificate.
    fn served(&self) -> Vec<Option<u8>> {
        self.certificates.iter().map(|(_, sealed)| sealed.as_ref().map(|one| one.sealed.0[0])).collect()
    }

    fn certificate_reason(&self) -> String {
        self.core.view().app(self.app("web")).and_then(|row| row.certificate).map(|why| why.text).unwrap_or_default()
    }
}

fn with_certificate() -> TestCluster {
    let mut cluster = ordering(1);
    cluster.register();
    cluster.place(false);
    cluster.issue(1);
    cluster
}

#[test]
fn a_host_gets_one_order_and_is_validated_when_all_nodes_answer() {
    let mut cluster = ordering(2);
    cluster.request(Request::apply([site("default", "api", HOST, "auto"), site("other", "blog", HOST, "auto")]));
    cluster.register();
    cluster.place(true);
    let version = cluster.challenges.0;
    assert_eq!((cluster.challenges.1.len(), cluster.served()), (1, vec![None]));
    cluster.confirm(1, version);
    cluster.confirm(2, version - 1);
    assert_eq!(cluster.acme_steps(), []);
    assert!(cluster.certificate_reason().contains("waits until n2 answers"), "{}", cluster.certificate_reason());
    cluster.confirm(2, version);
    cluster.issue(1);
    cluster.run(Millis(3_000));
    assert_eq!((cluster.served(), cluster.challenges.1.len(), cluster.tasks.len()), (vec![Some(1)], 0, 0));
    assert_eq!(cluster.events.iter().filter(|event| event.reason.code == "certificate_issued").count(), 3);
    assert_eq!(cluster.certificate_reason(), "");
    cluster.assert_replay();
}

#[test]
fn a_node_that_never_confirms_delays_an_order_and_is_named() {
    let mut cluster = ordering(2);
    cluster.register();
    cluster.place(true);
    cluster.confirm(1, cluster.challenges.0);
    cluster.run(Millis(29_000));
    assert_eq!(cluster.acme_steps(), []);
    cluster.run(Millis(1_100));
    cluster.issue(1);
    assert!(cluster.events.iter().any(|event| event.reason.text.starts_with("n2 has not confirmed")));
}

#[test]
fn nothing_is_ordered_without_a_node_or_a_quorum() {
    let mut cluster = ordering(0);
    assert!(cluster.certificate_reason().contains("no node is connected"), "{}", cluster.certificate_reason());
    cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    cluster.step(Input::Quorum { heard: false });
    cluster.run(Millis(2_000));
    assert_eq!(cluster.acme_steps(), []);
    cluster.step(Input::Quorum { heard: true });
    cluster.run(Millis(1_100));
    cluster.register();
}

#[test]
fn many_hosts_share_one_account_and_few_are_ordered_at_once() {
    let mut cluster = cluster(1);
    cluster.request(Request::apply(
        (0..9).map(|n| site("default", &format!("a{n}"), &format!("h{n}.example.org"), "auto")),
    ));
    cluster.run(Millis(2_000));
    cluster.register();
    cluster.run(Millis(2_000));
    assert!(matches!(&cluster.acme_steps()[..], steps @ [AcmeStep::Place { .. }, ..] if steps.len() == 4));
}

#[test]
fn every_leader_keeps_the_rising_waits_after_failures() {
    let mut cluster = ordering(1);
    cluster.register();
    for minutes in [1, 5, 20, 30, 60, 120, 240, 360, 360] {
        cluster.fail(AcmeFailure::new("connection refused"));
        assert!(
            cluster.certificate_reason().contains("failed: connection refused; the next certificate request is at")
        );
        cluster.expect_order_at(cluster.attempted() + Millis(minutes * MINUTE));
    }
    cluster.fail(AcmeFailure::new("connection refused"));
    cluster.request(Request::Revise {
        tenant: "default".to_owned(),
        name: "web".to_owned(),
        roll_back_to: None,
        folders: Default::default(),
    });
    cluster.expect_order_at(cluster.attempted() + Millis(20 * MINUTE));
}

#[test]
fn an_order_that_a_leader_has_left_counts_like_a_failed_one() {
    let mut cluster = ordering(1);
    cluster.register();
    cluster.expect_order_at(cluster.attempted() + Millis(MINUTE));
    cluster.place(false);
}

#[test]
fn new_settings_end_the_wait_unless_the_authority_has_asked_for_it() {
    let mut cluster = ordering(1);
    cluster.fail(AcmeFailure::new("invalid contact"));
    cluster.request(settings(None, Some("ops@example.org")));
    cluster.run(Millis(100));
    cluster.register();
    let retry_after = cluster.now + Millis(2 * DAY);
    cluster.fail(AcmeFailure { retry_after: Some(retry_after), ..AcmeFailure::new("rateLimited") });
    cluster.request(settings(None, Some("dev@example.org")));
    cluster.expect_order_at(retry_after);
    assert!(matches!(cluster.acme_steps()[..], [AcmeStep::Register(Some(_))]), "the account gets the new address");
}

#[test]
fn a_lost_account_is_replaced() {
    let mut cluster = ordering(1);
    cluster.register();
    cluster.fail(AcmeFailure { account_lost: true, ..AcmeFailure::new("accountDoesNotExist") });
    cluster.expect_order_at(cluster.attempted() + Millis(MINUTE));
    assert_eq!(cluster.acme_steps(), [AcmeStep::Register(None)]);
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_and_serves_while_that_fails() {
    let mut cluster = with_certificate();
    cluster.expect_order_at(cluster.now + Millis(60 * DAY));
    cluster.fail(AcmeFailure::new("dns"));
    assert_eq!(cluster.served(), [Some(1)]);
    assert_eq!(cluster.core.view().troubles(cluster.app("web"))[0].0.name(), "certificate");
    cluster.expect_order_at(cluster.attempted() + Millis(MINUTE));
    cluster.place(false);
    cluster.issue(2);
    assert_eq!((cluster.served(), cluster.certificate_reason()), (vec![Some(2)], String::new()));
}

#[test]
fn another_authority_gets_a_new_account_and_replaces_the_certificates() {
    let mut cluster = with_certificate();
    cluster.request(settings(Some("https://ca.example.org/directory"), None));
    cluster.run(Millis(100));
    assert_eq!((cluster.acme_steps(), cluster.served()), (vec![AcmeStep::Register(None)], vec![Some(1)]));
}

#[test]
fn an_unused_certificate_leaves_the_nodes_at_once_and_the_state_after_a_week() {
    let mut cluster = with_certificate();
    cluster.request(remove("web"));
    cluster.run(Millis(5_100));
    assert_eq!(cluster.served(), []);
    cluster.new_leader_at(cluster.now + Millis(6 * DAY));
    cluster.request(apply(site("default", "web", HOST, "auto")));
    cluster.run(Millis(5_100));
    assert_eq!((cluster.served(), cluster.tasks.len()), (vec![Some(1)], 0));
    cluster.request(remove("web"));
    cluster.run(Millis(5_100));
    cluster.new_leader_at(cluster.now + Millis(6 * DAY));
    assert_eq!(cluster.core.model().sealed_secrets().len(), 2);
    cluster.new_leader_at(cluster.now + Millis(DAY));
    assert_eq!(cluster.core.model().acme, Default::default());
}

#[test]
fn a_key_rotation_covers_the_account_and_the_certificates() {
    let mut cluster = with_certificate();
    cluster.request(Request::RotateKey);
    cluster.end_first_task(TaskResult::Done);
    cluster.run(Millis(1_500));
    let secrets = cluster.core.model().sealed_secrets().into_iter();
    cluster.end_first_task(TaskResult::Resealed(secrets.map(|(_, old)| (old, SealedSecret(vec![9]))).collect()));
    let sealed: Vec<_> = cluster.core.model().sealed_secrets().into_iter().map(|(_, sealed)| sealed.0).collect();
    assert_eq!(sealed, [[9], [9]]);
}

#[test]
fn routes_of_a_host_must_agree() {
    let cases = [
        (("a", ""), ("b", ""), ""),
        (("a", "auto"), ("b", "auto"), ""),
        (("a", "auto"), ("a", ""), ""),
        (("a", "one"), ("a", "one"), ""),
        (("a", "one"), ("a", "two"), "has one certificate"),
        (("a", "auto"), ("a", "one"), "has one certificate"),
        (("a", ""), ("b", "one"), "Tenants can share it only"),
        (("a", ""), ("b", "auto"), "Tenants can share it only"),
        (("a", "auto"), ("b", "one"), "Tenants can share it only"),
        (("a", "one"), ("b", "one"), "Tenants can share it only"),
        (("a", "one"), ("b", ""), "Tenants can share it only"),
    ];
    for (first, second, expected) in cases {
        let mut cluster = cluster(0);
        for key in ["a/one", "a/two", "b/one"] {
            cluster.request(set_secret(key, 1, facts(HOST)));
        }
        let specs = [site(first.0, "first", HOST, first.1), site(second.0, "second", HOST, second.1)];
        let mut refusals = vec![refusal(&mut cluster, Request::apply(specs.clone()))];
        refusals.extend(specs.map(|spec| refusal(&mut cluster, apply(spec))).into_iter().skip(1));
        for text in refusals {
            assert!(text.contains(expected) && text.is_empty() == expected.is_empty(), "{first:?} {second:?}: {text}");
        }
    }
}

#[test]
fn a_tenant_cannot_choose_the_certificate_of_a_port_that_another_one_uses() {
    let mut cluster = cluster(0);
    cluster.request(set_secret("b/one", 1, facts(HOST)));
    let on_port = |mut spec: AppSpec| {
        (spec.traffic.routes[0].listen, spec.traffic.routes[0].tls) = (Some(9443), true);
        apply(spec)
    };
    assert_eq!(refusal(&mut cluster, on_port(site("a", "first", HOST, ""))), "");
    assert!(refusal(&mut cluster, on_port(site("b", "second", "", "one"))).contains("route for port 9443"));
    cluster.request(Request::Remove { tenant: "a".to_owned(), name: "first".to_owned(), expected: None });
    assert_eq!(refusal(&mut cluster, on_port(site("b", "second", "", "one"))), "");
}

#[test]
fn a_secret_is_checked_served_and_replaced_without_a_revision() {
    let mut cluster = cluster(1);
    let applied = |reading| {
        let Request::Apply { apps, unfit_secrets, .. } = apply(site("default", "web", HOST, "own")) else {
            unreachable!()
        };
        Request::Apply {
            apps,
            unfit_secrets,
            certificates: [(1, reading)].into(),
            prune_except: None,
            extras: Default::default(),
        }
    };
    assert!(refusal(&mut cluster, applied(facts(HOST))).contains("there is no secret default/own"));
    cluster.request(set_secret("default/own", 1, facts(HOST)));
    let expired = facts(HOST).map(|facts| CertificateFacts { not_after: Timestamp(1), ..facts });
    let early = facts(HOST).map(|facts| CertificateFacts { not_before: Timestamp(80 * DAY), ..facts });
    for (reading, expected) in [
        (Err("has no key".to_owned()), "has no key"),
        (facts("*.org"), "not for shop"),
        (expired, "expired"),
        (early.clone(), "not valid before"),
    ] {
        assert!(refusal(&mut cluster, applied(reading)).contains(expected), "{expected}");
    }
    assert_eq!(refusal(&mut cluster, applied(facts("*.example.org"))), "");
    cluster.end_first_task(TaskResult::CertificatesRead([(1, facts(HOST))].into()));
    assert_eq!(cluster.served(), [Some(1)]);

    assert!(refusal(&mut cluster, set_secret("default/own", 2, facts("other.org"))).contains("app web serves"));
    assert!(refusal(&mut cluster, set_secret("default/own", 2, early)).contains("not valid before"));
    assert!(refusal(&mut cluster, Request::RemoveSecret { key: "default/own".to_owned() }).contains("app web uses"));
    cluster.request(set_secret("default/own", 2, facts(HOST)));
    cluster.end_first_task(TaskResult::CertificatesRead([(2, facts(HOST))].into()));
    assert_eq!((cluster.served(), cluster.generation("web").0), (vec![Some(2)], 1));
    cluster.now = Timestamp(91 * DAY);
    cluster.run(Millis(100));
    assert!(cluster.certificate_reason().contains("expired at"), "{}", cluster.certificate_reason());
}

#[test]
fn many_slow_orders_of_one_tenant_delay_another_by_one_order_at_most() {
    let mut cluster = cluster(1);
    for number in 0..8 {
        cluster.accept(apply(site("shop", &format!("web{number}"), &format!("a{number}.example.org"), "auto")));
    }
    cluster.run(Millis(1_100));
    cluster.register();
    cluster.run(Millis(1_100));
    cluster.accept(apply(site("blog", "web", "z.example.org", "auto")));
    let is_ordered = |cluster: &TestCluster| cluster.core.model().acme.hosts.contains_key("z.example.org");
    cluster.run(Millis(1_100));
    assert!(!is_ordered(&cluster));
    cluster.fail(AcmeFailure::new("no answer"));
    cluster.run(Millis(1_100));
    assert!(is_ordered(&cluster));
}
