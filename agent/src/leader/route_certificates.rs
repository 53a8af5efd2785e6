//! Follows the leader's certificates of routes and its ACME challenges. The certificates are stored, for a start without a leader.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_proto::ingress::{AcmeChallenges, RouteCertificates};
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{CertificatesReport, CertificatesUpdate, RouteCertificate};
use bellows_registry::blocking;
use bellows_types::error_chain;
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::data_plane::DataPlane;
use crate::state_dir::replace_file;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Between two attempts to store the certificates on a disk that fails.
const STORE_RETRY: Duration = Duration::from_secs(60);
const MAX_MESSAGE_BYTES: usize = 128 << 20;

pub(crate) struct CertificateFollower {
    file: PathBuf,
    /// By host and port.
    held: BTreeMap<(String, u32), RouteCertificate>,
    is_unstored: bool,
}

impl CertificateFollower {
    /// Reads the stored certificates. Without a readable file, the node gets them from the leader.
    pub(crate) fn read(file: PathBuf) -> Self {
        let stored = std::fs::read(&file).and_then(|bytes| Ok(RouteCertificates::decode(&bytes[..])?));
        let mut follower = Self { file, held: BTreeMap::new(), is_unstored: false };
        match stored {
            Ok(stored) => follower.merge(stored.certificates),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %follower.file.display(), %error, "ignoring the stored certificates; the leader sends them again");
            }
        }
        follower
    }

    /// Takes the certificates of an ingress that has outlived the previous agent. The file may lack the latest.
    pub(crate) fn inherit(&mut self, mut served: RouteCertificates) {
        // The leader relies on the digests to notice what differs.
        served.certificates.iter_mut().for_each(|one| one.digest = Sha256::digest(&one.pem).to_vec());
        let stored = std::mem::take(&mut self.held);
        self.merge(served.certificates);
        self.is_unstored |= self.held != stored;
    }

    pub(crate) fn certificates(&self) -> RouteCertificates {
        RouteCertificates { certificates: self.held.values().cloned().collect() }
    }

    fn merge(&mut self, changed: Vec<RouteCertificate>) {
        for certificate in changed {
            let key = (certificate.host.clone(), certificate.listen);
            match certificate.pem.is_empty() {
                true => self.held.remove(&key),
                false => self.held.insert(key, certificate),
            };
        }
    }

    pub(crate) async fn follow(mut self, mut leader: watch::Receiver<Option<Channel>>, data_plane: DataPlane) {
        while let Ok(Some(channel)) = leader.wait_for(Option::is_some).await.map(|channel| channel.clone()) {
            let ended = tokio::select! {
                ended = self.receive(channel, &data_plane) => ended,
                _ = leader.changed() => continue,
            };
            tracing::debug!(?ended, "the stream of certificates has ended");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn receive(&mut self, channel: Channel, data_plane: &DataPlane) -> Result<(), Status> {
        let without_pem = |one: &RouteCertificate| RouteCertificate { pem: Vec::new(), ..one.clone() };
        let first = CertificatesReport { held: self.held.values().map(without_pem).collect(), challenges_version: 0 };
        let (reports, outbound) = mpsc::channel(1);
        reports.try_send(first).expect("a new channel has room for one message");
        let mut client = NodesClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let mut updates = client.watch_certificates(ReceiverStream::new(outbound)).await?.into_inner();
        loop {
            let update = tokio::select! {
                update = updates.message() => update?,
                () = tokio::time::sleep(STORE_RETRY), if self.is_unstored => {
                    self.store().await;
                    continue;
                }
            };
            let Some(update) = update else { return Ok(()) };
            let report = self.apply(update, data_plane).await;
            if let Some(report) = report
                && reports.send(report).await.is_err()
            {
                return Ok(());
            }
            self.store().await;
        }
    }

    /// Returns the confirmation of the challenges, if there are some and the ingress has them.
    async fn apply(&mut self, update: CertificatesUpdate, data_plane: &DataPlane) -> Option<CertificatesReport> {
        let CertificatesUpdate { changed, challenges, challenges_version } = update;
        let has_changed = !changed.is_empty();
        self.merge(changed);
        self.is_unstored |= has_changed;
        let certificates = has_changed.then(|| self.certificates());
        let data_plane = data_plane.clone();
        let is_confirmed = blocking(move || {
            certificates.into_iter().for_each(|certificates| data_plane.set_route_certificates(certificates));
            let has_challenges = !challenges.is_empty();
            data_plane.set_challenges(AcmeChallenges { challenges });
            has_challenges && data_plane.has_applied_all()
        });
        is_confirmed.await.then(|| CertificatesReport { held: Vec::new(), challenges_version })
    }

    async fn store(&mut self) {
        if self.is_unstored {
            let (file, bytes) = (self.file.clone(), self.certificates().encode_to_vec());
            self.is_unstored = !blocking(move || write(&file, &bytes)).await;
        }
    }
}

/// Returns whether it has succeeded.
fn write(file: &Path, bytes: &[u8]) -> bool {
    let written = replace_file(file, bytes, 0o600).inspect_err(|error| {
        tracing::warn!(
            error = error_chain(error),
            "cannot store the certificates; a restart without a controller uses older ones"
        );
    });
    written.is_ok()
}
