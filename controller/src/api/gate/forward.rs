//! Lets every member answer every call: followers forward to the leader, and the leader confirms with a quorum that it still leads.
//!
//! Calls are forwarded as HTTP/2 streams without decoding, so an older follower also forwards the methods of a newer leader.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use bellows_client::{LEADER_HEADER, MEMBERS_HEADER};
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

use super::Services;
use crate::auth::{Caller, caller_of, member_of, require_operator};

/// Marks a forwarded call. Its value is the operator's name in hexadecimal digits, or empty for a join.
pub(super) const FORWARDED_HEADER: &str = "bellows-forwarded-for";
/// Most elections end within this time. After it, the client tries another member, because this one may be cut off.
const LEADER_TIMEOUT: Duration = Duration::from_millis(800);

#[derive(Clone)]
pub(super) struct ToLeader<S> {
    pub(super) local: S,
    pub(super) services: Services,
}

impl<S: NamedService> NamedService for ToLeader<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for ToLeader<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self { local, services } = self.clone();
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            let route = route(&services, &mut head).await;
            let (is_operator, request) = (head.extensions.get::<Caller>().is_some(), Request::from_parts(head, body));
            let mut response = match route {
                Ok(None) => local.oneshot(request).await?,
                Ok(Some(leader)) => forward(&services, leader, request).await.unwrap_or_else(Status::into_http),
                Err(status) => status.into_http(),
            };
            if is_operator {
                name_members(&services, &mut response);
            }
            Ok(response)
        })
    }
}

/// Authenticates operators. Returns the leader if another member has to answer.
async fn route(services: &Services, head: &mut http::request::Parts) -> Result<Option<(u64, Channel)>, Status> {
    let (service, method) = head.uri.path().rsplit_once('/').unwrap_or_default();
    let mut name = String::new();
    if service.ends_with(".Operator") {
        name = operator_name(services, head)?;
        head.extensions.insert(Caller::Operator { name: name.clone() });
    } else if !matches!(method, "Join" | "JoinMember") {
        return Ok(None);
    }
    match find_leader(services).await {
        // These depend on no state but the log, or confirm the leadership by committing.
        Ok(None) if matches!(method, "Scale" | "RemoveApp" | "PutBlob" | "ListMembers") => Ok(None),
        Ok(None) => services.driver.confirm_leadership().await.map(|()| None),
        Ok(Some((id, _))) if head.headers.contains_key(FORWARDED_HEADER) => Err(Status::unavailable(format!(
            "m{id} at {} has just become the leader; retry",
            services.peers.address_of(id)
        ))),
        Ok(leader) => {
            head.headers.insert(FORWARDED_HEADER, hex::encode(name).parse().expect("digits are a valid value"));
            Ok(leader)
        }
        Err(_) if method == "ListMembers" => Ok(None),
        Err(status) => Err(status),
    }
}

fn operator_name(services: &Services, head: &http::request::Parts) -> Result<String, Status> {
    let Some(name) = head.headers.get(FORWARDED_HEADER) else { return require_operator(caller_of(&head.extensions)?) };
    let (id, key) = member_of(&head.extensions)?;
    services.peers.require_member(id, &key)?;
    let name = hex::decode(name).ok().and_then(|bytes| String::from_utf8(bytes).ok()).filter(|name| !name.is_empty());
    name.ok_or_else(|| Status::unauthenticated("the forwarded call names no operator"))
}

/// Waits for a leader to which this member is connected. Returns `None` if it leads itself.
pub(crate) async fn find_leader(services: &Services) -> Result<Option<(u64, Channel)>, Status> {
    let (mut leader, mut connections) = (services.driver.leader(), services.peers.changes());
    let find = async {
        loop {
            let id = leader.borrow_and_update().map(|leader| leader.id);
            let remote = id.and_then(|id| Some((id, services.peers.channel(id)?)));
            if remote.is_some() || id == Some(services.peers.id) {
                return remote;
            }
            tokio::select! {
                Ok(()) = leader.changed() => {}
                _ = connections.changed() => {}
            }
        }
    };
    tokio::time::timeout(LEADER_TIMEOUT, find).await.map_err(|_| {
        let (id, reachable, all) = (services.peers.id, services.peers.reachable().len(), services.peers.group().members.len().max(1));
        Status::unavailable(format!(
            "no leader: member m{id} reaches {reachable} of {all} controllers. Check the others (`bellows member list`), then retry"
        ))
    })
}

async fn forward(
    services: &Services,
    (id, channel): (u64, Channel),
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let mut leader = services.driver.leader();
    let cause = tokio::select! {
        biased;
        response = channel.oneshot(request) => match response {
            Ok(response) => return Ok(response),
            Err(_) => "the connection broke",
        },
        _ = leader.wait_for(|leader| leader.is_none_or(|leader| leader.id != id)) => "it no longer leads",
    };
    let address = services.peers.address_of(id);
    Err(Status::unavailable(format!(
        "the leader m{id} at {address} did not answer: {cause}. A change may still have been made"
    )))
}

/// A single controller names no leader: its clients may know it under another address than it does.
fn name_members(services: &Services, response: &mut Response<Body>) {
    let members = services.peers.addresses();
    let leader = services
        .driver
        .leader()
        .borrow()
        .filter(|_| members.len() > 1)
        .map(|leader| services.peers.address_of(leader.id));
    for (name, value) in [(LEADER_HEADER, leader.unwrap_or_default()), (MEMBERS_HEADER, members.join(","))] {
        if let Some(value) = HeaderValue::try_from(value).ok().filter(|value| !value.is_empty()) {
            response.headers_mut().entry(name).or_insert(value);
        }
    }
}
