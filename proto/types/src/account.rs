//! Texts about users and tokens that both the controller and the command line show.

/// Returns the command that renews a user or a token. `tenant` is `None` for one of all tenants.
pub fn renewal_command(name: &str, tenant: Option<&str>, is_token: bool) -> String {
    let kind = if is_token { "api-token" } else { "user" };
    let tenant = tenant.map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default();
    format!("bellows {kind} renew {name}{tenant}")
}
