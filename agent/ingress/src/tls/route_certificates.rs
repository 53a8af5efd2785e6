//! The certificates that the cluster provides for routes. Each serves only its route's host or port, whatever names it has.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use bellows_proto::node::RouteCertificate;
use bellows_types::error_chain;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

#[derive(Debug, Default)]
pub(crate) struct RouteCertificateStore(RwLock<RouteCertificateIndex>);

#[derive(Debug, Default)]
struct RouteCertificateIndex {
    by_host: BTreeMap<String, Arc<CertifiedKey>>,
    by_port: BTreeMap<u32, Arc<CertifiedKey>>,
    /// Parsing all keys at each change would delay the answers to the agent.
    by_digest: BTreeMap<Vec<u8>, Arc<CertifiedKey>>,
}

#[derive(Debug, thiserror::Error)]
enum RouteCertificateError {
    #[error("cannot parse its PEM")]
    Pem(#[from] pem::Error),
    #[error("cannot use its key")]
    Key(#[from] rustls::Error),
}

impl RouteCertificateStore {
    /// Open connections keep their certificates.
    pub(crate) fn replace(&self, certificates: &[RouteCertificate]) {
        let mut next = RouteCertificateIndex::default();
        for RouteCertificate { host, listen, digest, pem } in certificates {
            let known = self.read().by_digest.get(digest).or_else(|| next.by_digest.get(digest)).cloned();
            let key = match known.map_or_else(|| parse(pem), Ok) {
                Ok(key) => key,
                Err(error) => {
                    tracing::error!(
                        host,
                        listen,
                        error = error_chain(&error),
                        "the certificate of a route is not used"
                    );
                    continue;
                }
            };
            next.by_digest.insert(digest.clone(), key.clone());
            match host.is_empty() {
                true => next.by_port.insert(*listen, key),
                false => next.by_host.insert(host.clone(), key),
            };
        }
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = next;
    }

    /// `host` is in lower case, as rustls returns it.
    pub(super) fn of_host(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        self.read().by_host.get(host).cloned()
    }

    pub(super) fn of_port(&self, port: u16) -> Option<Arc<CertifiedKey>> {
        self.read().by_port.get(&port.into()).cloned()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.read().by_digest.is_empty()
    }

    fn read(&self) -> RwLockReadGuard<'_, RouteCertificateIndex> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Does not check the validity: the leader has, and this node's clock may be behind that of the authority.
fn parse(pem: &[u8]) -> Result<Arc<CertifiedKey>, RouteCertificateError> {
    let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>()?;
    let key = rustls::crypto::ring::sign::any_supported_type(&PrivateKeyDer::from_pem_slice(pem)?)?;
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}
