//! The controllers' addresses: those of the flags, and those that the cluster has reported.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_agent_core::Fence;
use bellows_client::{connect_any, endpoint, with_scheme};
use bellows_proto::node::WatchMembersRequest;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_types::error_chain;
use rand::seq::SliceRandom;
use tonic::Status;
use tonic::transport::{Channel, ClientTlsConfig};

use crate::identity::NodeIdentity;
use crate::state_dir::{read_if_exists, replace_file};

const WATCH_AGAIN_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct ControllerList {
    configured: Vec<String>,
    reported: Mutex<Vec<String>>,
    /// The address that the leader gives for itself. A single controller reports no other.
    advertised: Mutex<Option<String>>,
    /// Keeps the reported ones for the next start.
    file: PathBuf,
    identity: NodeIdentity,
}

impl ControllerList {
    pub(crate) fn new(configured: Vec<String>, file: PathBuf, identity: NodeIdentity) -> Self {
        let stored = read_if_exists(&file).unwrap_or_else(|error| {
            tracing::warn!(error = error_chain(&error), "using only the controllers given with --controller");
            None
        });
        let reported = Mutex::new(stored.unwrap_or_default().lines().map(str::to_owned).collect());
        Self { configured, reported, advertised: Mutex::default(), file, identity }
    }

    /// Returns all addresses in random order, so that a member that is cut off from the others does not keep an agent.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut all = [&self.configured[..], &self.reported()].concat();
        all.sort();
        all.dedup();
        all.shuffle(&mut rand::rng());
        all
    }

    /// Returns all addresses, those of the flags first and the leader's own last.
    pub(crate) fn in_order(&self) -> Vec<String> {
        let leader = self.advertised.lock().unwrap_or_else(PoisonError::into_inner).clone();
        [&self.configured[..], &self.reported(), leader.as_slice()].concat()
    }

    /// Returns the first of these controllers that answers.
    pub(crate) async fn connect(&self, addresses: &[String]) -> Result<(String, Channel), Status> {
        connect_with(addresses, self.identity.tls()).await
    }

    /// Connects to any controller, also if this node's certificate has expired.
    pub(crate) async fn connect_without_certificate(&self) -> Result<Channel, Status> {
        Ok(connect_with(&self.addresses(), self.identity.tls_without_certificate()).await?.1)
    }

    /// Follows the list of controllers during a session, and returns the address of the next leader.
    ///
    /// It asks a follower, which learns of a new leader seconds before the connection to a powerless server times out.
    pub(crate) async fn next_leader(&self, session: Channel, fence: Fence) -> String {
        loop {
            match self.watch(session.clone(), fence).await {
                Ok(Some(leader)) => return leader,
                Ok(None) => {}
                Err(status) => tracing::debug!(cause = status.message(), "cannot watch the controllers; retrying"),
            }
            tokio::time::sleep(WATCH_AGAIN_AFTER).await;
        }
    }

    async fn watch(&self, leader: Channel, fence: Fence) -> Result<Option<String>, Status> {
        let open = async |channel| NodesClient::new(channel).watch_members(WatchMembersRequest {}).await;
        let mut updates = open(leader).await?.into_inner();
        let mut followers = Vec::new();
        while followers.is_empty() {
            let Some(update) = updates.message().await? else { return Ok(None) };
            self.store(&update.addresses).await;
            *self.advertised.lock().unwrap_or_else(PoisonError::into_inner) = Some(update.leader_address.clone());
            followers = update.addresses.into_iter().filter(|address| *address != update.leader_address).collect();
        }
        followers.shuffle(&mut rand::rng());
        let mut at_follower = open(self.connect(&followers).await?.1).await?.into_inner();
        loop {
            tokio::select! {
                update = updates.message() => match update? {
                    Some(update) => self.store(&update.addresses).await,
                    None => return Ok(None),
                },
                update = at_follower.message() => match update? {
                    Some(update) if update.fence.map(Fence::from) > Some(fence) => return Ok(Some(with_scheme(&update.leader_address))),
                    Some(_) => {}
                    None => return Ok(None),
                },
            }
        }
    }

    async fn store(&self, addresses: &[String]) {
        let addresses: Vec<String> = addresses.iter().map(|address| with_scheme(address)).collect();
        if addresses.is_empty() || std::mem::replace(&mut *self.reported(), addresses.clone()) == addresses {
            return;
        }
        let file = self.file.clone();
        if let Err(error) =
            bellows_registry::blocking(move || replace_file(&file, addresses.join("\n").as_bytes(), 0o600)).await
        {
            tracing::warn!(error = error_chain(&error), "cannot store the addresses of the controllers");
        }
    }

    fn reported(&self) -> MutexGuard<'_, Vec<String>> {
        self.reported.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn connect_with(addresses: &[String], tls: ClientTlsConfig) -> Result<(String, Channel), Status> {
    let endpoints: Result<Vec<_>, _> = addresses.iter().map(|address| endpoint(address, tls.clone())).collect();
    let (index, channel) = connect_any(&endpoints.map_err(|error| Status::unavailable(error.to_string()))?).await?;
    Ok((addresses[index].clone(), channel))
}
