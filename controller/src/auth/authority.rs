//! The cluster's certificate authority. It issues the controller's certificate, operators' credentials and nodes' certificates.
//!
//! TLS checks no revocations: a removed node or account is rejected because its id is no longer in the model.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_client::SERVER_NAME;
use bellows_core::ids::{AppId, NodeId};
use bellows_core::model::access::FIRST_ADMIN;
use bellows_proto::log::RevocationList;
use bellows_proto::node::{Assignments, SignedRevocations};
use bellows_types::time::Timestamp;
use prost::Message as _;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use ring::hmac;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, pem::PemObject};
use sha2::{Digest as _, Sha256};

use super::role::{Caller, ClientCertificate};

/// 2026-01-01. A clock before it is wrong, and must not issue certificates that have expired.
const EARLIEST_NOW: Duration = Duration::from_secs(1_767_225_600);

/// 20 years of 365.25 days.
const AUTHORITY_LIFE: Duration = Duration::from_secs(20 * 31_557_600);

/// 5 years, for the certificate of the first admin.
const CREDENTIAL_LIFE: Duration = Duration::from_secs(5 * 31_557_600);

const CERTIFICATE_HEADING: &str = "-----BEGIN CERTIFICATE-----";

/// A request with an RSA-8192 key has 2.5 KiB.
const MAX_REQUEST_BYTES: usize = 16 << 10;

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("{path} is damaged; restore it from a backup")]
    Damaged {
        path: PathBuf,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("cannot create the certificate of {subject}")]
    Create {
        subject: String,
        #[source]
        source: rcgen::Error,
    },
    #[error(
        "certificate_request_der is not a signed PKCS #10 request with a supported key (ECDSA P-256, P-384, Ed25519 or RSA)"
    )]
    Request(#[source] rcgen::Error),
    #[error("certificate_request_der has {bytes} bytes; the limit is {MAX_REQUEST_BYTES}")]
    RequestTooLong { bytes: usize },
    #[error("TLS cannot use a certificate of the cluster's authority")]
    Unusable(#[source] io::Error),
}

pub(crate) struct Authority {
    certificate_pem: String,
    private_pem: String,
    fingerprint: String,
    issuer: Issuer<'static, KeyPair>,
    pub(crate) certificate_der: CertificateDer<'static>,
    /// Derived from the authority's key, which all controllers have and which outlasts rotations and restores.
    proof_key: hmac::Key,
    /// Derived in the same way.
    revocation_key: hmac::Key,
}

/// A certificate with its key.
pub(crate) struct Identity {
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: String,
}

/// A node's public key. The signature of its request proves that the node has the private key.
pub(crate) struct NodeRequest(pub(crate) rcgen::PublicKey);

impl Authority {
    /// Issues a server certificate that has no role in the cluster.
    pub(crate) fn dashboard(
        &self,
        names: Vec<String>,
        now: Timestamp,
        life: Duration,
    ) -> Result<Identity, AuthorityError> {
        self.identity("dashboard", names, &[ExtendedKeyUsagePurpose::ServerAuth], now, life)
    }

    pub(crate) fn load(path: &Path, text: &str) -> Result<Self, AuthorityError> {
        let damaged = |source| AuthorityError::Damaged { path: path.to_owned(), source };
        let pair = KeyPair::from_pem(text).map_err(|error| damaged(error.into()))?;
        let der = CertificateDer::from_pem_slice(text.as_bytes()).map_err(|error| damaged(error.into()))?;
        let begin = text.find(CERTIFICATE_HEADING).unwrap_or(0);
        let proof_key = derive_key(&pair, b"assignments");
        let revocation_key = derive_key(&pair, b"revocations");
        let issuer = Issuer::from_ca_cert_der(&der, pair).map_err(|error| damaged(error.into()))?;
        let fingerprint = hex::encode(Sha256::digest(&der));
        Ok(Self {
            certificate_pem: text[begin..].to_owned(),
            private_pem: text.to_owned(),
            fingerprint,
            issuer,
            certificate_der: der,
            proof_key,
            revocation_key,
        })
    }

    /// `path` names in errors the file that will hold it.
    pub(crate) fn create(path: &Path, cluster: &str, now: Timestamp) -> Result<Self, AuthorityError> {
        let (pair, certificate) = create_authority(cluster, now).map_err(create_error("the cluster's authority"))?;
        tracing::info!(path = %path.display(), "created the cluster's authority");
        Self::load(path, &format!("{}{}", pair.serialize_pem(), certificate.pem()))
    }

    /// Returns key and certificate.
    pub(crate) fn private_pem(&self) -> &str {
        &self.private_pem
    }

    pub(crate) fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the SHA-256 of the authority's certificate. Join tokens carry it.
    pub(crate) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Issues this controller's certificate. It is not stored: each start issues a new one.
    pub(crate) fn member(
        &self,
        id: u64,
        key: &KeyPair,
        advertise: &[String],
        now: Timestamp,
        life: Duration,
    ) -> Result<String, AuthorityError> {
        let names = std::iter::once(SERVER_NAME.to_owned()).chain(advertise.iter().cloned()).collect::<Vec<_>>();
        let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let name = format!("member:{id}");
        let certificate = leaf(&name, names, &usages, now, life).and_then(|params| params.signed_by(key, &self.issuer));
        Ok(certificate.map_err(create_error(&name))?.pem())
    }

    /// The certificate lasts as long as the authority. The model decides when the account expires, so a renewal needs
    /// no new certificate, and an expired account gets a message instead of a failed handshake.
    pub(crate) fn account(&self, id: &str, now: Timestamp) -> Result<Identity, AuthorityError> {
        let (kind, life) = if id == FIRST_ADMIN { ("operator", CREDENTIAL_LIFE) } else { ("account", AUTHORITY_LIFE) };
        self.identity(&format!("{kind}:{id}"), Vec::new(), &[ExtendedKeyUsagePurpose::ClientAuth], now, life)
    }

    /// Returns the node to which this authority has issued a certificate for the request's key. It may have expired.
    pub(crate) fn node_of(&self, certificate_pem: &str, request: &NodeRequest) -> Option<NodeId> {
        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok()?;
        let (_, own) = x509_parser::parse_x509_certificate(&self.certificate_der).ok()?;
        x509_parser::parse_x509_certificate(&der).ok()?.1.verify_signature(Some(own.public_key())).ok()?;
        match ClientCertificate::read(&der)? {
            ClientCertificate { holder: Caller::Node(node), key } if key == key_fingerprint(&request.0) => Some(node),
            _ => None,
        }
    }

    /// Returns the proofs that a node was given these apps.
    pub(crate) fn prove(&self, node: NodeId, apps: impl Iterator<Item = AppId>) -> Assignments {
        let proof = |app| hmac::sign(&self.proof_key, &assignment(node, app)).as_ref().to_vec();
        Assignments { proofs: apps.map(|app| (app.0, proof(app))).collect() }
    }

    pub(crate) fn proven_apps(&self, node: NodeId, shown: &Assignments) -> Vec<AppId> {
        let proofs = shown.proofs.iter().map(|(app, proof)| (AppId(*app), proof));
        let valid = proofs.filter(|(app, proof)| hmac::verify(&self.proof_key, &assignment(node, *app), proof).is_ok());
        valid.map(|(app, _)| app).collect()
    }

    pub(crate) fn sign_revocations(&self, list: &RevocationList) -> SignedRevocations {
        let encoded = list.encode_to_vec();
        let signature = hmac::sign(&self.revocation_key, &encoded).as_ref().to_vec();
        SignedRevocations { version: list.version, list: encoded, signature }
    }

    /// Returns `None` unless a controller of this cluster has signed the list.
    pub(crate) fn verify_revocations(&self, shown: &SignedRevocations) -> Option<RevocationList> {
        hmac::verify(&self.revocation_key, &shown.list, &shown.signature).ok()?;
        RevocationList::decode(&*shown.list).ok()
    }

    /// Verifies a node's certificate request.
    pub(crate) fn check_request(&self, der: &[u8]) -> Result<NodeRequest, AuthorityError> {
        if der.len() > MAX_REQUEST_BYTES {
            return Err(AuthorityError::RequestTooLong { bytes: der.len() });
        }
        let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(der));
        Ok(NodeRequest(request.map_err(AuthorityError::Request)?.public_key))
    }

    /// Issues a node's certificate. Only the key is taken from its request.
    pub(crate) fn node(
        &self,
        node: NodeId,
        request: &NodeRequest,
        now: Timestamp,
        life: Duration,
    ) -> Result<String, AuthorityError> {
        let name = format!("node:{}", node.0);
        let certificate = leaf(&name, Vec::new(), &[ExtendedKeyUsagePurpose::ClientAuth], now, life)
            .and_then(|params| params.signed_by(&request.0, &self.issuer));
        Ok(certificate.map_err(create_error(&name))?.pem())
    }

    fn identity(
        &self,
        name: &str,
        alternative_names: Vec<String>,
        usages: &[ExtendedKeyUsagePurpose],
        now: Timestamp,
        life: Duration,
    ) -> Result<Identity, AuthorityError> {
        let create = || -> Result<Identity, rcgen::Error> {
            let pair = KeyPair::generate()?;
            let certificate = leaf(name, alternative_names, usages, now, life)?.signed_by(&pair, &self.issuer)?;
            Ok(Identity { certificate_pem: certificate.pem(), key_pem: pair.serialize_pem() })
        };
        create().map_err(create_error(name))
    }
}

fn derive_key(pair: &KeyPair, purpose: &[u8]) -> hmac::Key {
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, pair.serialized_der()), purpose);
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}

fn assignment(node: NodeId, app: AppId) -> [u8; 8] {
    (u64::from(node.0) << 32 | u64::from(app.0)).to_be_bytes()
}

/// Returns what identifies the member with this key.
pub(crate) fn key_fingerprint(key: &impl PublicKeyData) -> String {
    hex::encode(Sha256::digest(key.subject_public_key_info()))
}

fn create_authority(cluster: &str, now: Timestamp) -> Result<(KeyPair, Certificate), rcgen::Error> {
    let pair = KeyPair::generate()?;
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, format!("bellows authority of {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, now, AUTHORITY_LIFE);
    // Several clusters may have the same name, so the subject includes the key's digest.
    let unique = hex::encode(&Sha256::digest(pair.subject_public_key_info())[..8]);
    params.distinguished_name.push(DnType::OrganizationalUnitName, unique);
    let certificate = params.self_signed(&pair)?;
    Ok((pair, certificate))
}

fn leaf(
    name: &str,
    alternative_names: Vec<String>,
    usages: &[ExtendedKeyUsagePurpose],
    now: Timestamp,
    life: Duration,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(alternative_names)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages.to_vec();
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, now, life);
    Ok(params)
}

fn set_validity(params: &mut CertificateParams, now: Timestamp, life: Duration) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = Duration::from_secs(now.0 / 1000).max(EARLIEST_NOW);
    // No clock is earlier, so no server takes a certificate for not yet valid.
    params.not_before = epoch;
    params.not_after = epoch + now + life;
}

fn create_error(subject: &str) -> impl FnOnce(rcgen::Error) -> AuthorityError {
    let subject = subject.to_owned();
    move |source| AuthorityError::Create { subject, source }
}

#[cfg(test)]
mod tests {
    use super::*;
    const NOW: Timestamp = Timestamp(1_700_000_000_000);

    #[test]
    fn the_authority_is_read_back_from_its_text() {
        let path = Path::new("member.json");
        let created = Authority::create(path, "test", NOW).expect("created");
        let loaded = Authority::load(path, created.private_pem()).expect("loaded");
        assert_eq!(created.fingerprint(), loaded.fingerprint());
        assert_eq!(created.certificate_pem(), loaded.certificate_pem());
        assert!(!created.certificate_pem().contains("PRIVATE"));
        assert!(matches!(Authority::load(path, "neither key nor certificate"), Err(AuthorityError::Damaged { .. })));
    }

    #[test]
    fn invalid_requests_are_rejected() {
        let authority = Authority::create(Path::new("member.json"), "test", NOW).expect("created");
        assert!(matches!(authority.check_request(b"nonsense"), Err(AuthorityError::Request(_))));
        assert!(matches!(authority.check_request(&[0; 20_000]), Err(AuthorityError::RequestTooLong { bytes: 20_000 })));
    }
}
