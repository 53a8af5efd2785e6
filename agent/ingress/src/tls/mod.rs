//! TLS connections of clients. `certificate` parses a certificate with its key, `store` selects one for a client, and `connection` is a TLS
//! stream. The agent reads the certificates with `folder`, because the ingress can open no file. Those of `route_certificates` come from the leader.

mod certificate;
mod connection;
mod folder;
mod route_certificates;
mod store;

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::ResolvesServerCertUsingSni;
use tokio_rustls::TlsAcceptor;

pub use certificate::{CertificatePem, TlsError};
pub(super) use connection::TlsConnection;
pub use folder::{CertificateFolder, TlsConfig};
use store::{CertificateStore, PortResolver};

use crate::threads::routes::RouteLog;

pub(super) struct Tls {
    /// Without certificates and protocols, which [`Self::acceptor`] adds.
    server: ServerConfig,
    pub(super) shared_ports: Vec<u16>,
    /// Also those without TLS, whose routes the on-demand port serves.
    all_shared_ports: Vec<u16>,
    pub(super) certificates: Arc<CertificateStore>,
}

impl Tls {
    /// Begins without certificates.
    pub(super) fn new(shared_ports: Vec<u16>, all_shared_ports: Vec<u16>) -> Result<Self, TlsError> {
        let provider = Arc::new(crypto_provider());
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(TlsError::Setup)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
        server.ticketer = rustls::crypto::ring::Ticketer::new().map_err(TlsError::Setup)?;
        Ok(Self { server, shared_ports, all_shared_ports, certificates: Arc::default() })
    }

    /// Returns an acceptor that offers these ALPN protocols, with the certificates of this port's routes. A resolver does not learn the port
    /// otherwise.
    pub(super) fn acceptor(&self, protocols: &[&[u8]], port: u16, table: &Arc<RouteLog>) -> TlsAcceptor {
        // A route may name a shared port in `listen`. Its certificate must not serve the hosts of all other apps there.
        let of_port = self.certificates.routes.of_port(port).filter(|_| !self.all_shared_ports.contains(&port));
        let mut server = self.server.clone();
        server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        server.cert_resolver =
            Arc::new(PortResolver { store: self.certificates.clone(), table: table.clone(), port, of_port });
        TlsAcceptor::from(Arc::new(server))
    }
}

/// Returns the cryptography for TLS.
#[expect(deprecated, reason = "the provider with post-quantum key exchange, AWS-LC, is a large C library to build")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
