//! The service for users, tokens, quotas and the audit log.

use std::collections::BTreeSet;

use bellows_core::Core;
use bellows_core::model::access::{AccessChange, Account};
use bellows_core::model::account_update::AccountUpdate;
use bellows_core::model::grant::{AccessAction, AccessTarget};
use bellows_proto::{access as wire, types};
use bellows_types::wire::{InvalidField, required};
use bellows_types::{Millis, Timestamp, error_chain};
use tonic::{Request, Response, Status};
use wire::access_server::Access;

use super::read::streams;
use super::service::GrpcAnswer;
use crate::api::gate::credential_label;
use crate::auth::{ApiCall, new_api_token};
use crate::convert::access::{account_from_wire, account_to_wire, quota_from_wire, quota_to_wire, role_from_wire};
use crate::services::Services;
use crate::status::ResponseStream;

const DAY_MS: u64 = 86_400_000;
const USER_VALID_MS: u64 = 365 * DAY_MS;
const TOKEN_VALID_MS: u64 = 90 * DAY_MS;
const MAX_VALID_MS: u64 = 3_650 * DAY_MS;

pub(crate) struct AccessService(pub(crate) Services);

#[tonic::async_trait]
impl Access for AccessService {
    async fn who_am_i(&self, request: Request<wire::WhoAmIRequest>) -> GrpcAnswer<types::Account> {
        let (by, _) = ApiCall::split(request)?;
        Ok(Response::new(account_to_wire(&by.account)))
    }

    async fn create_account(
        &self,
        request: Request<wire::CreateAccountRequest>,
    ) -> GrpcAnswer<wire::CreateAccountResponse> {
        let (by, message) = ApiCall::split(request)?;
        let by = managing(by, message.account.as_ref().is_some_and(|account| account.is_token));
        self.0.create_account(&by, message).await.map(Response::new)
    }

    async fn list_accounts(
        &self,
        request: Request<wire::ListAccountsRequest>,
    ) -> GrpcAnswer<wire::ListAccountsResponse> {
        let (by, wire::ListAccountsRequest { is_token, tenant }) = ApiCall::split(request)?;
        let by = managing(by, is_token);
        let tenant = by.whole_tenant(tenant)?;
        let mut accounts = self.0.accounts_of(&by);
        accounts.retain(|one| one.is_token == is_token && (tenant.is_none() || one.grant.tenant == tenant));
        Ok(Response::new(wire::ListAccountsResponse { accounts: accounts.iter().map(account_to_wire).collect() }))
    }

    async fn update_account(
        &self,
        request: Request<wire::UpdateAccountRequest>,
    ) -> GrpcAnswer<wire::UpdateAccountResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.update_account(&managing(by, message.is_token), message).await.map(Response::new)
    }

    async fn remove_account(
        &self,
        request: Request<wire::RemoveAccountRequest>,
    ) -> GrpcAnswer<wire::RemoveAccountResponse> {
        let (by, message) = ApiCall::split(request)?;
        self.0.remove_account(&managing(by, message.is_token), message).await.map(Response::new)
    }

    async fn list_join_tokens(
        &self,
        _: Request<wire::ListJoinTokensRequest>,
    ) -> GrpcAnswer<wire::ListJoinTokensResponse> {
        let tokens = self.0.join_tokens().await?.into_iter().map(|(_, token)| token).collect();
        Ok(Response::new(wire::ListJoinTokensResponse { tokens }))
    }

    async fn remove_join_token(
        &self,
        request: Request<wire::RemoveJoinTokenRequest>,
    ) -> GrpcAnswer<wire::RemoveJoinTokenResponse> {
        let (by, message) = ApiCall::split(request)?;
        Ok(Response::new(wire::RemoveJoinTokenResponse { id: self.0.remove_join_token(&by, &message.id).await? }))
    }

    async fn set_quota(&self, request: Request<wire::SetQuotaRequest>) -> GrpcAnswer<wire::TenantQuota> {
        let (by, message) = ApiCall::split(request)?;
        let tenant = by.tenant_or_default(message.tenant);
        by.notes.object(Some(&tenant), format!("quota {tenant}"));
        let change = AccessChange::SetQuota {
            tenant: tenant.clone(),
            set: quota_from_wire(message.set),
            remove: quota_from_wire(message.remove),
        };
        self.0.change_access(&by, change).await?;
        let quota = self.0.driver.read(move |core| quota_of(core, &tenant)).await?;
        by.notes.detail(serde_json::json!(bellows_views::QuotaView::from(quota.clone()).limits).to_string());
        Ok(Response::new(quota))
    }

    async fn list_quotas(&self, request: Request<wire::ListQuotasRequest>) -> GrpcAnswer<wire::ListQuotasResponse> {
        let (by, message) = ApiCall::split(request)?;
        let tenant = by.whole_tenant(message.tenant)?;
        let read = move |core: &Core| match tenant {
            Some(tenant) => vec![quota_of(core, &tenant)],
            None => core.model().access.quotas.keys().map(|tenant| quota_of(core, tenant)).collect(),
        };
        Ok(Response::new(wire::ListQuotasResponse { quotas: self.0.driver.read(read).await? }))
    }

    async fn list_tenants(&self, request: Request<wire::ListTenantsRequest>) -> GrpcAnswer<wire::ListTenantsResponse> {
        self.0.list_tenants(&ApiCall::split(request)?.0).await.map(Response::new)
    }

    type ReadAuditStream = ResponseStream<wire::AuditRecord>;

    async fn read_audit(&self, request: Request<wire::ReadAuditRequest>) -> GrpcAnswer<Self::ReadAuditStream> {
        let (by, message) = ApiCall::split(request)?;
        Ok(Response::new(streams::audit_records(self.0.clone(), by.whole_tenant(message.tenant.clone())?, message)))
    }
}

fn managing(by: ApiCall, is_token: bool) -> ApiCall {
    ApiCall { action: if is_token { AccessAction::Tokens } else { AccessAction::Users }, ..by }
}

/// A `valid_ms` of 0 selects the default.
fn expiry(valid_ms: u64, is_token: bool, now: Timestamp) -> Result<Timestamp, InvalidField> {
    let valid = match valid_ms {
        0 if is_token => TOKEN_VALID_MS,
        0 => USER_VALID_MS,
        1_000..=MAX_VALID_MS => valid_ms,
        _ => return Err(InvalidField::new("valid_ms", "must be between 1 second and 3650 days")),
    };
    Ok(now + Millis(valid))
}

fn quota_of(core: &Core, tenant: &str) -> wire::TenantQuota {
    let limits = core.model().access.quotas.get(tenant).copied().unwrap_or_default();
    wire::TenantQuota {
        tenant: tenant.to_owned(),
        limits: Some(quota_to_wire(limits)),
        used: Some(quota_to_wire(core.view().quota_use(tenant))),
    }
}

fn note(by: &ApiCall, account: &Account) {
    by.notes
        .object(account.tenant(), format!("{}{}", if account.is_token { "" } else { "user " }, account.full_name()));
    let types::Account { role, apps, actions, .. } = account_to_wire(account);
    let limits = [("actions", actions), ("apps", apps)].into_iter().filter(|(_, names)| !names.is_empty());
    let limits: String = limits.map(|(kind, names)| format!(", {kind} {}", names.join(","))).collect();
    by.notes.detail(format!("role {role}, {}{limits}", credential_label(&account.id)));
}

impl Services {
    pub(crate) async fn change_access(&self, by: &ApiCall, change: AccessChange) -> Result<(), Status> {
        self.preview(by, "", change.clone().into()).await?;
        self.request(by, "", change.into()).await.map(drop)
    }

    /// Returns the accounts that the caller manages, by tenant and name.
    fn accounts_of(&self, by: &ApiCall) -> Vec<Account> {
        let access = self.driver.access();
        let managed = access.state.all().filter(|other| by.account.check_manages(other).is_ok());
        let mut accounts: Vec<_> = managed.map(std::borrow::Cow::into_owned).collect();
        accounts.sort_by(|one, other| (one.tenant(), &one.name).cmp(&(other.tenant(), &other.name)));
        accounts
    }

    async fn create_account(
        &self,
        by: &ApiCall,
        request: wire::CreateAccountRequest,
    ) -> Result<wire::CreateAccountResponse, Status> {
        // A user's token is dropped, so only its certificate is valid.
        let (token, id) = new_api_token();
        let mut account = account_from_wire(required("account", request.account)?, id.clone(), String::new())?;
        account.grant.tenant = account.grant.tenant.or_else(|| by.account.grant.tenant.clone());
        note(by, &account);
        by.check(AccessTarget::tenant_or_cluster(account.tenant()))?;
        let now = self.clock.now();
        let expires = expiry(request.valid_ms, account.is_token, now)?;
        let identity =
            self.identity.authority.account(&id, now).map_err(|error| Status::internal(error_chain(&error)))?;
        let token = if account.is_token { token } else { String::new() };
        self.change_access(by, AccessChange::AddAccount(Account { expires: Some(expires), ..account })).await?;
        let account = self.driver.access().state.accounts.get(&id).map(account_to_wire);
        Ok(wire::CreateAccountResponse {
            account,
            token,
            certificate_pem: identity.certificate_pem,
            key_pem: identity.key_pem,
        })
    }

    async fn update_account(
        &self,
        by: &ApiCall,
        request: wire::UpdateAccountRequest,
    ) -> Result<wire::UpdateAccountResponse, Status> {
        let Account { id, is_token, .. } = self
            .find_account(by, &request.name, request.is_token, request.tenant.as_deref())
            .inspect(|account| note(by, account))?;
        let role = request.role.as_deref().map(role_from_wire).transpose()?;
        let expires = request.valid_ms.map(|valid_ms| expiry(valid_ms, is_token, self.clock.now())).transpose()?;
        let requested = role.iter().map(|role| format!("new role {role}"));
        let requested: Vec<_> = requested.chain(expires.map(|end| format!("renewal until {}", end.utc()))).collect();
        if requested.is_empty() {
            return Err(Status::invalid_argument("the request changes nothing; set role, valid_ms or both"));
        }
        by.notes.lock().detail += &format!(", {}", requested.join(", "));

        let update = AccountUpdate { id: id.clone(), caller: String::new(), role, expires };
        self.change_access(by, AccessChange::UpdateAccount(update)).await?;

        let access = self.driver.access();
        let account = access.state.accounts.get(&id);
        let mut tokens: Vec<_> = access.state.tokens_of(&id).collect();
        tokens.sort_by_key(|token| (token.tenant(), &token.name));
        Ok(wire::UpdateAccountResponse {
            account: account.map(account_to_wire),
            tokens: tokens.into_iter().map(account_to_wire).collect(),
            is_limited: account.is_some_and(|account| account.expires < expires),
        })
    }

    async fn remove_account(
        &self,
        by: &ApiCall,
        request: wire::RemoveAccountRequest,
    ) -> Result<wire::RemoveAccountResponse, Status> {
        let account = self.find_account(by, &request.name, request.is_token, request.tenant.as_deref())?;
        note(by, &account);
        let created: Vec<_> = self.accounts_of(by).into_iter().filter(|other| other.creator == account.id).collect();
        let mut join_tokens = self.join_tokens().await?;
        let change = AccessChange::RemoveAccount {
            id: account.id.clone(),
            keep_tokens: request.keep_tokens,
            next_admin: new_api_token().1,
        };
        self.change_access(by, change).await?;
        // Before the answer, so that the next command on this server finds the new file.
        if let Err(error) = self.admin_credential.refresh().await {
            tracing::warn!(error = error_chain(&error), "cannot write the new credential yet");
        }
        let access = self.driver.access();
        let (kept, removed): (Vec<_>, Vec<_>) =
            [account].into_iter().chain(created).partition(|one| access.state.find(&one.id).is_some());
        let left: BTreeSet<_> = self.join_tokens().await?.into_iter().map(|(hash, _)| hash).collect();
        join_tokens.retain(|(hash, _)| by.account.tenant().is_none() && !left.contains(hash));
        Ok(wire::RemoveAccountResponse {
            join_tokens: join_tokens.into_iter().map(|(_, token)| token.id).collect(),
            removed: removed.iter().map(account_to_wire).collect(),
            kept: kept.iter().map(account_to_wire).collect(),
        })
    }

    /// Without a tenant, a name means the account that has none, or else the only one with this name.
    fn find_account(&self, by: &ApiCall, name: &str, is_token: bool, tenant: Option<&str>) -> Result<Account, Status> {
        let tenant = tenant.or(by.account.tenant());
        by.check(AccessTarget::tenant_or_cluster(tenant))?;
        let access = self.driver.access();
        let named = access.state.all().filter(|one| one.name == name && one.is_token == is_token);
        let found: Vec<_> = named.filter(|one| tenant.is_none() || one.tenant() == tenant).collect();
        let kind = if is_token { "api-token" } else { "user" };
        match (found.iter().find(|one| one.tenant() == tenant), &found[..]) {
            (Some(account), _) | (None, [account]) => Ok(account.clone().into_owned()),
            (None, []) => {
                let place = tenant.map(|tenant| format!(" in tenant {tenant:.63}")).unwrap_or_default();
                Err(Status::not_found(format!(
                    "there is no {kind} {name:.128?}{place}; `bellows {kind} ls` lists them"
                )))
            }
            (None, _) => {
                let tenants =
                    Vec::from_iter(found.iter().filter_map(|one| one.tenant()).collect::<BTreeSet<_>>()).join(", ");
                Err(Status::invalid_argument(format!(
                    "the tenants {tenants} all have the name {name}; choose one with --tenant"
                )))
            }
        }
    }
}
