//! `bellows user`, `api-token`, `whoami`, `tenant`, `quota` and `audit`.

mod accounts;
mod audit;
mod quota;
mod tenant;

use clap::Subcommand;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

#[derive(Subcommand, Debug)]
pub enum AccessCommand {
    /// Add, renew and revoke the credentials of people
    #[command(subcommand)]
    User(accounts::UserCommand),
    /// Create, renew and revoke the tokens of programs
    #[command(subcommand)]
    ApiToken(accounts::ApiTokenCommand),
    /// Show whose credential this is, and what it may do
    #[command(after_help = "Example:\n  bellows whoami\n\nJSON: one entry of `bellows user ls`")]
    Whoami,
    /// List the tenants, which separate the teams of a cluster
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
    /// Limit what a tenant may use
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    Audit(audit::AuditArgs),
}

pub async fn run(command: AccessCommand, globals: &Globals) -> Result<(), Failure> {
    // An unset variable in a script must not create an account for all tenants.
    if globals.named_tenant.as_deref() == Some("") {
        return Err(Failure::usage("--tenant or $BELLOWS_TENANT is empty").hint("name a tenant, or leave it out"));
    }
    let connection = &mut Connection::open(globals)?;
    match command {
        AccessCommand::User(command) => accounts::run_user_command(command, connection, globals).await,
        AccessCommand::ApiToken(command) => accounts::run_token_command(command, connection, globals).await,
        AccessCommand::Whoami => accounts::who_am_i(connection, globals).await,
        AccessCommand::Tenant(tenant::TenantCommand::Ls) => tenant::list(connection, globals).await,
        AccessCommand::Quota(command) => quota::run(command, connection, globals).await,
        AccessCommand::Audit(arguments) => audit::run(arguments, connection, globals).await,
    }
}

pub fn warn_if_shared(what: &str, owner: &str, globals: &Globals) {
    if owner.is_empty() && globals.tenant != "default" && !globals.json() {
        output::message!(
            "warning: all tenants can use this {what}, because the cluster has no users yet; to keep it private, remove it, add a user, and repeat this"
        );
    }
}
