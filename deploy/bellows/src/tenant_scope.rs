//! Which tenants a list covers. Every command that lists the objects of tenants prints through this module.
//!
//! An empty list of one tenant names that tenant. If the command chose the tenant, and others exist, a note says so.

use bellows_proto::access::ListTenantsRequest;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};

#[derive(clap::Args, Clone, Copy, Debug)]
pub struct TenantFlags {
    /// Cover all tenants that you may see, whatever --tenant says
    #[arg(long)]
    all_tenants: bool,
}

pub struct TenantScope {
    /// `None` means all tenants.
    tenant: Option<String>,
    /// Whether `--all-tenants` was given.
    is_widened: bool,
    /// Whether the command chose the tenant, although the caller may see others.
    omits_others: bool,
}

impl TenantFlags {
    /// Returns the scope of a list that covers the command's tenant by default.
    pub async fn or_current(self, connection: &mut Connection, globals: &Globals) -> Result<TenantScope, Failure> {
        if self.all_tenants {
            return Ok(self.all(connection));
        }
        let is_default = connection.named_tenant().is_empty() && connection.credential().tenant.is_none();
        let omits_others = is_default && !globals.json() && may_have_others(connection, &globals.tenant).await?;
        Ok(TenantScope { omits_others, ..TenantScope::of(&globals.tenant) })
    }

    /// Returns the scope of a list that covers all tenants, unless `--tenant` names one.
    pub fn or_named(self, connection: &Connection) -> TenantScope {
        match connection.named_tenant() {
            named if self.all_tenants || named.is_empty() => self.all(connection),
            named => TenantScope::of(&named),
        }
    }

    /// Returns the scope of a list that covers all tenants. A tenant's credential still sees only its own.
    pub fn all(self, connection: &Connection) -> TenantScope {
        let tenant = connection.credential().tenant.clone();
        TenantScope { tenant, is_widened: self.all_tenants, omits_others: false }
    }
}

async fn may_have_others(connection: &mut Connection, tenant: &str) -> Result<bool, Failure> {
    match connection.call_access(async |client| client.list_tenants(ListTenantsRequest {}).await).await {
        Ok(listed) => Ok(listed.tenants.iter().any(|other| other.tenant != tenant)),
        // A token without the action `read` cannot list tenants.
        Err(failure) if failure.is_denied => Ok(true),
        Err(failure) => Err(failure),
    }
}

impl TenantScope {
    pub fn of(tenant: &str) -> Self {
        Self { tenant: Some(tenant.to_owned()), is_widened: false, omits_others: false }
    }

    pub fn is_all(&self) -> bool {
        self.tenant.is_none()
    }

    pub fn covers(&self, tenant: &str) -> bool {
        self.tenant.as_ref().is_none_or(|own| own == tenant)
    }

    /// Returns the field `tenant` of a request, which is empty for all tenants.
    pub fn requested(&self) -> String {
        self.tenant.clone().unwrap_or_default()
    }

    /// Returns a table that begins with the column TENANT after `--all-tenants`. Its rows come from [`Self::cells`].
    pub fn table(&self, headings: &[&str]) -> Table {
        Table::new(&Vec::from_iter(self.is_widened.then_some("TENANT").into_iter().chain(headings.iter().copied())))
    }

    pub fn cells(&self, tenant: &str, cells: Vec<String>) -> Vec<String> {
        self.is_widened.then(|| tenant.to_owned()).into_iter().chain(cells).collect()
    }

    /// Prints the table, or that there are no such `objects`, followed by `advice`.
    pub fn print(&self, table: &Table, objects: &str, advice: &str) -> Result<(), Failure> {
        table.print(format!("{} {advice}", self.has_none(objects)).trim_end())?;
        self.note_others();
        Ok(())
    }

    /// Returns the sentence for an empty list.
    pub fn has_none(&self, objects: &str) -> String {
        match &self.tenant {
            Some(tenant) => format!("Tenant {tenant} has no {objects}."),
            None => format!("There are no {objects}."),
        }
    }

    pub fn note_others(&self) {
        if let Some(tenant) = self.tenant.as_ref().filter(|_| self.omits_others) {
            output::message!("note: this covers only tenant {tenant}; add --all-tenants, or --tenant NAME");
        }
    }
}

/// Returns what a list looks for, such as "runs of web". An empty subject selects all.
pub fn of_subject(objects: &str, subject: &str) -> String {
    if subject.is_empty() { objects.to_owned() } else { format!("{objects} of {subject}") }
}
