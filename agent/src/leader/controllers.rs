//! The controllers' addresses: those of the flags, and those that the cluster has reported.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bellows_client::with_scheme;
use bellows_proto::node::MemberAddresses;
use bellows_types::error_chain;
use rand::seq::SliceRandom;
use tonic::Status;
use tonic::transport::{Channel, ClientTlsConfig};

use super::finder::{ControllerDirectory, connect_with};
use crate::identity::NodeIdentity;
use crate::state_dir::{read_if_exists, replace_file};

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

    /// Returns all addresses, those of the flags first and the leader's own last.
    pub(crate) fn in_order(&self) -> Vec<String> {
        let leader = self.advertised.lock().unwrap_or_else(PoisonError::into_inner).clone();
        [&self.configured[..], &self.reported(), leader.as_slice()].concat()
    }

    /// Connects to any controller, also if this node's certificate has expired.
    pub(crate) async fn connect_without_certificate(&self) -> Result<Channel, Status> {
        Ok(connect_with(&self.addresses(), &self.identity.tls_without_certificate(), |endpoint| endpoint).await?.1)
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

impl ControllerDirectory for ControllerList {
    fn addresses(&self) -> Vec<String> {
        let mut all = [&self.configured[..], &self.reported()].concat();
        all.sort();
        all.dedup();
        all.shuffle(&mut rand::rng());
        all
    }

    fn tls(&self) -> ClientTlsConfig {
        self.identity.tls()
    }

    async fn update(&self, members: &MemberAddresses) {
        self.store(&members.addresses).await;
        if !members.leader_address.is_empty() {
            *self.advertised.lock().unwrap_or_else(PoisonError::into_inner) = Some(members.leader_address.clone());
        }
    }
}
