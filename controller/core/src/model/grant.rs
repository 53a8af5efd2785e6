//! What an account may do: a role, limited to a tenant, to apps and to actions.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, VariantArray};

/// Each role has the actions of those before it. The names are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display, EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum AccessRole {
    Viewer,
    Deployer,
    Admin,
}

/// A group of calls. The names are stored.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display, EnumString, VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum AccessAction {
    /// Every account has it, because commands ask for the leader's version and wait for their changes.
    Status,
    Read,
    Logs,
    /// Reads `/metrics` and `/targets`.
    Monitor,
    Scale,
    /// Pushes the value of a metric.
    Metric,
    Apply,
    Delete,
    Run,
    Exec,
    Secrets,
    Images,
    Volumes,
    Tokens,
    Users,
    Audit,
    /// Changes nodes, controllers, settings and quotas, and makes backups.
    Cluster,
}

/// What a call reads or changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessTarget<'a> {
    Cluster,
    /// What the apps of a tenant share: secrets, volumes, images and accounts.
    Tenant(&'a str),
    /// Tenant and name.
    App(&'a str, &'a str),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub role: AccessRole,
    /// `None`: all tenants, and the cluster itself.
    pub tenant: Option<String>,
    /// Empty: all apps.
    pub apps: BTreeSet<String>,
    /// Empty: all actions of the role.
    pub actions: BTreeSet<AccessAction>,
}

impl AccessAction {
    pub const ALL: &[Self] = Self::VARIANTS;

    /// Returns the lowest role that has it.
    pub fn role(self) -> AccessRole {
        match self {
            Self::Status | Self::Read | Self::Logs | Self::Monitor => AccessRole::Viewer,
            Self::Scale | Self::Metric | Self::Apply | Self::Delete | Self::Run | Self::Exec => AccessRole::Deployer,
            Self::Secrets | Self::Images | Self::Volumes | Self::Tokens => AccessRole::Deployer,
            Self::Users | Self::Audit | Self::Cluster => AccessRole::Admin,
        }
    }

    /// No token has these actions. A stolen one could otherwise create its own successor.
    pub fn manages_accounts(self) -> bool {
        matches!(self, Self::Tokens | Self::Users)
    }
}

impl<'a> AccessTarget<'a> {
    pub fn tenant_or_cluster(tenant: Option<&'a str>) -> Self {
        tenant.map_or(Self::Cluster, Self::Tenant)
    }

    pub fn tenant(self) -> Option<&'a str> {
        match self {
            Self::Cluster => None,
            Self::Tenant(tenant) | Self::App(tenant, _) => Some(tenant),
        }
    }
}

impl Grant {
    pub fn new(role: AccessRole, tenant: Option<String>) -> Self {
        Self { role, tenant, apps: BTreeSet::new(), actions: BTreeSet::new() }
    }

    pub fn is_unlimited(&self) -> bool {
        *self == Self::new(AccessRole::Admin, None)
    }

    pub fn permits(&self, action: AccessAction, target: AccessTarget<'_>) -> bool {
        self.has_action(action) && self.covers(action, target)
    }

    pub fn has_action(&self, action: AccessAction) -> bool {
        let is_named = self.actions.is_empty() || self.actions.contains(&action);
        action == AccessAction::Status || (is_named && action.role() <= self.role)
    }

    /// A grant for some apps reaches what the whole tenant shares only by an action that it names, such as `images`.
    fn covers(&self, action: AccessAction, target: AccessTarget<'_>) -> bool {
        let Some(own) = &self.tenant else { return true };
        let is_named = match target {
            AccessTarget::App(_, name) => self.apps.contains(name),
            _ => action != AccessAction::Read && self.actions.contains(&action),
        };
        target.tenant() == Some(own) && (self.apps.is_empty() || is_named)
    }
}
