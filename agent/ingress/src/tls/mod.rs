//! TLS connections of clients. `certificate` reads a certificate with its key, `store` a directory of them, `connection` is a TLS stream.
//!
//! The ingress does not request certificates from an authority: other tools put them into the directory.

mod certificate;
mod connection;
mod store;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellows_proto::node::IngressCertificate;
use rustls::ServerConfig;
use tokio_rustls::TlsAcceptor;

pub use certificate::TlsError;
pub(super) use connection::TlsConnection;
use store::CertificateStore;

#[derive(Debug, Clone)]
pub struct TlsConfig {
    /// Ports of routes that name none.
    pub shared_ports: Vec<u16>,
    /// Contains NAME.crt and NAME.key for each certificate, in PEM.
    pub directory: PathBuf,
    /// NAME of the certificate for clients that send no host name or an unknown one. Not needed if there is only one certificate.
    pub default: Option<String>,
}

/// Interval at which the directory is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Tls {
    /// Negotiates the version of HTTP.
    pub(super) http: TlsAcceptor,
    /// For raw TCP: negotiates no protocol.
    pub(super) raw: TlsAcceptor,
    pub(super) shared_ports: Vec<u16>,
    certificates: Arc<CertificateStore>,
}

impl Tls {
    /// Reads all certificates. Fails if none is valid; later changes never fail.
    pub(super) fn new(config: &TlsConfig) -> Result<Self, TlsError> {
        let certificates = Arc::new(CertificateStore::read(&config.directory, config.default.clone())?);
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(TlsError::Setup)?
            .with_no_client_auth()
            .with_cert_resolver(certificates.clone());
        server.ticketer = rustls::crypto::ring::Ticketer::new().map_err(TlsError::Setup)?;
        let raw = TlsAcceptor::from(Arc::new(server.clone()));
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let http = TlsAcceptor::from(Arc::new(server));
        Ok(Self { http, raw, shared_ports: config.shared_ports.clone(), certificates })
    }

    pub(super) fn first_certificate_to_end(&self) -> Option<IngressCertificate> {
        self.certificates.first_to_end()
    }

    /// Applies changes of the files for as long as the ingress runs. Open connections keep their certificate.
    pub(super) async fn reload_certificates(self: Arc<Self>) {
        let mut interval = tokio::time::interval(RELOAD_INTERVAL);
        loop {
            interval.tick().await;
            let certificates = self.certificates.clone();
            if tokio::task::spawn_blocking(move || certificates.reload()).await.is_err() {
                tracing::error!("the task that reloads certificates panicked");
            }
        }
    }
}
