//! One call of an account: what it may touch, and what it has touched.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bellows_core::input::Requester;
use bellows_core::model::access::Account;
use bellows_core::model::grant::{AccessAction, AccessRole, AccessTarget, Grant};
use tonic::{Request, Status};

use crate::status::status_of_refusal;

/// What a handler adds to the audit record of its call.
#[derive(Clone, Default)]
pub(crate) struct AuditNotes(Arc<Mutex<NotedCall>>);

#[derive(Default)]
pub(crate) struct NotedCall {
    /// By tenant, which is empty for objects of the cluster.
    pub(crate) objects: BTreeMap<String, Vec<String>>,
    pub(crate) detail: String,
    pub(crate) is_read_only: bool,
}

impl AuditNotes {
    pub(crate) fn object(&self, tenant: Option<&str>, object: String) {
        self.lock().objects.entry(tenant.unwrap_or_default().to_owned()).or_default().push(object);
    }

    pub(crate) fn detail(&self, detail: impl Into<String>) {
        self.lock().detail = detail.into();
    }

    /// A dry run is recorded only if the account lacks the permission.
    pub(crate) fn set_read_only(&self, is_read_only: bool) {
        self.lock().is_read_only = is_read_only;
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, NotedCall> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The account has the action for some target. The handler checks the target that the request names.
#[derive(Clone)]
pub(crate) struct ApiCall {
    pub(crate) account: Account,
    pub(crate) requester: Requester,
    pub(crate) action: AccessAction,
    pub(crate) notes: AuditNotes,
}

impl ApiCall {
    pub(crate) fn new(account: Account, action: AccessAction, notes: AuditNotes) -> Self {
        Self {
            requester: Requester::Account { id: account.id.clone(), name: account.full_name() },
            account,
            action,
            notes,
        }
    }

    /// Returns a call that this controller makes by itself.
    pub(crate) fn internal(name: &str) -> Self {
        let call = Self::new(Account::built_in(name, AccessRole::Admin), AccessAction::Cluster, AuditNotes::default());
        Self { requester: Requester::Controller(name.to_owned()), ..call }
    }

    pub(crate) fn split<T>(request: Request<T>) -> Result<(Self, T), Status> {
        let (_, mut extensions, message) = request.into_parts();
        Ok((
            extensions
                .remove()
                .ok_or_else(|| Status::internal("the API call has no account; please report this defect"))?,
            message,
        ))
    }

    pub(crate) fn check(&self, target: AccessTarget<'_>) -> Result<(), Status> {
        self.account.check(self.action, target).map_err(|refusal| status_of_refusal(&refusal))
    }

    /// For a method that reads or changes the cluster, depending on its request.
    pub(crate) fn check_cluster_change(&self) -> Result<(), Status> {
        self.account.check(AccessAction::Cluster, AccessTarget::Cluster).map_err(|refusal| status_of_refusal(&refusal))
    }

    /// Returns the tenant that a request names, or else the account's own.
    pub(crate) fn selected_tenant(&self, named: String) -> Option<String> {
        Some(named).filter(|named| !named.is_empty()).or_else(|| self.account.grant.tenant.clone())
    }

    pub(crate) fn tenant_or_default(&self, named: String) -> String {
        self.selected_tenant(named).unwrap_or_else(|| "default".to_owned())
    }

    /// As [`Self::selected_tenant`], for a call about what the whole tenant shares. `None` means all tenants.
    pub(crate) fn whole_tenant(&self, named: String) -> Result<Option<String>, Status> {
        let tenant = self.selected_tenant(named);
        self.check(AccessTarget::tenant_or_cluster(tenant.as_deref())).map(|()| tenant)
    }

    /// Returns a grant that reads the apps which a list may show.
    pub(crate) fn listed_apps(&self, named_tenant: String) -> Result<Grant, Status> {
        let tenant = self.selected_tenant(named_tenant);
        if tenant != self.account.grant.tenant {
            self.check(AccessTarget::tenant_or_cluster(tenant.as_deref()))?;
        }
        Ok(Grant { apps: self.account.grant.apps.clone(), ..Grant::new(AccessRole::Viewer, tenant) })
    }
}
