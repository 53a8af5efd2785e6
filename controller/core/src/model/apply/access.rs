//! Commands that change accounts, quotas, their settings, and join tokens.

use bellows_types::Timestamp;

use super::Application;
use crate::effect::EventKind;
use crate::model::Model;
use crate::model::access::{AccessChange, AccessSettings, Account};
use crate::model::command::{Outcome, Refusal};
use crate::model::group::GroupState;
use crate::model::images::split_tenant_prefix;
use crate::model::quota::QuotaLimits;

/// For each tenant, and for the accounts without one.
const MAX_ACCOUNTS: usize = 1_000;

impl Application<'_> {
    pub(super) fn change_access(&mut self, change: &AccessChange) -> Result<Outcome, Refusal> {
        let text = match change {
            AccessChange::AddAccount(account) => self.add_account(account)?,
            AccessChange::RemoveAccount { id, keep_tokens, next_admin } => {
                self.remove_account(id, *keep_tokens, next_admin)?
            }
            AccessChange::UpdateAccount(update) => self.update_account(update)?,
            AccessChange::Revocations(step) => return Ok(self.change_revocations(step)),
            AccessChange::SetQuota { tenant, set, remove } => self.set_quota(tenant, set, remove),
            AccessChange::UpdateSettings { add, remove } => self.update_access_settings(add, remove)?,
            AccessChange::AddSingleUseToken { hash, expires } => {
                self.add_join_token(hash, *expires);
                self.model.access.single_use_tokens.insert(hash.clone(), None);
                "a join token for one server was created".to_owned()
            }
            AccessChange::RemoveJoinToken { hash } => {
                self.revoke_join_token(hash);
                self.finish_revocations();
                "a join token was revoked".to_owned()
            }
            AccessChange::JoinOnce { hash, name, machine, labels } => {
                self.check_unused(hash, name)?;
                let outcome = self.join(name, machine, labels.clone())?;
                self.model.access.single_use_tokens.insert(hash.clone(), self.model.node_names.get(name).copied());
                return Ok(outcome);
            }
        };
        self.model.access.version += 1;
        self.audit(EventKind::ClusterChanged, None, None, "access_changed", text);
        Ok(Outcome::Done)
    }

    pub(super) fn add_join_token(&mut self, hash: &str, expires: Timestamp) {
        let tokens = &mut self.model.tokens;
        tokens.retain(|_, until| *until > self.command.at);
        tokens.insert(hash.to_owned(), expires);
        self.model.access.single_use_tokens.retain(|hash, _| tokens.contains_key(hash));
        self.record_creator(hash);
    }

    pub(super) fn set_group(&mut self, group: &GroupState, description: &str) {
        let before = std::mem::replace(&mut self.model.group, group.clone());
        // The level may have risen after the proposer read the group.
        self.model.group.feature_level = group.feature_level.max(before.feature_level);
        group
            .tokens
            .keys()
            .filter(|hash| !before.tokens.contains_key(*hash))
            .for_each(|hash| self.record_creator(hash));
        self.audit(EventKind::ClusterChanged, None, None, "cluster_changed", description.to_owned());
    }

    pub(super) fn raise_feature_level(&mut self, level: u32) {
        if level > self.model.group.feature_level {
            self.model.group.feature_level = level;
            crate::model::migrate::record_rollbacks(self.model);
            let text =
                format!("all controllers and connected agents offer feature level {level}, which is switched on");
            self.audit(EventKind::ClusterChanged, None, None, "cluster_changed", text);
        }
    }

    fn record_creator(&mut self, hash: &str) {
        let Model { access, tokens, group, .. } = &mut *self.model;
        if access.version > 0 {
            access.join_token_creators.insert(hash.to_owned(), self.command.by.clone());
            access.join_token_creators.retain(|hash, _| tokens.contains_key(hash) || group.tokens.contains_key(hash));
        }
    }

    /// Lets an admin give a tenant its images and passwords before its first user.
    pub(super) fn isolate_owner(&mut self, key: &str) {
        let access = &mut self.model.access;
        if let Some((tenant, _)) = split_tenant_prefix(key).filter(|_| access.version > 0) {
            access.version += u64::from(access.isolated_tenants.insert(tenant.to_owned()));
        }
    }

    /// The same node may repeat its request, because the response can get lost.
    fn check_unused(&self, hash: &str, name: &str) -> Result<(), Refusal> {
        match self.model.access.single_use_tokens.get(hash) {
            Some(None) => Ok(()),
            Some(Some(node)) if self.model.node_names.get(name) == Some(node) => Ok(()),
            _ => Err(Refusal::Forbidden(
                "this join token admits one server, and was used; create another one with `bellows token`".to_owned(),
            )),
        }
    }

    /// Replaces an expired account of the same name.
    fn add_account(&mut self, account: &Account) -> Result<String, Refusal> {
        let now = self.command.at;
        let access = &mut self.model.access;
        // The creator may have been revoked since the admission, or have a lower role.
        access.authenticate(&account.creator, now).map_err(Refusal::Forbidden)?.check_manages(account)?;
        let of_tenant = || access.all().filter(|other| other.tenant() == account.tenant());
        let same = of_tenant().find(|other| other.name == account.name && other.is_token == account.is_token);
        let command = if account.is_token { "`bellows api-token rm`" } else { "`bellows user rm`" };
        let name = account.full_name();
        if same.as_ref().is_some_and(|same| !same.has_expired(now)) {
            return Err(Refusal::Conflict(format!(
                "{name} exists; choose another name, or revoke it first with {command}"
            )));
        }
        if same.is_none() && of_tenant().count() >= MAX_ACCOUNTS {
            return Err(Refusal::Conflict(format!(
                "there are {MAX_ACCOUNTS} users and tokens, which is the limit; remove some with {command}"
            )));
        }
        if let Some(expired) = same.map(|same| same.id.clone()) {
            access.accounts.remove(&expired);
        }
        access.accounts.insert(account.id.clone(), account.clone());
        access.isolated_tenants.extend(account.grant.tenant.clone());
        access.settings.require_login |= account.needs_login();
        Ok(format!("{name} added with the role {}", account.grant.role))
    }

    fn set_quota(&mut self, tenant: &str, set: &QuotaLimits, remove: &QuotaLimits) -> String {
        let quotas = &mut self.model.access.quotas;
        let limits = quotas.remove(tenant).unwrap_or_default().updated(set, remove);
        if limits != (QuotaLimits { counts_use: limits.counts_use, ..QuotaLimits::default() }) {
            quotas.insert(tenant.to_owned(), limits);
        }
        format!("the quota of tenant {tenant} changed")
    }

    fn update_access_settings(&mut self, add: &AccessSettings, remove: &AccessSettings) -> Result<String, Refusal> {
        let access = &mut self.model.access;
        let before = &access.settings;
        let require_metrics_token =
            (before.require_metrics_token || add.require_metrics_token) && !remove.require_metrics_token;
        // The pages show all that the metrics do.
        let needs_login = require_metrics_token || access.accounts.values().any(Account::needs_login);
        if needs_login && remove.require_login {
            return Err(Refusal::Conflict(
                "the dashboard needs a log-in while the cluster has users, tokens of a tenant, or --require-metrics-token; remove those first".to_owned(),
            ));
        }
        access.settings = AccessSettings {
            require_login: (needs_login || before.require_login || add.require_login) && !remove.require_login,
            require_metrics_token,
            shared_hosts: &(&before.shared_hosts | &add.shared_hosts) - &remove.shared_hosts,
        };
        Ok("the settings changed".to_owned())
    }
}
