//! The handshake before a start: refuses a rolling upgrade from a cluster that is too old, before anything is written.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellows_client::{Credential, connect_any, endpoint, mutual_tls, with_scheme};
use bellows_image::files::replace_file;
use bellows_proto::operator::node::Liveness;
use bellows_proto::operator::operator_client::OperatorClient;
use bellows_proto::operator::{ListMembersRequest, ListNodesRequest};
use bellows_types::feature_level::{self, PeerTooOld};
use tonic::Status;

use crate::peers::Peers;
use crate::state_dir::{CREDENTIAL, LEVEL};

/// A controller without a leader answers after 0.8 s.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the running controllers of this state folder's cluster about their members and nodes.
///
/// Passes if none answers, as after all were stopped. Each peer is checked again when it connects.
pub async fn check_running_cluster(state: &Path) -> Result<(), PeerTooOld> {
    // A cluster at the latest level has no older server.
    if std::fs::read_to_string(state.join(LEVEL)).is_ok_and(|level| level == feature_level::LATEST.to_string()) {
        return Ok(());
    }
    let answer = tokio::time::timeout(TIMEOUT, ask(state)).await;
    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))).unwrap_or_else(|status| {
        tracing::debug!(cause = status.message(), "the versions of the other servers are not known");
        Ok(())
    })
}

/// Notes when the cluster has reached the latest level, so that the next start waits for no handshake.
pub(crate) async fn record_level(peers: Arc<Peers>, state: PathBuf) {
    let mut changes = peers.changes();
    while !peers.group().stores_new_data() {
        if changes.changed().await.is_err() {
            return;
        }
    }
    let level = peers.group().feature_level.to_string();
    if let Err(error) = replace_file(&state.join(LEVEL), level.as_bytes(), 0o600) {
        tracing::warn!(%error, "cannot note the cluster's feature level; the next start asks the other controllers");
    }
}

async fn ask(state: &Path) -> Result<Result<(), PeerTooOld>, Status> {
    let unusable = |error: &dyn std::error::Error| Status::failed_precondition(error.to_string());
    let credential = Credential::load(&state.join(CREDENTIAL)).map_err(|error| unusable(&error))?;
    let tls = mutual_tls(&credential.authority_pem, &credential.certificate_pem, &credential.key_pem);
    let addresses = credential.members.iter().chain([&credential.controller]);
    let endpoints: Result<Vec<_>, _> = addresses.map(|address| endpoint(&with_scheme(address), tls.clone())).collect();
    let (_, channel) = connect_any(&endpoints.map_err(|error| unusable(&error))?).await?;
    let mut client = OperatorClient::new(channel).max_decoding_message_size(usize::MAX);

    let group = client.list_members(ListMembersRequest {}).await?.into_inner();
    let mut running = group.members.iter().filter(|member| member.reachable);
    let of_members = running
        .try_for_each(|member| feature_level::check(&format!("controller m{}", member.id), member.feature_level));
    // Only a leader knows the agents, and one of this version accepts none that is too old.
    let has_old_leader =
        group.members.iter().any(|one| one.role == "leader" && one.feature_level < feature_level::LATEST);
    if of_members.is_err() || !has_old_leader {
        return Ok(of_members);
    }
    let nodes = client.list_nodes(ListNodesRequest {}).await?.into_inner().nodes;
    Ok(nodes.iter().filter(|node| node.liveness() == Liveness::Up).try_for_each(|node| {
        feature_level::check(&format!("the agent of node {}", node.name), feature_level::of_peer(0, &node.version))
    }))
}
