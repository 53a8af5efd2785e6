//! Users and API tokens, quotas, and the settings that go with them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppSpec, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use super::account_update::AccountUpdate;
use super::command::Refusal;
use super::grant::{AccessAction, AccessRole, AccessTarget, Grant};
use super::quota::QuotaLimits;
use super::revocations::{RevocationList, RevocationStep};

/// Name of the account in each controller's `credential.json`. It is also its id until it is first revoked.
pub const FIRST_ADMIN: &str = "admin";

const AWAITS_REVOCATIONS: &str = "the cluster was restored, and refuses users and tokens until a node has reported \
    which ones were revoked. Retry when the nodes have connected. If the earlier nodes are gone, an admin removes them \
    with `bellows node rm` and a controller's credential.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessState {
    /// Counts the changes.
    pub version: u64,
    /// By id, without the first admin.
    pub accounts: BTreeMap<String, Account>,
    /// The first admin's id after a revocation.
    pub admin: Option<String>,
    /// Tenants that were given an account, an image or a registry password. They have their own images, registry passwords and host names.
    pub isolated_tenants: BTreeSet<String>,
    /// By tenant.
    pub quotas: BTreeMap<String, QuotaLimits>,
    pub settings: AccessSettings,
    /// Those of `Model::tokens` that admit one server, with its node once it has joined.
    pub single_use_tokens: BTreeMap<String, Option<NodeId>>,
    /// The full name of the account that has created each join token, by its hash. Not stored at version 0.
    pub join_token_creators: BTreeMap<String, String>,
    #[serde(default)]
    pub revocations: RevocationList,
    /// The state was restored, and the nodes have not reported their revocations yet. Only the first admin has access.
    #[serde(default)]
    pub awaits_revocations: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessSettings {
    /// It stays on when the last user is removed, so that a revocation never opens the pages.
    pub require_login: bool,
    pub require_metrics_token: bool,
    pub shared_hosts: BTreeSet<String>,
}

/// A user or an API token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The hash of a random secret. A new account with the same name has another id, so earlier credentials stay invalid.
    pub id: String,
    pub name: String,
    pub is_token: bool,
    pub grant: Grant,
    pub created: Timestamp,
    /// The full name of `creator`.
    pub created_by: String,
    /// Id of the account that has created it.
    pub creator: String,
    pub expires: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    AddAccount(Account),
    RemoveAccount {
        id: String,
        keep_tokens: bool,
        /// The first admin is not removed. It gets this random id, for which the controllers write new credentials.
        next_admin: String,
    },
    /// Of `remove`, it only counts which limits are present.
    SetQuota {
        tenant: String,
        set: QuotaLimits,
        remove: QuotaLimits,
    },
    UpdateSettings {
        add: AccessSettings,
        remove: AccessSettings,
    },
    AddSingleUseToken {
        hash: String,
        expires: Timestamp,
    },
    RemoveJoinToken {
        hash: String,
    },
    /// As `Change::JoinNode`, and uses up the token.
    JoinOnce {
        hash: String,
        name: String,
        machine: String,
        labels: BTreeMap<String, String>,
    },
    UpdateAccount(AccountUpdate),
    Revocations(RevocationStep),
}

impl Account {
    /// Returns an account that is not stored, and does not expire.
    pub fn built_in(name: &str, role: AccessRole) -> Self {
        Self {
            id: name.to_owned(),
            name: name.to_owned(),
            is_token: false,
            grant: Grant::new(role, None),
            created: Timestamp(0),
            created_by: String::new(),
            creator: String::new(),
            expires: None,
        }
    }

    pub fn tenant(&self) -> Option<&str> {
        self.grant.tenant.as_deref()
    }

    /// Returns the name for events and the audit log, for example `shop/ann` or `token shop/ci`.
    pub fn full_name(&self) -> String {
        let tenant = self.tenant().map(|tenant| format!("{tenant}/")).unwrap_or_default();
        format!("{}{tenant}{}", if self.is_token { "token " } else { "" }, self.name)
    }

    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    /// Returns the command that renews it.
    pub fn renewal_command(&self) -> String {
        bellows_types::account::renewal_command(&self.name, self.tenant(), self.is_token)
    }

    /// Returns whether open pages would make it pointless. A token for all tenants does not, so it leaves them as they are.
    pub fn needs_login(&self) -> bool {
        !self.is_token || self.tenant().is_some()
    }

    /// Checks that it has the action for some target.
    pub fn check_action(&self, action: AccessAction) -> Result<(), Refusal> {
        let Grant { role, actions, .. } = &self.grant;
        Err(self.forbidden(&match action {
            _ if self.is_token && action.manages_accounts() => {
                "cannot manage users or tokens; use a user's credential".to_owned()
            }
            _ if self.grant.has_action(action) => return Ok(()),
            _ if *role < action.role() => format!("has the role {role}, but this needs the role {}", action.role()),
            _ => format!("is limited to the actions {}, but this needs the action {action}", list(actions)),
        }))
    }

    /// The refusal does not name the target, which the caller may know only by an id.
    pub fn check(&self, action: AccessAction, target: AccessTarget<'_>) -> Result<(), Refusal> {
        // No higher role would help an account that lacks the tenant.
        if self.tenant().is_none_or(|own| target.tenant() == Some(own)) {
            self.check_action(action)?;
        }
        let tenant = self.tenant().unwrap_or_default();
        Err(self.forbidden(&match target {
            _ if self.grant.permits(action, target) => return Ok(()),
            AccessTarget::Cluster => format!("is limited to tenant {tenant}, but this concerns the whole cluster"),
            _ if target.tenant() != Some(tenant) => {
                format!("is limited to tenant {tenant}, but this concerns another tenant")
            }
            AccessTarget::App(..) => {
                format!("is limited to the apps {}, but this concerns another app", list(&self.grant.apps))
            }
            AccessTarget::Tenant(_) => {
                let needed = match action {
                    AccessAction::Read => "without --app".to_owned(),
                    _ => format!("with --action {action}"),
                };
                format!(
                    "is limited to the apps {}, but this concerns the whole tenant, which needs a token {needed}",
                    list(&self.grant.apps)
                )
            }
        }))
    }

    /// Checks that it may create, see and revoke another account.
    pub fn check_manages(&self, other: &Self) -> Result<(), Refusal> {
        let action = if other.is_token { AccessAction::Tokens } else { AccessAction::Users };
        self.check(action, AccessTarget::tenant_or_cluster(other.tenant()))?;
        match other.grant.role <= self.grant.role {
            true => Ok(()),
            false => Err(self.forbidden(&format!("has the role {}, and cannot manage a higher one", self.grant.role))),
        }
    }

    pub(super) fn forbidden(&self, cause: &str) -> Refusal {
        Refusal::Forbidden(format!("permission denied: {} {cause}", self.full_name()))
    }
}

fn list(items: &BTreeSet<impl ToString>) -> String {
    format!("[{}]", items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

impl AccessState {
    pub fn admin_id(&self) -> &str {
        self.admin.as_deref().unwrap_or(FIRST_ADMIN)
    }

    fn first_admin(&self) -> Cow<'_, Account> {
        Cow::Owned(Account { id: self.admin_id().to_owned(), ..Account::built_in(FIRST_ADMIN, AccessRole::Admin) })
    }

    /// Includes the first admin and expired accounts.
    pub fn all(&self) -> impl Iterator<Item = Cow<'_, Account>> {
        [self.first_admin()].into_iter().chain(self.accounts.values().map(Cow::Borrowed))
    }

    pub fn find(&self, id: &str) -> Option<Cow<'_, Account>> {
        if id == self.admin_id() { Some(self.first_admin()) } else { self.accounts.get(id).map(Cow::Borrowed) }
    }

    /// Returns the account with this id, or why it cannot be used.
    pub fn authenticate(&self, id: &str, now: Timestamp) -> Result<Cow<'_, Account>, String> {
        let account = self.find(id).ok_or(
            "this credential or token was revoked, or this cluster does not know it; ask an admin for a new one",
        )?;
        if self.is_suspended(id) {
            return Err(AWAITS_REVOCATIONS.to_owned());
        }
        match account.expires.filter(|_| account.has_expired(now)) {
            Some(end) => Err(format!(
                "{} expired at {}; ask an admin to run `{}`",
                account.full_name(),
                end.utc(),
                account.renewal_command()
            )),
            None => Ok(account),
        }
    }

    /// Returns whether the account is refused for now, because it may have been revoked after the restored backup.
    pub fn is_suspended(&self, id: &str) -> bool {
        self.awaits_revocations && self.accounts.contains_key(id)
    }

    /// Returns the API tokens that an account has created.
    pub fn tokens_of<'a>(&'a self, creator: &'a str) -> impl Iterator<Item = &'a Account> {
        self.accounts.values().filter(move |account| account.is_token && account.creator == creator)
    }

    /// Returns the tenant if it has its own images, registry passwords and host names.
    pub fn isolated<'t>(&self, tenant: &'t str) -> Option<&'t str> {
        self.isolated_tenants.contains(tenant).then_some(tenant)
    }

    pub fn join_token_creator(&self, hash: &str) -> &str {
        self.join_token_creators.get(hash).map_or(FIRST_ADMIN, String::as_str)
    }

    /// Returns whether an image or a password for a named tenant becomes its own.
    pub fn separates_tenants(&self) -> bool {
        !self.accounts.is_empty() || !self.isolated_tenants.is_empty()
    }

    /// Returns whether nodes must prove to a new leader which apps they were given.
    pub fn requires_proofs(&self) -> bool {
        !self.accounts.is_empty()
    }

    /// Returns whether these are two tenants, of which at least one is isolated.
    pub fn keeps_apart(&self, one: &str, other: &str) -> bool {
        one != other && self.isolated(one).or(self.isolated(other)).is_some()
    }

    /// Names `other` in a message for the owner of `own`.
    pub fn name_other_app(&self, own: &AppSpec, other: &AppSpec) -> String {
        match self.isolated(&own.tenant).is_some_and(|tenant| tenant != other.tenant) {
            true => "an app of another tenant".to_owned(),
            false => format!("app {} of tenant {}", other.name, other.tenant),
        }
    }
}
