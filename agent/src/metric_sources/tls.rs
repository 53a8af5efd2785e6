//! TLS to the source of a metric.

use std::sync::{Arc, LazyLock};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::SourceResult;

static NODE_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    found.errors.iter().for_each(|error| tracing::warn!(%error, "cannot read a root certificate of this node"));
    Arc::new(store_of(found.certs))
});

fn store_of(certificates: Vec<CertificateDer<'_>>) -> RootCertStore {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(certificates);
    store
}

/// Trusts only the certificates in `ca_pem`, if that is given.
pub(super) async fn handshake(
    stream: TcpStream,
    host: &str,
    ca_pem: Option<&str>,
) -> SourceResult<TlsStream<TcpStream>> {
    let roots = match ca_pem.map(|pem| store_of(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect())) {
        Some(own) if own.is_empty() => return Err("the secret in `ca` holds no certificate in PEM".to_owned()),
        Some(own) => Arc::new(own),
        None => NODE_ROOTS.clone(),
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    let connector = TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
    let name = ServerName::try_from(host.to_owned()).map_err(|error| format!("{host}: {error}"))?;
    connector
        .connect(name, stream)
        .await
        .map_err(|error| format!("TLS with {host} has failed: {error}{}", advice(&error, ca_pem.is_some())))
}

fn advice(error: &std::io::Error, has_ca: bool) -> &'static str {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) if has_ca => {
            "; `ca` does not hold the authority of its certificate"
        }
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => "; a private authority needs `ca`",
        // rustls has no variant for this.
        Some(Error::InvalidCertificate(CertificateError::Other(other)))
            if other.to_string().contains("CaUsedAsEndEntity") =>
        {
            "; make its self-signed certificate with `-addext basicConstraints=critical,CA:FALSE`, and give that as `ca`"
        }
        Some(Error::InvalidCertificate(CertificateError::Other(other)))
            if other.to_string().contains("UnsupportedCertVersion") =>
        {
            "; its certificate needs a `subjectAltName`, which makes it X.509 version 3"
        }
        Some(Error::InvalidMessage(_)) => "; check that this port speaks TLS",
        _ => "",
    }
}
