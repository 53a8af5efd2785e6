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
    let builder = ClientConfig::builder_with_provider(Arc::new(bellows_client::crypto_provider()));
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

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    async fn socket_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let client = TcpStream::connect(listener.local_addr().expect("it is bound")).await.expect("it listens");
        (client, listener.accept().await.expect("a client waits").0)
    }

    async fn error_for(certificate: Vec<u8>, key: &KeyPair, ca_pem: Option<&str>) -> String {
        let provider = Arc::new(bellows_client::crypto_provider());
        let key = provider.key_provider.load_private_key(PrivatePkcs8KeyDer::from(key.serialize_der()).into());
        let served = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.into()], key.expect("a valid key")));
        let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.expect("ring has them").with_no_client_auth().with_cert_resolver(Arc::new(served));
        let (client, server) = socket_pair().await;
        let accept = tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(server);
        tokio::join!(handshake(client, "queue", ca_pem), accept).0.expect_err("the certificate is refused")
    }

    #[tokio::test]
    async fn a_refused_certificate_comes_with_advice() {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(["queue".to_owned()]).expect("a valid name");
        let leaf = params.self_signed(&key).expect("it is signed").der().to_vec();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, "authority");
        let authority = params.self_signed(&key).expect("it is signed");
        let pem = authority.pem();
        let mut version_1 = leaf.clone();
        let version_field = leaf.windows(5).position(|bytes| bytes == [0xa0, 3, 2, 1, 2]).expect("it is version 3");
        version_1[version_field + 4] = 0;
        for (certificate, ca_pem, advice) in [
            (leaf.clone(), None, "a private authority needs `ca`"),
            (leaf, Some(&*pem), "`ca` does not hold the authority"),
            (authority.der().to_vec(), Some(&*pem), "CA:FALSE"),
            (version_1, Some(&*pem), "X.509 version 3"),
        ] {
            let error = error_for(certificate, &key, ca_pem).await;
            assert!(error.contains(advice), "{error}");
        }
    }

    #[tokio::test]
    async fn a_port_without_tls_comes_with_advice() {
        let (client, mut server) = socket_pair().await;
        server.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("it is connected");
        let error = handshake(client, "queue", None).await.expect_err("it is not TLS");
        assert!(error.contains("check that this port speaks TLS"), "{error}");
    }
}
