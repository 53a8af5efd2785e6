//! Checks the arguments that many calls have.

use bellows_core::model::grant::AccessTarget;
use bellows_core::model::object_key;
use bellows_core::orphans::tenant_of_replaced_data;
use bellows_types::app::NAME_RULE;
use bellows_types::app::bounds::is_name;
use bellows_types::wire::{InvalidField, check_text};
use tonic::Status;

use crate::auth::ApiCall;

/// Limit of the names of apps, nodes and images. The core validates their characters.
const MAX_NAME_BYTES: usize = 512;

pub(crate) fn check_name(field: &str, text: String) -> Result<String, Status> {
    if text.is_empty() {
        return Err(InvalidField::new(field, "is empty").into());
    }
    check_text(field, &text, MAX_NAME_BYTES)?;
    Ok(text)
}

pub(crate) fn check_dns_label(field: &str, text: &str) -> Result<(), Status> {
    if !is_name(text) {
        return Err(InvalidField::new(field, format!("is not a valid name; {NAME_RULE}")).into());
    }
    Ok(())
}

/// Each function adds its object to the audit record, and checks that the caller may use it.
impl ApiCall {
    /// Returns the tenant and the name of an app.
    pub(crate) fn app(&self, tenant: String, name: String) -> Result<(String, String), Status> {
        let tenant = check_name("tenant", self.tenant_or_default(tenant))?;
        let name = check_name("app", name)?;
        self.notes.object(Some(&tenant), format!("app {tenant}/{name}"));
        self.check(AccessTarget::App(&tenant, &name)).map(|()| (tenant, name))
    }

    /// Returns the key of a secret or a volume.
    pub(crate) fn key(&self, kind: &str, tenant: String, name: &str) -> Result<String, Status> {
        let tenant = self.tenant_or_default(tenant);
        check_dns_label("tenant", &tenant)?;
        check_dns_label("name", name)?;
        self.notes.object(Some(&tenant), format!("{kind} {tenant}/{name}"));
        self.check(AccessTarget::Tenant(&tenant)).map(|()| object_key(&tenant, name))
    }

    /// Admission checks the permission, which depends on the kind of orphan.
    pub(crate) fn orphan(&self, id: String) -> Result<String, Status> {
        check_name("orphan", id).inspect(|id| self.notes.object(tenant_of_replaced_data(id), format!("orphan {id}")))
    }

    /// Returns the name of a node or of another object of the cluster.
    pub(crate) fn cluster_object(&self, kind: &str, name: String) -> Result<String, Status> {
        let name = check_name(kind, name)?;
        self.notes.object(None, format!("{kind} {name}"));
        self.check(AccessTarget::Cluster).map(|()| name)
    }
}
