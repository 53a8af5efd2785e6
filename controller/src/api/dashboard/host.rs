//! Serves the dashboard's requests on any controller, and checks their visitors on the leader.

use std::net::IpAddr;

use bellows_core::input::Requester;
use bellows_core::model::access::{Account, FIRST_ADMIN};
use bellows_core::model::grant::{AccessAction, AccessRole};
use bellows_dashboard::{Overview, PageHost, render_on_leader, render_without_leader};
use bellows_proto::member::members_client::MembersClient;
use bellows_proto::member::{PageContent, PageRequest};
use bellows_proto::operator::Event;
use tokio::sync::watch;
use tonic::Status;

use super::source::VisitorSource;
use crate::api::gate::{AuditEntry, CallOrigin, find_leader, revoked};
use crate::auth::{ApiCall, AuditNotes, Caller};
use crate::diagnosis::last_log_line;
use crate::services::Services;

/// In calls, for the rate limit.
const PAGE_COST: u32 = 4;

#[tonic::async_trait]
impl PageHost for Services {
    async fn wait_for_turn(&self, account: Option<&str>, address: IpAddr) -> Result<(), Status> {
        let access = self.driver.access();
        if account.is_none() && !access.state.settings.require_login {
            return Ok(());
        }
        let account = account.and_then(|id| access.authenticate(id, self.clock.now()).ok());
        self.pacer.admit(account.as_ref(), address, PAGE_COST).await.map(drop)
    }

    async fn page(&self, request: PageRequest) -> Result<PageContent, Status> {
        match find_leader(self).await {
            Ok(None) => self.render_page(request).await,
            Ok(Some((_, leader))) => Ok(MembersClient::new(leader.shared).page(request).await?.into_inner()),
            Err(status) if request.is_action => Err(status),
            Err(status) => {
                let source = self.page_source(&origin_of(&request), AuditNotes::default()).map_err(|refusal| {
                    let advice =
                        "A log-in needs a leader, and there is none: check the controllers with `bellows member ls`";
                    Status::new(refusal.code(), format!("{}. {advice}", refusal.message()))
                })?;
                render_without_leader(&source, request, status.message()).await
            }
        }
    }

    fn unique_name(&self) -> String {
        format!("{:.8}-{}", self.identity.authority.fingerprint(), self.peers.id)
    }

    fn account_of_login(&self, token: &[u8]) -> Option<Account> {
        self.driver.access().authenticate(&self.check_login(token)?, self.clock.now()).ok()
    }

    async fn access_ended(&self, account: Option<&str>) {
        match account {
            Some(id) => drop(revoked(self, Caller::Account(id.to_owned())).await),
            // An error means that the controller has stopped, which also ends the access.
            None => drop(self.driver.access_changes().wait_for(|access| access.state.settings.require_login).await),
        }
    }

    async fn overview(&self, with_logs: bool) -> Result<Overview, Status> {
        let mut overview = self.driver.overview().await?;
        // All readers get the same data, and some accounts may not read logs.
        if with_logs && !self.driver.access().state.settings.require_login {
            last_log_line::add_last_log_lines(&self.driver, &self.calls, &mut overview.apps).await;
        }
        Ok(overview)
    }

    fn events_after(&self, sequence: u64) -> Vec<Event> {
        self.history.events(sequence)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.driver.changes()
    }

    async fn stopped(&self) {
        self.driver.stopped().await;
    }
}

fn origin_of(request: &PageRequest) -> CallOrigin {
    let account = request.account.clone().or_else(|| (!request.operator.is_empty()).then(|| FIRST_ADMIN.to_owned()));
    CallOrigin {
        caller: account.map(Caller::Account),
        address: request.address.clone(),
        via: "dashboard",
        is_forwarded: false,
    }
}

impl Services {
    pub(crate) async fn render_page(&self, request: PageRequest) -> Result<PageContent, Status> {
        let origin = origin_of(&request);
        let mut entry = AuditEntry::new(self, &origin, &request.path);
        entry.is_audited = request.is_action;
        let rendered =
            async { render_on_leader(&self.page_source(&origin, entry.notes.clone())?, request).await }.await;
        // Every visitor is asked to log in first, which is no refusal worth a record.
        if origin.caller.is_some() {
            entry.end(rendered.as_ref().err());
        }
        rendered
    }

    fn page_source(&self, origin: &CallOrigin, notes: AuditNotes) -> Result<VisitorSource<'_>, Status> {
        let account = match origin.caller {
            Some(_) => self.valid_account(origin)?,
            None if self.driver.access().state.settings.require_login => {
                return Err(Status::unauthenticated("this page needs a log-in: run `bellows dashboard`"));
            }
            None => Account::built_in("a visitor", AccessRole::Viewer),
        };
        let requester =
            Requester::Account { id: account.id.clone(), name: format!("{} in the dashboard", account.full_name()) };
        Ok(VisitorSource {
            services: self,
            by: ApiCall { requester, ..ApiCall::new(account, AccessAction::Read, notes) },
        })
    }
}
