//! Where a call comes from, and how a follower tells that to the leader.

use http::request::Parts;
use http::{HeaderMap, HeaderValue};
use tonic::Status;

use crate::auth::{Caller, CallerConnection, bearer_account, member_of};
use crate::services::Services;

/// Marks a forwarded call.
pub(crate) const FORWARDED_HEADER: &str = "bellows-forwarded-for";
/// `VIA ADDRESS [ACCOUNT]`.
const ORIGIN_HEADER: &str = "bellows-origin";

#[derive(Clone)]
pub(crate) struct CallOrigin {
    /// The holder of the token or the certificate. An account may be unknown or revoked.
    pub(crate) caller: Option<Caller>,
    pub(crate) address: String,
    /// See `AuditRecord::via`.
    pub(crate) via: &'static str,
    pub(crate) is_forwarded: bool,
}

impl CallOrigin {
    pub(crate) fn of(connection: &CallerConnection) -> Self {
        let via = if connection.is_http { "http" } else { "grpc" };
        Self { caller: connection.holder().cloned(), address: connection.address.to_string(), via, is_forwarded: false }
    }

    /// Takes in the request's token, or what a follower says about its client.
    pub(crate) fn read(
        &mut self,
        services: &Services,
        connection: &CallerConnection,
        head: &Parts,
    ) -> Result<(), Status> {
        if !head.headers.contains_key(FORWARDED_HEADER) {
            self.caller = bearer_account(&head.headers, connection)?.map(Caller::Account).or(self.caller.take());
            return Ok(());
        }
        let (id, key) = member_of(&head.extensions)?;
        services.peers.require_member(id, &key)?;
        let mut words =
            head.headers.get(ORIGIN_HEADER).and_then(|text| text.to_str().ok()).unwrap_or_default().split(' ');
        self.via = if words.next() == Some("http") { "http" } else { "grpc" };
        self.address = words.next().unwrap_or(&self.address).to_owned();
        self.caller = words.next().map(|id| Caller::Account(id.to_owned()));
        self.is_forwarded = true;
        Ok(())
    }

    pub(super) fn write(&self, headers: &mut HeaderMap) -> Result<(), Status> {
        let value = |text: &str| HeaderValue::try_from(text).map_err(|error| Status::internal(error.to_string()));
        let account = self.account().unwrap_or_default();
        headers.remove(http::header::AUTHORIZATION);
        headers.insert(FORWARDED_HEADER, HeaderValue::from_static(""));
        headers.insert(ORIGIN_HEADER, value(format!("{} {} {account}", self.via, self.address).trim_end())?);
        Ok(())
    }

    /// Returns the id of the caller's account.
    pub(crate) fn account(&self) -> Result<&str, Status> {
        match &self.caller {
            Some(Caller::Account(id)) => Ok(id),
            Some(other) => {
                Err(Status::permission_denied(format!("{} is not an operator; use a user's credential", other.name())))
            }
            None if self.via == "grpc" => Err(Status::unauthenticated(
                "this API call requires a client certificate or a token; use a credential file, or one from `bellows api-token create`",
            )),
            None => Err(Status::unauthenticated(
                "this request requires the header `Authorization: Bearer TOKEN`, with a token from `bellows api-token create`",
            )),
        }
    }
}
