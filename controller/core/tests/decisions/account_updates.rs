//! Renewals and changes of roles keep credentials, and give no account more than its creator has.

use bellows_core::ids::Token;
use bellows_core::input::{Input, Request, Requester};
use bellows_core::model::access::{AccessChange, Account};
use bellows_core::model::account_update::AccountUpdate;
use bellows_core::model::command::Outcome;
use bellows_core::model::grant::AccessRole::{self, Admin, Deployer, Viewer};
use bellows_types::{Millis, Timestamp};

use crate::accounts::{add, may, token, user, with_users};
use crate::support::TestCluster;
use crate::support::app::{app, apply};

pub fn set_role(id: &str, role: AccessRole) -> Request {
    let update = AccountUpdate { id: id.to_owned(), caller: String::new(), role: Some(role), expires: None };
    AccessChange::UpdateAccount(update).into()
}

pub fn revoke(id: &str, keep_tokens: bool) -> Request {
    AccessChange::RemoveAccount { id: id.to_owned(), keep_tokens, next_admin: format!("after-{id}") }.into()
}

/// Returns `None` for a revoked account.
pub fn role_of(cluster: &TestCluster, id: &str) -> Option<AccessRole> {
    cluster.core.model().access.find(id).map(|account| account.grant.role)
}

fn renew(id: &str, until: Timestamp) -> Request {
    let update = AccountUpdate { id: id.to_owned(), caller: String::new(), role: None, expires: Some(until) };
    AccessChange::UpdateAccount(update).into()
}

fn expiry_of(cluster: &TestCluster, id: &str) -> Timestamp {
    cluster.core.model().access.accounts[id].expires.expect("it expires")
}

#[track_caller]
fn assert_refused(cluster: &mut TestCluster, caller: &str, request: Request, cause: &str) {
    let outcome =
        cluster.request_by(Requester::Account { id: caller.to_owned(), name: caller.to_owned() }, "", request);
    assert!(matches!(&outcome, Some(Outcome::Refused(refusal)) if refusal.to_string().contains(cause)), "{outcome:?}");
}

/// Eve deploys in `default` for a second, and has the token `ci`.
fn with_short_user() -> (TestCluster, Timestamp) {
    let mut cluster = with_users();
    let end = cluster.now + Millis(1_000);
    cluster.accept(add(Account { expires: Some(end), ..user("eve", Deployer, "default") }));
    assert!(may(&mut cluster, "eve", add(token("ci", Deployer, "default"))));
    (cluster, end)
}

#[test]
fn an_expired_user_and_then_its_token_can_be_renewed() {
    let (mut cluster, end) = with_short_user();
    let cluster = &mut cluster;
    cluster.run(Millis(2_000));
    assert_refused(cluster, "eve", apply(app("web", 0)), "`bellows user renew eve --tenant default`");
    assert_refused(cluster, "admin", renew("ci", end + Millis(9_000)), "its creator has expired");

    cluster.accept(renew("eve", end + Millis(9_000)));
    assert!(may(cluster, "eve", apply(app("web", 0))) && !may(cluster, "ci", apply(app("web", 0))));
    assert!(may(cluster, "eve", renew("ci", end + Millis(5_000))) && may(cluster, "ci", apply(app("web", 0))));
}

#[test]
fn a_renewed_token_outlasts_neither_its_creator_nor_the_caller() {
    let (mut cluster, end) = with_short_user();
    let cluster = &mut cluster;
    cluster.accept(renew("ci", end + Millis(9_000)));
    assert_eq!(expiry_of(cluster, "ci"), end);

    let of_ann = Account { expires: Some(cluster.now + Millis(500)), ..token("backup", Viewer, "default") };
    assert!(may(cluster, "ann", add(of_ann)) && may(cluster, "eve", renew("backup", end + Millis(9_000))));
    assert_eq!(expiry_of(cluster, "backup"), end);

    cluster.accept(revoke("eve", true));
    assert_refused(cluster, "ann", renew("ci", end + Millis(9_000)), "its creator eve was revoked");
}

#[test]
fn a_renewal_never_shortens_the_validity() {
    let (mut cluster, end) = with_short_user();
    cluster.accept(renew("eve", Timestamp(end.0 - 500)));
    assert_eq!(expiry_of(&cluster, "eve"), end);
}

#[test]
fn no_account_extends_its_own_life_or_changes_one_that_it_does_not_manage() {
    let (mut cluster, end) = with_short_user();
    let (cluster, later) = (&mut cluster, end + Millis(9_000));
    assert!(may(cluster, "bob", add(token("root", Admin, "bank"))));
    cluster.accept(add(token("higher", Admin, "default")));
    for (caller, request, cause) in [
        ("bob", renew("bob", later), "cannot renew itself"),
        ("root", renew("bob", later), "cannot manage users or tokens"),
        ("ci", renew("ci", later), "cannot manage users or tokens"),
        ("bob", renew("eve", later), "another tenant"),
        ("bob", set_role("admin", Viewer), "the whole cluster"),
        ("eve", set_role("eve", Admin), "needs the role admin"),
        ("eve", renew("higher", later), "cannot manage a higher one"),
        ("eve", set_role("ci", Viewer), "the role of a token cannot be changed"),
        ("admin", set_role("admin", Viewer), "always has the role admin"),
    ] {
        assert_refused(cluster, caller, request, cause);
    }
}

#[test]
fn a_lower_role_lowers_the_tokens_for_good_and_revokes_the_join_tokens() {
    let cluster = &mut with_users();
    cluster.accept(add(Account::built_in("ops", Admin)));
    for (name, role) in [("all", Admin), ("read", Viewer)] {
        assert!(may(cluster, "ops", add(Account { is_token: true, ..Account::built_in(name, role) })));
    }
    assert!(may(
        cluster,
        "ops",
        Request::CreateToken { hash: "join".to_owned(), expires: cluster.now + Millis(9_000) }
    ));

    cluster.accept(set_role("ops", Deployer));
    assert_eq!(["ops", "all", "read"].map(|id| role_of(cluster, id)), [Deployer, Deployer, Viewer].map(Some));
    assert!(cluster.core.model().tokens.is_empty());
    cluster.accept(set_role("ops", Admin));
    assert_eq!(["ops", "all"].map(|id| role_of(cluster, id)), [Admin, Deployer].map(Some));
}

#[test]
fn a_token_that_was_admitted_before_its_creator_was_lowered_is_refused() {
    let cluster = &mut with_users();
    let by = Requester::Operator("admin".to_owned());
    cluster.step(Input::Request { token: Token(1_000), by, key: String::new(), request: set_role("ann", Viewer) });
    assert_refused(cluster, "ann", add(token("ci", Deployer, "default")), "has the role viewer");
}
