//! A certificate of this controller that is issued again when it is used after a third of its life, or under other names.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use bellows_types::Timestamp;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use super::authority::{AuthorityError, Identity};

type Issue = Box<dyn Fn(Vec<String>, Timestamp) -> Result<Identity, AuthorityError> + Send + Sync>;

pub(crate) struct RenewingCertificate {
    life: Duration,
    issue: Issue,
    latest: Mutex<Arc<CurrentCertificate>>,
}

pub(crate) struct CurrentCertificate {
    pub(crate) identity: Identity,
    names: Vec<String>,
    key: Arc<CertifiedKey>,
    /// By the wall clock, with which peers check it. The monotonic clock stands still while a machine is suspended.
    at: SystemTime,
}

impl RenewingCertificate {
    pub(crate) fn new(names: Vec<String>, life: Duration, issue: Issue) -> Result<Arc<Self>, AuthorityError> {
        Ok(Arc::new(Self { life, latest: Mutex::new(issue_now(&issue, names)?), issue }))
    }

    pub(crate) fn current(&self) -> Arc<CurrentCertificate> {
        self.with_name(None)
    }

    /// Adds a name under which clients reach this controller.
    pub(crate) fn with_name(&self, name: Option<&str>) -> Arc<CurrentCertificate> {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let added = name.map(str::to_owned).filter(|name| !latest.names.contains(name));
        if added.is_some() || latest.at.elapsed().is_ok_and(|age| age > self.life / 3) {
            match issue_now(&self.issue, latest.names.iter().cloned().chain(added).collect()) {
                Ok(issued) => *latest = issued,
                Err(error) => tracing::error!(error = bellows_types::error_chain(&error), "cannot renew a certificate"),
            }
        }
        latest.clone()
    }
}

fn issue_now(issue: &Issue, names: Vec<String>) -> Result<Arc<CurrentCertificate>, AuthorityError> {
    let identity = issue(names.clone(), crate::clock::wall_clock())?;
    let key = certified_key(&format!("{}{}", identity.certificate_pem, identity.key_pem))
        .map_err(AuthorityError::Unusable)?;
    Ok(Arc::new(CurrentCertificate { identity, names, key: Arc::new(key), at: SystemTime::now() }))
}

/// `pem` has the certificate chain and its key.
pub(crate) fn certified_key(pem: &str) -> io::Result<CertifiedKey> {
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(io::Error::other)?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| io::Error::other("it has no private key; append the key to the certificates"))?;
    CertifiedKey::from_der(chain, key, &bellows_client::crypto_provider()).map_err(io::Error::other)
}

impl ResolvesServerCert for RenewingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current().key.clone())
    }
}

impl std::fmt::Debug for RenewingCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RenewingCertificate")
    }
}
