//! The certificates of an ingress, by host name.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use bellows_types::error_chain;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::certificate::{Certificate, CertificatePem};
use super::route_certificates::RouteCertificateStore;
use crate::threads::routes::RouteLog;

#[derive(Debug, Default)]
pub(crate) struct CertificateStore {
    /// From the agent's folder.
    own: RwLock<CertificateIndex>,
    pub(crate) routes: RouteCertificateStore,
}

/// Selects the certificate on one port: that of a route for the client's host on this port, the port's own, or one from the folder.
#[derive(Debug)]
pub(super) struct PortResolver {
    pub(super) store: Arc<CertificateStore>,
    pub(super) table: Arc<RouteLog>,
    pub(super) port: u16,
    pub(super) of_port: Option<Arc<CertifiedKey>>,
}

#[derive(Debug, Default)]
struct CertificateIndex {
    by_host: BTreeMap<String, Arc<CertifiedKey>>,
    default: Option<Arc<CertifiedKey>>,
}

impl CertificateStore {
    /// Replaces all certificates. If several name one host, the first serves it. Open connections keep theirs.
    pub(crate) fn replace(&self, certificates: &[CertificatePem]) {
        let mut index = CertificateIndex::default();
        for pem in certificates {
            match Certificate::parse(pem) {
                Ok(certificate) => index.add(&certificate, pem.is_default),
                Err(error) => tracing::error!(error = error_chain(&error), "invalid certificate: it is not used"),
            }
        }
        *self.own.write().unwrap_or_else(PoisonError::into_inner) = index;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.own.read().unwrap_or_else(PoisonError::into_inner).by_host.is_empty() && self.routes.is_empty()
    }

    fn find(&self, host: Option<&str>) -> Option<Arc<CertifiedKey>> {
        let index = self.own.read().unwrap_or_else(PoisonError::into_inner);
        let exact = |host: &str| index.by_host.get(&host.to_ascii_lowercase()).cloned();
        let wildcard = |host: &str| exact(&format!("*.{}", host.split_once('.')?.1));
        host.and_then(|host| exact(host).or_else(|| wildcard(host))).or_else(|| index.default.clone())
    }
}

impl CertificateIndex {
    fn add(&mut self, certificate: &Certificate, is_default: bool) {
        for host in &certificate.names {
            self.by_host.entry(host.clone()).or_insert_with(|| certificate.key.clone());
        }
        if is_default {
            self.default.get_or_insert_with(|| certificate.key.clone());
        }
    }
}

impl ResolvesServerCert for PortResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let of_host =
            |host: &str| self.store.routes.of_host(host).filter(|_| self.table.has_certificate(self.port, host));
        let host = hello.server_name();
        host.and_then(of_host).or_else(|| self.of_port.clone()).or_else(|| self.store.find(host))
    }
}
