//! Holds the opened certificates and the challenges that the leader has published. The stream of each node follows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellows_core::state::certificates::{PublishedCertificates, SealedCertificate};
use bellows_core::task::HttpChallenge;
use bellows_proto::node::{AcmeChallenge, CertificatesUpdate, RouteCertificate};
use bellows_types::app::CertificateScope;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use crate::cluster_key::ClusterKey;

#[derive(Clone, Default)]
pub(crate) struct CertificateHub(watch::Sender<Option<Publication>>);

/// Exists while this controller leads.
#[derive(Clone, Default)]
pub(crate) struct Publication {
    /// `None`: the nodes keep what they have.
    certificates: Arc<BTreeMap<CertificateScope, Option<Arc<OpenedCertificate>>>>,
    challenges: Vec<AcmeChallenge>,
    challenges_version: u64,
}

struct OpenedCertificate {
    source: SealedCertificate,
    wire: RouteCertificate,
}

/// What one node has.
pub(crate) struct HeldCertificates {
    digests: BTreeMap<CertificateScope, Vec<u8>>,
    challenges_version: u64,
}

impl CertificateHub {
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Publication>> {
        self.0.subscribe()
    }

    /// Opens only the certificates that have changed.
    pub(crate) fn set_certificates(&self, published: PublishedCertificates, key: &ClusterKey) {
        let before = self.0.borrow().clone().unwrap_or_default();
        let entry = |(scope, sealed): (CertificateScope, Option<SealedCertificate>)| {
            let known = before.certificates.get(&scope).cloned().flatten();
            let known = known.filter(|known| Some(&known.source) == sealed.as_ref());
            let opened = known.or_else(|| open(&scope, sealed?, key));
            (scope, opened)
        };
        let certificates = Arc::new(published.into_iter().map(entry).collect());
        self.0.send_replace(Some(Publication { certificates, ..before }));
    }

    pub(crate) fn set_challenges(&self, version: u64, challenges: Vec<HttpChallenge>) {
        let wire = |HttpChallenge { host, token, key_authorization }| AcmeChallenge { host, token, key_authorization };
        self.0.send_modify(|publication| {
            if let Some(publication) = publication {
                publication.challenges = challenges.into_iter().map(wire).collect();
                publication.challenges_version = version;
            }
        });
    }

    /// Ends the streams, because this controller no longer leads.
    pub(crate) fn clear(&self) {
        self.0.send_replace(None);
    }
}

fn open(scope: &CertificateScope, source: SealedCertificate, key: &ClusterKey) -> Option<Arc<OpenedCertificate>> {
    let Some(pem) = key.unseal(&source.purpose, &source.sealed) else {
        tracing::error!(%scope, "a certificate was sealed with another cluster.key, and is not served; restore that file");
        return None;
    };
    let pem = super::pem::normalise(&pem);
    let wire = RouteCertificate { digest: Sha256::digest(&pem).to_vec(), pem, ..scope.into() };
    Some(Arc::new(OpenedCertificate { source, wire }))
}

impl HeldCertificates {
    /// The first update always has the challenges, because the node may still answer those of an earlier leader.
    pub(crate) fn new(digests: BTreeMap<CertificateScope, Vec<u8>>) -> Self {
        Self { digests, challenges_version: u64::MAX }
    }

    /// Returns what the node lacks, and notes that it has it.
    pub(crate) fn catch_up(&mut self, publication: &Publication) -> Option<CertificatesUpdate> {
        let Publication { certificates, challenges, challenges_version } = publication;
        let gone = self.digests.keys().filter(|scope| !certificates.contains_key(scope));
        let mut changed: Vec<RouteCertificate> = gone.map(Into::into).collect();
        self.digests.retain(|scope, _| certificates.contains_key(scope));
        for (scope, opened) in certificates.iter() {
            if let Some(opened) = opened.as_ref().filter(|opened| self.digests.get(scope) != Some(&opened.wire.digest))
            {
                self.digests.insert(scope.clone(), opened.wire.digest.clone());
                changed.push(opened.wire.clone());
            }
        }
        let has_challenges =
            std::mem::replace(&mut self.challenges_version, *challenges_version) == *challenges_version;
        (!changed.is_empty() || !has_challenges).then(|| CertificatesUpdate {
            changed,
            challenges: challenges.clone(),
            challenges_version: *challenges_version,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_only_what_it_lacks_and_keeps_what_the_leader_lacks() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (key, hub) = (ClusterKey::open(&dir.path().join("key")).expect("writable"), CertificateHub::default());
        let host = |name: &str| CertificateScope::Host(name.to_owned());
        let sealed =
            |pem: &str| Some(SealedCertificate { purpose: "p".to_owned(), sealed: key.seal("p", pem.as_bytes()) });
        let old = ["same", "renewed", "pending", "gone"].map(|name| (host(name), Sha256::digest("old").to_vec()));
        let mut held = HeldCertificates::new(old.into());
        let published =
            [("same", sealed("old")), ("renewed", sealed("new")), ("pending", None), ("added", sealed("new"))];
        hub.set_certificates(published.map(|(name, sealed)| (host(name), sealed)).into(), &key);
        let publication = hub.subscribe().borrow().clone().expect("published");

        let changed = held.catch_up(&publication).expect("there are changes").changed;
        let changed: Vec<_> = changed.iter().map(|one| (one.host.as_str(), &one.pem[..])).collect();
        assert_eq!(changed, [("gone", &b""[..]), ("added", b"new"), ("renewed", b"new")]);
        assert_eq!(held.catch_up(&publication), None);
    }
}
