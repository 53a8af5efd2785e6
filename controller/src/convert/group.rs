//! Members and settings.

use bellows_core::model::group::{GroupState, MemberRecord, MemberToken};
use bellows_core::model::permitted::{PermittedOption, PermittedOptions};
use bellows_proto::log::{Group, GroupMember, GroupToken};
use bellows_proto::types::{Permission, Settings};
use bellows_types::Timestamp;

pub(super) fn group_to_log(group: GroupState) -> Group {
    let member = |(id, MemberRecord { key, address, voter, replaces, dashboard_port })| {
        (id, GroupMember { key, address, voter, replaces, dashboard_port: dashboard_port.map(u32::from) })
    };
    let token = |(hash, MemberToken { expires, replaces, used_by })| {
        (hash, GroupToken { expires_unix_ms: expires.0, replaces, used_by })
    };
    Group {
        version: group.version,
        last_member: group.last_member,
        members: group.members.into_iter().map(member).collect(),
        tokens: group.tokens.into_iter().map(token).collect(),
        feature_level: group.feature_level,
        settings: Some(settings_to_wire(group.permitted)),
    }
}

pub(super) fn group_from_log(group: Group) -> GroupState {
    let member = |(id, GroupMember { key, address, voter, replaces, dashboard_port })| {
        let dashboard_port = dashboard_port.and_then(|port| u16::try_from(port).ok());
        (id, MemberRecord { key, address, voter, replaces, dashboard_port })
    };
    let token = |(hash, GroupToken { expires_unix_ms, replaces, used_by })| {
        (hash, MemberToken { expires: Timestamp(expires_unix_ms), replaces, used_by })
    };
    GroupState {
        version: group.version,
        last_member: group.last_member,
        members: group.members.into_iter().map(member).collect(),
        tokens: group.tokens.into_iter().map(token).collect(),
        feature_level: group.feature_level,
        permitted: settings_from_wire(group.settings),
    }
}

pub(crate) fn settings_to_wire(settings: PermittedOptions) -> Settings {
    let list = |options: Vec<_>| {
        options.into_iter().map(|PermittedOption { tenant, name }| Permission { tenant, name }).collect()
    };
    Settings {
        capabilities: list(settings.capabilities),
        calls: list(settings.calls),
        host_folders: list(settings.host_folders),
        writable_host_folders: list(settings.writable_host_folders),
        acme: None,
        access: None,
    }
}

pub fn settings_from_wire(settings: Option<Settings>) -> PermittedOptions {
    let settings = settings.unwrap_or_default();
    let list = |options: Vec<_>| {
        options.into_iter().map(|Permission { tenant, name }| PermittedOption { tenant, name }).collect()
    };
    PermittedOptions {
        capabilities: list(settings.capabilities),
        calls: list(settings.calls),
        host_folders: list(settings.host_folders),
        writable_host_folders: list(settings.writable_host_folders),
    }
}
