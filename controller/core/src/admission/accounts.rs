//! Admits changes of accounts, quotas and their settings. `permissions` has checked the requester.

use bellows_types::app::NAME_RULE;
use bellows_types::app::bounds::is_name;

use super::{AdmissionContext, AdmittedAction};
use crate::context::{ClusterView, LEADER};
use crate::model::access::{AccessChange, Account};
use crate::model::command::{Change, Refusal};
use crate::model::grant::{AccessAction, Grant};
use crate::model::revocations::RevocationStep;
use crate::request::Requester;

const MAX_APPS: usize = 100;
const MAX_NAME_BYTES: usize = 128;

pub(super) fn admit(ctx: &AdmissionContext<'_>, mut change: AccessChange) -> Result<AdmittedAction, Refusal> {
    match &mut change {
        AccessChange::AddAccount(account) => {
            check_account(account)?;
            check_agents(&ctx.view)?;
            set_creator(ctx, account);
        }
        AccessChange::UpdateAccount(update) => {
            update.caller = caller_id(ctx).to_owned();
            ctx.view.model.access.updated_account(update, ctx.view.now)?;
        }
        AccessChange::SetQuota { tenant, set, .. } => {
            check_name("tenant", tenant)?;
            set.counts_use = true;
        }
        AccessChange::UpdateSettings { add, .. } => {
            if let Some(host) = add.shared_hosts.iter().find(|host| !host.split('.').all(is_name)) {
                return Err(Refusal::BadSpec(format!(
                    "shared host {host:.253?} is no host name in lower case; write it as in `routes`"
                )));
            }
        }
        _ => {}
    }
    let changes = first_revocation(&ctx.view, &change).into_iter().chain([change]);
    Ok(AdmittedAction::Propose(changes.map(|change| Change::Access(Box::new(change))).collect()))
}

/// Returns the change that starts the list of revocations, if this change is the first that needs it.
fn first_revocation(view: &ClusterView<'_>, change: &AccessChange) -> Option<AccessChange> {
    let revokes = matches!(
        change,
        AccessChange::RemoveAccount { .. } | AccessChange::RemoveJoinToken { .. } | AccessChange::UpdateAccount(_)
    );
    let is_first = view.model.access.revocations.version == 0;
    (revokes && is_first).then_some(AccessChange::Revocations(RevocationStep::Keep))
}

fn caller_id<'a>(ctx: &AdmissionContext<'a>) -> &'a str {
    if let Requester::Account { id, .. } = ctx.requester { id } else { ctx.view.model.access.admin_id() }
}

/// A token ends no later than its creator, who could otherwise keep its access with it.
fn set_creator(ctx: &AdmissionContext<'_>, account: &mut Account) {
    let access = &ctx.view.model.access;
    let creator = caller_id(ctx);
    let latest = access.find(creator).and_then(|creator| creator.expires).filter(|_| account.is_token);
    account.expires = account.expires.into_iter().chain(latest).min();
    account.creator = creator.to_owned();
    account.created_by = ctx.requester.name().to_owned();
    account.created = ctx.view.now;
}

fn check_name(field: &str, name: &str) -> Result<(), Refusal> {
    match is_name(name) {
        true => Ok(()),
        false => Err(Refusal::BadSpec(format!("{field} {name:.63?} is not a valid name; {NAME_RULE}"))),
    }
}

fn check_account(account: &Account) -> Result<(), Refusal> {
    let Grant { tenant, apps, actions, .. } = &account.grant;
    tenant.iter().try_for_each(|tenant| check_name("tenant", tenant))?;
    apps.iter().try_for_each(|app| check_name("app", app))?;
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-._@".contains(&byte);
    let name = &account.name;
    let problem = if !name.starts_with(char::is_alphanumeric)
        || name.len() > MAX_NAME_BYTES
        || !name.bytes().all(is_valid)
    {
        format!(
            "the name is not valid; use up to {MAX_NAME_BYTES} of a-z, 0-9 and \"-._@\", beginning with a letter or digit"
        )
    } else if [LEADER, "controller"].contains(&&*account.full_name()) {
        format!("events use the name {name} for Bellows itself; choose another one")
    } else if !(account.is_token || apps.is_empty() && actions.is_empty()) {
        "only a token can be limited to apps or actions; use `bellows api-token create`".to_owned()
    } else if apps.len() > MAX_APPS || (tenant.is_none() && !apps.is_empty()) {
        format!("a token can be limited to at most {MAX_APPS} apps, of one tenant; name that tenant")
    } else {
        return actions.iter().try_for_each(|action| check_action(&account.grant, *action));
    };
    Err(Refusal::BadSpec(problem))
}

/// Refuses an action that the token could never use.
fn check_action(grant: &Grant, action: AccessAction) -> Result<(), Refusal> {
    Err(Refusal::BadSpec(match action {
        _ if action.manages_accounts() => format!("no token can have the action {action}; leave it out"),
        _ if action.role() > grant.role => {
            format!("the action {action} needs the role {}; choose that role", action.role())
        }
        AccessAction::Monitor | AccessAction::Cluster if grant.tenant.is_some() => {
            format!("the action {action} concerns the whole cluster; leave out the tenant and the apps")
        }
        _ => return Ok(()),
    }))
}

/// From the first account on, a new leader stops the replicas for which a node has no proof.
fn check_agents(view: &ClusterView<'_>) -> Result<(), Refusal> {
    let is_unsure = view.may_miss_replicas() && !view.model.access.requires_proofs();
    let Some((node, _)) = view.state.nodes().find(|(_, status)| is_unsure && !status.ever_heard) else { return Ok(()) };
    Err(Refusal::Conflict(format!(
        "the agent of node {} has not reported to this leader yet; retry in a moment (`bellows nodes`)",
        view.node_name(node)
    )))
}
