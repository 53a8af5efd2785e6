//! Lets every member answer every call: followers forward to the leader, and the leader confirms with a quorum that it still leads.
//!
//! Calls are forwarded as HTTP/2 streams without decoding, so an older follower also forwards the methods of a newer leader.

use std::time::Duration;

use bellows_client::{LEADER_HEADER, MEMBERS_HEADER};
use http::{HeaderValue, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::peers::PeerCalls;
use crate::services::Services;

/// Most elections end within this time. After it, the client tries another member, because this one may be cut off.
const LEADER_TIMEOUT: Duration = Duration::from_millis(800);

/// Returns the leader if another member has to answer.
pub(super) async fn route(
    services: &Services,
    method: &str,
    is_forwarded: bool,
) -> Result<Option<(u64, PeerCalls)>, Status> {
    match find_leader(services).await {
        // These depend on no state but the log, or confirm the leadership by committing.
        Ok(None) if matches!(method, "Scale" | "RemoveApp" | "PutBlob" | "ListMembers") => Ok(None),
        Ok(None) => services.driver.confirm_leadership().await.map(|()| None),
        Ok(Some((id, _))) if is_forwarded => Err(Status::unavailable(format!(
            "m{id} at {} has just become the leader; retry",
            services.peers.address_of(id)
        ))),
        Err(_) if method == "ListMembers" => Ok(None),
        found => found,
    }
}

/// Waits for a leader to which this member is connected. Returns `None` if it leads itself.
pub(crate) async fn find_leader(services: &Services) -> Result<Option<(u64, PeerCalls)>, Status> {
    let (mut leader, mut connections) = (services.driver.leader(), services.peers.changes());
    let find = async {
        loop {
            let id = leader.borrow_and_update().map(|leader| leader.id);
            let remote = id.and_then(|id| Some((id, services.peers.calls(id)?)));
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
            "no leader: controller m{id} reaches {reachable} of {all} controllers. Check the others (`bellows member ls`), then retry"
        ))
    })
}

pub(super) async fn forward(
    services: &Services,
    id: u64,
    channel: Channel,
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
pub(super) fn name_members(services: &Services, response: &mut Response<Body>) {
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
