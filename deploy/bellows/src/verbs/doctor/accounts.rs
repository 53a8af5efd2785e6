//! Finds the users and tokens that expire soon.

use bellows_client::EXPIRY_WARNING_MS;
use bellows_proto::access::ListAccountsRequest;
use bellows_proto::types::Account;
use bellows_types::account::renewal_command;

use super::Finding;
use crate::connection::Connection;
use crate::failure::Failure;
use crate::output::{local_time, now_unix_ms};

/// Returns a warning for each one that the caller may renew, the earliest first.
pub(super) async fn check(connection: &mut Connection, own: &Account) -> Result<Vec<Finding>, Failure> {
    // A call without the permission would be refused, and add a record to the audit log.
    let kinds: &[bool] = match own.role.as_str() {
        _ if own.is_token => &[],
        "admin" => &[false, true],
        "deployer" => &[true],
        _ => &[],
    };
    let mut accounts = Vec::new();
    for &is_token in kinds {
        let request = ListAccountsRequest { is_token, tenant: String::new() };
        let listed = connection.call_access(async |client| client.list_accounts(request.clone()).await).await?;
        accounts.extend(listed.accounts);
    }

    let now = now_unix_ms();
    let soon = now..now + EXPIRY_WARNING_MS;
    accounts.retain(|account| account != own && account.expires_unix_ms.is_some_and(|end| soon.contains(&end)));
    accounts.sort_by_key(|account| account.expires_unix_ms);
    Ok(accounts.iter().map(warning).collect())
}

fn warning(account: &Account) -> Finding {
    let kind = if account.is_token { "token" } else { "user" };
    let tenant = account.tenant.as_ref().map(|tenant| format!("{tenant}/")).unwrap_or_default();
    let found = format!("it expires at {:.16}", local_time(account.expires_unix_ms.unwrap_or_default()));
    Finding::new(&format!("{kind} {tenant}{}", account.name), false, found, remedy(account)).at_worst_a_warning()
}

pub(super) fn remedy(account: &Account) -> String {
    format!("`{}` extends it", renewal_command(&account.name, account.tenant.as_deref(), account.is_token))
}
