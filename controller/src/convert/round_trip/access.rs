//! Accounts, quotas and their settings are stored whole.

use bellows_core::model::Model;
use bellows_core::model::access::{AccessChange, AccessSettings, AccessState, Account};
use bellows_core::model::account_update::AccountUpdate;
use bellows_core::model::grant::{AccessAction, AccessRole, Grant};
use bellows_core::model::quota::QuotaLimits;
use bellows_core::model::revocations::{Revocation, RevocationList, RevocationStep};
use bellows_types::{Bytes, CpuMilli, NodeId, Timestamp};

use crate::convert::access::{access_change_from_log, access_change_to_log};
use crate::convert::{model_from_log, model_to_log};

#[test]
fn every_field_is_restored() {
    let text = str::to_owned;
    let grant = Grant {
        role: AccessRole::Deployer,
        tenant: Some(text("shop")),
        apps: [text("web")].into(),
        actions: AccessAction::ALL.iter().copied().collect(),
    };
    let account = Account {
        id: text("id"),
        name: text("ci"),
        is_token: true,
        grant,
        created: Timestamp(1),
        created_by: text("ann"),
        creator: text("her id"),
        expires: Some(Timestamp(2)),
    };
    let quota = QuotaLimits {
        counts_use: false,
        replicas: Some(0),
        cpu: Some(CpuMilli(1)),
        memory: Some(Bytes(2)),
        volumes: Some(Bytes(3)),
        disk: None,
        priority: Some(-4),
    };
    let settings =
        AccessSettings { require_login: true, require_metrics_token: true, shared_hosts: [text("a.test")].into() };
    for change in [
        AccessChange::AddAccount(account.clone()),
        AccessChange::RemoveAccount { id: text("a"), keep_tokens: true, next_admin: text("b") },
        AccessChange::SetQuota { tenant: text("shop"), set: quota, remove: QuotaLimits::default() },
        AccessChange::UpdateSettings { add: settings.clone(), remove: AccessSettings::default() },
        AccessChange::AddSingleUseToken { hash: text("a"), expires: Timestamp(3) },
        AccessChange::RemoveJoinToken { hash: text("a") },
        AccessChange::JoinOnce {
            hash: text("a"),
            name: text("b"),
            machine: text("c"),
            labels: [(text("d"), text("e"))].into(),
        },
    ] {
        assert_eq!(*access_change_from_log(access_change_to_log(&change)).expect("just converted"), change);
    }
    let access = AccessState {
        version: 7,
        accounts: [(text("id"), account)].into(),
        admin: Some(text("next")),
        isolated_tenants: [text("shop")].into(),
        quotas: [(text("shop"), quota)].into(),
        settings,
        single_use_tokens: [(text("used"), Some(NodeId(1))), (text("new"), None)].into(),
        join_token_creators: [(text("new"), text("ann"))].into(),
        revocations: RevocationList::default(),
        awaits_revocations: false,
    };
    let model = Model { access, ..Model::default() };
    let stored = model_to_log(&model);
    assert_eq!(model_from_log(stored).expect("just converted"), model);
}

#[test]
fn a_disk_quota_is_restored() {
    let quotas = [("shop".to_owned(), QuotaLimits { disk: Some(Bytes(5)), ..QuotaLimits::default() })].into();
    let model = Model { access: AccessState { version: 1, quotas, ..AccessState::default() }, ..Model::default() };
    let stored = model_to_log(&model);
    assert_eq!(model_from_log(stored).expect("just converted"), model);
}

#[test]
fn revocations_are_restored() {
    let text = str::to_owned;
    let entry = Revocation {
        id: text("id"),
        role: Some(AccessRole::Viewer),
        at: Timestamp(1),
        expires: Some(Timestamp(2)),
        tenant: Some(text("shop")),
        is_token: true,
        next_admin: Some(text("next")),
    };
    let update = AccountUpdate { id: text("a"), caller: text("b"), role: entry.role, expires: entry.expires };
    for change in [
        AccessChange::UpdateAccount(update),
        AccessChange::Revocations(RevocationStep::Keep),
        AccessChange::Revocations(RevocationStep::Await),
        AccessChange::Revocations(RevocationStep::Repeat { revocations: vec![entry.clone()], ends_wait: true }),
    ] {
        assert_eq!(*access_change_from_log(access_change_to_log(&change)).expect("just converted"), change);
    }
    let revocations = RevocationList { version: 3, entries: [(text("id"), entry)].into() };
    for access in [
        AccessState { version: 1, revocations, ..AccessState::default() },
        AccessState { version: 1, awaits_revocations: true, ..AccessState::default() },
    ] {
        let model = Model { access, ..Model::default() };
        let stored = model_to_log(&model);
        assert_eq!(model_from_log(stored).expect("just converted"), model);
    }
}
