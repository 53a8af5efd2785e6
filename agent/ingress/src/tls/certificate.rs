//! A certificate with its key, parsed from PEM.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{Validity, X509Certificate};

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read the directory of certificates {path}: pass an existing one with --certificates")]
    Directory {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "{path} contains no certificate: put NAME.crt (the chain, starting with the host's own certificate) and NAME.key into it, in PEM"
    )]
    EmptyDirectory { path: PathBuf },
    #[error("{path} contains no {name}.crt, which --default-certificate names. Available: {available}")]
    NoDefault { path: PathBuf, name: String, available: String },
    #[error("cannot read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("every user of this server can read the key {path} (mode {mode:04o}): run `chmod 600 {path}`")]
    ReadableKey { path: PathBuf, mode: u32 },
    #[error("{path} contains no {what} in PEM: it must start with -----BEGIN {label}-----")]
    Pem { path: PathBuf, what: &'static str, label: &'static str },
    #[error("{path} contains a malformed certificate: replace it with a valid X.509 certificate")]
    Malformed { path: PathBuf },
    #[error("the type of the key {path} is not supported: use RSA, ECDSA (P-256 or P-384) or Ed25519")]
    UnsupportedKey {
        path: PathBuf,
        #[source]
        source: rustls::Error,
    },
    #[error(
        "the key {key} does not match the first certificate in {certificate}: the host's own certificate must come first, and the key must belong to it"
    )]
    KeyMismatch { certificate: PathBuf, key: PathBuf },
    #[error("the certificate {path} expired on {day}: replace it")]
    Expired { path: PathBuf, day: String },
    #[error("the certificate {path} is not valid before {day}: check this server's clock, or replace the certificate")]
    NotYetValid { path: PathBuf, day: String },
    #[error("the certificate {path} names no host: it needs a DNS name or an IP address as subject alternative name")]
    NoHost { path: PathBuf },
    #[error("cannot set up TLS")]
    Setup(#[source] rustls::Error),
}

/// A certificate with its key, as the agent passes it to the ingress.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificatePem {
    /// For messages: the path of its file.
    pub name: String,
    /// The host's own certificate comes first.
    pub chain: String,
    pub key: String,
    /// It also serves the hosts that no certificate names.
    pub is_default: bool,
}

impl std::fmt::Debug for CertificatePem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificatePem").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct Certificate {
    pub(super) key: Arc<CertifiedKey>,
    /// Hosts in lower case. May contain wildcards (`*.example`).
    pub(super) names: Vec<String>,
    pub(super) ends_unix_ms: u64,
    validity: Validity,
}

impl Certificate {
    /// Also accepts an expired certificate: its clients then see the true cause.
    pub(super) fn parse(pem: &CertificatePem) -> Result<Self, TlsError> {
        let path = Path::new(&pem.name);
        let chain = parse_chain(path, &pem.chain)?;
        let own = chain.first().ok_or_else(|| malformed(path))?;
        let (_, parsed) = x509_parser::parse_x509_certificate(own).map_err(|_| malformed(path))?;
        let names = host_names(&parsed);
        if names.is_empty() {
            return Err(TlsError::NoHost { path: path.to_owned() });
        }
        let key_path = path.with_extension("key");
        let signing = rustls::crypto::ring::sign::any_supported_type(&parse_key(&key_path, &pem.key)?);
        let signing = signing.map_err(|source| TlsError::UnsupportedKey { path: key_path.clone(), source })?;
        let key = CertifiedKey::new(chain.clone(), signing);
        if key.keys_match().is_err() {
            return Err(TlsError::KeyMismatch { certificate: path.to_owned(), key: key_path });
        }
        let validity = parsed.validity().clone();
        let ends_unix_ms = validity.not_after.timestamp().unsigned_abs() * 1_000;
        Ok(Self { key: Arc::new(key), names, ends_unix_ms, validity })
    }

    /// Fails unless the certificate is valid now.
    pub(super) fn check_validity(&self, pem: &CertificatePem) -> Result<(), TlsError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let now = i64::try_from(now).unwrap_or(i64::MAX);
        let path = PathBuf::from(&pem.name);
        if self.validity.not_after.timestamp() < now {
            return Err(TlsError::Expired { path, day: self.validity.not_after.to_string() });
        }
        if self.validity.not_before.timestamp() > now {
            return Err(TlsError::NotYetValid { path, day: self.validity.not_before.to_string() });
        }
        Ok(())
    }
}

fn malformed(path: &Path) -> TlsError {
    TlsError::Malformed { path: path.to_owned() }
}

fn parse_chain(path: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let none = || TlsError::Pem { path: path.to_owned(), what: "certificate", label: "CERTIFICATE" };
    chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(none)
}

fn parse_key(path: &Path, text: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    let none = |_| TlsError::Pem { path: path.to_owned(), what: "private key", label: "PRIVATE KEY" };
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(none)
}

fn host_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let alternative = certificate.subject_alternative_name().ok().flatten();
    let names = alternative.iter().flat_map(|names| names.value.general_names.iter());
    names
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            GeneralName::IPAddress(bytes) => match bytes.len() {
                4 => <[u8; 4]>::try_from(*bytes).ok().map(|bytes| std::net::IpAddr::from(bytes).to_string()),
                16 => <[u8; 16]>::try_from(*bytes).ok().map(|bytes| std::net::IpAddr::from(bytes).to_string()),
                _ => None,
            },
            _ => None,
        })
        .collect()
}
