//! TLS between ingresses. Both ends show a certificate of a node of this cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::sync::watch;

/// A node's certificate and key, and the certificate authority of its cluster, in PEM.
#[derive(Clone)]
pub struct LinkIdentity {
    pub certificate_pem: String,
    pub key_pem: String,
    pub authority_pem: String,
}

impl std::fmt::Debug for LinkIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LinkIdentity")
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("cannot read this node's certificate, its key, or the certificate of its authority")]
    Pem(#[source] rustls_pki_types::pem::Error),
    #[error("cannot set up TLS between ingresses")]
    Tls(#[source] rustls::Error),
    #[error("the certificate of the cluster's authority cannot verify other nodes")]
    Authority(#[source] rustls::server::VerifierBuilderError),
}

/// Ids of removed nodes. They are never reused.
type RevokedNodes = watch::Sender<BTreeSet<u32>>;

/// TLS settings for accepting and opening links.
#[derive(Clone)]
pub(crate) struct LinkTls {
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    own: Arc<OwnCertificate>,
    revoked: Arc<RevokedNodes>,
}

impl LinkTls {
    pub(crate) fn new(identity: &LinkIdentity) -> Result<Self, LinkError> {
        let revoked = Arc::new(watch::channel(BTreeSet::new()).0);
        let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).map_err(LinkError::Pem)?;
        let own = CertifiedKey::from_der(certificates(&identity.certificate_pem)?, key, &crate::crypto_provider());
        let own = Arc::new(OwnCertificate(RwLock::new(Arc::new(own.map_err(LinkError::Tls)?))));
        let (server, client) = tls_configs(identity, own.clone(), revoked.clone())?;
        Ok(Self { server, client, own, revoked })
    }

    /// New links use this certificate, which must be for the same key. Open ones continue.
    pub(crate) fn renew(&self, certificate_pem: &str) -> Result<(), LinkError> {
        let renewed = CertifiedKey::new(certificates(certificate_pem)?, self.own.current().key.clone());
        renewed.keys_match().map_err(LinkError::Tls)?;
        *self.own.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(renewed);
        Ok(())
    }

    /// Rejects the certificates of these nodes from now on.
    pub(crate) fn revoke(&self, nodes: &[u32]) {
        self.revoked.send_if_modified(|revoked| {
            let before = revoked.len();
            revoked.extend(nodes);
            revoked.len() > before
        });
    }

    /// Waits until the node with these certificates is removed from the cluster.
    pub(super) async fn revoked(&self, certificates: Option<&[CertificateDer<'_>]>) {
        let node = certificates.and_then(|chain| node_of(chain.first()?));
        let Some(node) = node else { return };
        if self.revoked.subscribe().wait_for(|revoked| revoked.contains(&node)).await.is_err() {
            std::future::pending().await // cannot happen: `self` holds the sender
        }
    }
}

pub(super) fn to_owned(chain: &[CertificateDer<'_>]) -> Vec<CertificateDer<'static>> {
    chain.iter().map(|certificate| certificate.clone().into_owned()).collect()
}

#[derive(Debug)]
struct OwnCertificate(RwLock<Arc<CertifiedKey>>);

impl OwnCertificate {
    fn current(&self) -> Arc<CertifiedKey> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, LinkError> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(LinkError::Pem)
}

fn tls_configs(
    identity: &LinkIdentity,
    own: Arc<OwnCertificate>,
    revoked: Arc<RevokedNodes>,
) -> Result<(Arc<ServerConfig>, Arc<ClientConfig>), LinkError> {
    let mut roots = RootCertStore::empty();
    for authority in certificates(&identity.authority_pem)? {
        roots.add(authority).map_err(LinkError::Tls)?;
    }
    let provider = Arc::new(crate::crypto_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let verifier = verifier.build().map_err(LinkError::Authority)?;
    let verifier = Arc::new(NodeCertificateVerifier { verifier, revoked });
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(LinkError::Tls)?
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(own.clone());
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(LinkError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(own);
    // A resumed session skips the check of the certificate, which may have been revoked since.
    server.send_tls13_tickets = 0;
    client.resumption = rustls::client::Resumption::disabled();
    server.alpn_protocols = vec![b"h2".to_vec()];
    client.alpn_protocols = vec![b"h2".to_vec()];
    Ok((Arc::new(server), Arc::new(client)))
}

/// Accepts any certificate that the cluster's authority issued to a node. Host names are not checked: certificates of nodes have none, and the
/// addresses of nodes may change.
#[derive(Debug)]
struct NodeCertificateVerifier {
    verifier: Arc<dyn ClientCertVerifier>,
    revoked: Arc<RevokedNodes>,
}

/// Returns the node that a certificate was issued to.
pub(super) fn node_of(certificate: &CertificateDer<'_>) -> Option<u32> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    parsed.subject().iter_common_name().next()?.as_str().ok()?.strip_prefix("node:")?.parse().ok()
}

impl NodeCertificateVerifier {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        match node_of(certificate) {
            Some(node) if self.revoked.borrow().contains(&node) => Err(rustls::CertificateError::Revoked.into()),
            Some(_) => Ok(()),
            None => Err(rustls::CertificateError::ApplicationVerificationFailure.into()),
        }
    }
}

impl ClientCertVerifier for NodeCertificateVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check(certificate)?;
        self.verifier.verify_client_cert(certificate, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

impl ServerCertVerifier for NodeCertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_client_cert(certificate, intermediates, now).map(|_| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
