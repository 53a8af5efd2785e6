//! A certificate with its key, read from PEM files.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;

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

#[derive(Debug)]
pub(super) struct Certificate {
    pub(super) key: Arc<CertifiedKey>,
    /// Hosts in lower case. May contain wildcards (`*.example`).
    pub(super) names: Vec<String>,
    pub(super) ends_unix_ms: u64,
}

impl Certificate {
    /// Reads a certificate, and the key from the file beside it.
    pub(super) fn read(path: &Path) -> Result<Self, TlsError> {
        let chain = read_chain(path)?;
        let own = chain.first().ok_or_else(|| malformed(path))?;
        let (_, parsed) = x509_parser::parse_x509_certificate(own).map_err(|_| malformed(path))?;
        check_validity(path, &parsed)?;
        let names = host_names(&parsed);
        if names.is_empty() {
            return Err(TlsError::NoHost { path: path.to_owned() });
        }
        let key_path = path.with_extension("key");
        let signing = rustls::crypto::ring::sign::any_supported_type(&read_key(&key_path)?);
        let signing = signing.map_err(|source| TlsError::UnsupportedKey { path: key_path.clone(), source })?;
        let key = CertifiedKey::new(chain.clone(), signing);
        if key.keys_match().is_err() {
            return Err(TlsError::KeyMismatch { certificate: path.to_owned(), key: key_path });
        }
        let ends_unix_ms = parsed.validity().not_after.timestamp().unsigned_abs() * 1_000;
        Ok(Self { key: Arc::new(key), names, ends_unix_ms })
    }
}

fn malformed(path: &Path) -> TlsError {
    TlsError::Malformed { path: path.to_owned() }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = read(path)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let none = || TlsError::Pem { path: path.to_owned(), what: "certificate", label: "CERTIFICATE" };
    chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(none)
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    const OTHER_USERS: u32 = 0o007;
    let file = std::fs::metadata(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    if file.mode() & OTHER_USERS != 0 {
        return Err(TlsError::ReadableKey { path: path.to_owned(), mode: file.mode() & 0o7777 });
    }
    let none = |_| TlsError::Pem { path: path.to_owned(), what: "private key", label: "PRIVATE KEY" };
    PrivateKeyDer::from_pem_slice(&read(path)?).map_err(none)
}

fn check_validity(path: &Path, certificate: &X509Certificate<'_>) -> Result<(), TlsError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    let (path, validity) = (path.to_owned(), certificate.validity());
    if validity.not_after.timestamp() < now {
        return Err(TlsError::Expired { path, day: validity.not_after.to_string() });
    }
    if validity.not_before.timestamp() > now {
        return Err(TlsError::NotYetValid { path, day: validity.not_before.to_string() });
    }
    Ok(())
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
