//! Every gRPC call passes here before its message is read, also those that the HTTP API makes.
//!
//! The member that a client reaches limits its rate. The leader decides whether it may call, because a follower's list of accounts may be old.

mod audit;
mod bodies;
mod forward;
mod origin;
mod pacing;
mod rules;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

pub(crate) use audit::{AuditEntry, credential_label, is_refusal, spread_audit_records};
use bellows_client::{EXPIRY_WARNING_MS, WARNING_HEADER, handshake};
use bellows_core::model::access::Account;
use bellows_core::model::grant::{AccessAction, AccessTarget};
use bellows_types::Timestamp;
pub(super) use bodies::revoked;
use bodies::{InterruptibleBody, counted, until_stopped};
pub(super) use forward::find_leader;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderValue, Request, Response};
pub(super) use origin::{CallOrigin, FORWARDED_HEADER};
use pacing::PacedCall;
pub(crate) use pacing::Pacer;
use rules::{Audience, MethodRule};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::{Service, ServiceExt};

use crate::api::bootstrap::{DOWNLOAD_PATH, download};
use crate::auth::{ApiCall, AuditNotes, Caller, CallerConnection, connection_of, member_of, node_of};
use crate::services::Services;
use crate::status::status_of_refusal;

/// In calls, for the rate limit.
const MONITORING_COST: u32 = 5;
pub(crate) const REPLICA_METRICS_PATH: &str = "/replica-metrics";
/// Prometheus makes one such request for each replica.
const REPLICA_METRICS_COST: u32 = 1;

#[derive(Clone)]
pub(crate) struct Gate {
    pub(super) routes: Routes,
    pub(super) services: Arc<Services>,
}

impl Service<Request<Body>> for Gate {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let gate = self.clone();
        Box::pin(async move { Ok(gate.pass(request).await.unwrap_or_else(Status::into_http)) })
    }
}

struct GatedCall {
    method: String,
    /// `None` for a method that this version lacks.
    rule: Option<MethodRule>,
    origin: CallOrigin,
}

impl GatedCall {
    fn rule(&self) -> MethodRule {
        self.rule.unwrap_or(rules::UNKNOWN)
    }
}

impl Gate {
    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    async fn pass(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        if head.uri.path().starts_with(DOWNLOAD_PATH) {
            return Ok(download(&self.services, &head).await);
        }
        let connection = connection_of(&head.extensions)?.clone();
        if head.uri.path() == handshake::PATH && connection.holder().is_some() {
            return Ok(handshake::answer(&head.headers));
        }
        let (service, method) =
            head.uri.path().strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
        let mut call = GatedCall {
            method: method.to_owned(),
            rule: rules::rule(service, method),
            origin: CallOrigin::of(&connection),
        };
        let rule = call.rule();
        let identified =
            call.origin.read(&self.services, &connection, &head).and_then(|()| check_audience(&call, &head));
        let is_server = identified.is_ok() && matches!(connection.holder(), Some(Caller::Node(_) | Caller::Member(_)));
        let paced = if is_server { None } else { self.services.pace(&call.origin, &connection, rule.cost).await? };
        if let Some((paced, bellows_http::HttpBodyBytes(bytes))) = paced.as_ref().zip(head.extensions.get()) {
            paced.charge_bytes(*bytes);
        }
        let answer = match identified {
            Ok(()) => self.answer(&call, head, counted(body, paced.clone(), rule.is_stream)).await,
            Err(status) => {
                AuditEntry::new(&self.services, &call.origin, &call.method).end(Some(&status));
                Err(status)
            }
        };
        let mut response = answer.unwrap_or_else(Status::into_http);
        match error_of(&response) {
            Some(status) if is_refusal(&status) || rule.audience == Audience::Joining => {
                paced.iter().for_each(|paced| paced.charge_refusal())
            }
            _ => {
                if let Ok(account) = self.services.valid_account(&call.origin) {
                    forward::name_members(&self.services, &mut response);
                    announce_expiry(&account, self.services.clock.now(), &mut response);
                }
            }
        }
        Ok(response.map(|body| counted(body, paced, rule.is_stream)))
    }

    async fn answer(&self, call: &GatedCall, mut head: Parts, body: Body) -> Result<Response<Body>, Status> {
        if matches!(call.rule().audience, Audience::Accounts | Audience::ClusterAccounts | Audience::Joining)
            && let Some((leader, calls)) =
                forward::route(&self.services, &call.method, call.origin.is_forwarded).await?
        {
            call.origin.write(&mut head.headers)?;
            let channel = match call.rule().is_stream {
                true => connection_of(&head.extensions)?.upstream.channel(&calls.endpoint),
                false => calls.shared,
            };
            let response = forward::forward(&self.services, leader, channel, Request::from_parts(head, body)).await?;
            return Ok(
                response.map(|body| if call.rule().is_stream { until_stopped(&self.services, body) } else { body })
            );
        }
        let mut entry = AuditEntry::new(&self.services, &call.origin, &call.method);
        entry.is_audited = call.rule().is_audited;
        let response = self.serve(call, entry.notes.clone(), head, body).await.unwrap_or_else(Status::into_http);
        entry.end(error_of(&response).as_ref());
        Ok(response)
    }

    async fn serve(
        &self,
        call: &GatedCall,
        notes: AuditNotes,
        mut head: Parts,
        mut body: Body,
    ) -> Result<Response<Body>, Status> {
        let rule = call.rule();
        let is_account = call.origin.account().is_ok();
        // Before the authorization, so that they notice each later change of the role.
        let revocation = || call.origin.caller.clone().map(|caller| revoked(&self.services, caller));
        // A client could also hold back the only message of a call until after its revocation.
        let ends_request = (is_account || rule.is_stream).then(revocation).flatten();
        let ends_response = rule.is_stream.then(revocation).flatten();
        if is_account {
            head.extensions.insert(self.authorize(call, notes.clone())?);
        }
        call.rule.ok_or_else(|| Status::unimplemented("this controller has no such method"))?;
        head.extensions.insert(notes);
        if let Some(revoked) = ends_request {
            body = InterruptibleBody::wrap(body, revoked, false);
        }
        let Ok(response) = self.routes.clone().oneshot(Request::from_parts(head, body)).await;
        Ok(match ends_response {
            Some(revoked) => response.map(|body| InterruptibleBody::wrap(body, revoked, true)),
            None => response,
        })
    }

    fn authorize(&self, call: &GatedCall, notes: AuditNotes) -> Result<ApiCall, Status> {
        let account = self.services.valid_account(&call.origin)?;
        let action = call.rule().action_for(&account.grant);
        let checked = match call.rule().audience {
            Audience::ClusterAccounts => account.check(action, AccessTarget::Cluster),
            _ => account.check_action(action),
        };
        checked.map(|()| ApiCall::new(account, action, notes)).map_err(|refusal| status_of_refusal(&refusal))
    }
}

/// Checks what needs no state: that the caller is of the right kind.
fn check_audience(call: &GatedCall, head: &Parts) -> Result<(), Status> {
    match call.rule().audience {
        Audience::Joining | Audience::Renewing => Ok(()),
        Audience::Nodes => node_of(&head.extensions).map(drop),
        Audience::Members => member_of(&head.extensions).map(drop),
        Audience::Authenticated if call.origin.caller.is_some() => Ok(()),
        Audience::Authenticated | Audience::Accounts | Audience::ClusterAccounts => call.origin.account().map(drop),
    }
}

/// Adds a warning for the client to print, if its account expires soon.
fn announce_expiry(account: &Account, now: Timestamp, response: &mut Response<Body>) {
    let Some(end) = account.expires.filter(|end| (*end - now).0 < EXPIRY_WARNING_MS) else { return };
    let actor = if account.is_token { "its creator" } else { "an admin" };
    let text =
        format!("{} expires at {}; ask {actor} to run `{}`", account.full_name(), end.utc(), account.renewal_command());
    // Admission allows only ASCII in names.
    if let Ok(value) = HeaderValue::try_from(text) {
        response.headers_mut().entry(WARNING_HEADER).or_insert(value);
    }
}

/// A call that fails before its first message has its status in the headers.
fn error_of(response: &Response<Body>) -> Option<Status> {
    Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok)
}

impl Services {
    /// Returns the caller's account as this member knows it.
    pub(super) fn valid_account(&self, origin: &CallOrigin) -> Result<Account, Status> {
        self.driver.access().authenticate(origin.account()?, self.clock.now())
    }

    async fn pace(
        &self,
        origin: &CallOrigin,
        connection: &CallerConnection,
        cost: u32,
    ) -> Result<Option<Arc<PacedCall>>, Status> {
        let account = self.valid_account(origin).inspect(|_| connection.slot.release()).ok();
        let admitted = self.pacer.admit(account.as_ref(), connection.address, cost).await;
        // An HTTP/2 connection can open any number of further calls.
        admitted.inspect_err(|_| {
            if !connection.is_http {
                connection.slot.close()
            }
        })
    }

    /// Checks a request for `/metrics` or `/targets`. Each member decides that itself, so that it can be monitored without a leader.
    pub(crate) async fn authorize_monitoring(&self, head: &Parts) -> Result<(), Status> {
        if !self.driver.access().state.settings.require_metrics_token {
            return Ok(());
        }
        let connection = connection_of(&head.extensions)?;
        let mut origin = CallOrigin::of(connection);
        let identified = origin.read(self, connection, head);
        let cost = if head.uri.path() == REPLICA_METRICS_PATH { REPLICA_METRICS_COST } else { MONITORING_COST };
        let _open = self.pace(&origin, connection, cost).await?;
        let account = identified.and_then(|()| self.valid_account(&origin));
        let checked = account.and_then(|account| {
            ApiCall::new(account, AccessAction::Monitor, AuditNotes::default()).check(AccessTarget::Cluster)
        });
        AuditEntry::new(self, &origin, head.uri.path()).end(checked.as_ref().err());
        checked
    }
}
