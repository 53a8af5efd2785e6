//! Parses a certificate chain and its private key from one PEM text.

use std::collections::BTreeMap;

use bellows_core::model::secrets::{CertificateFacts, CertificateReading, SecretVersion, secret_purpose};
use bellows_types::Timestamp;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use crate::cluster_key::ClusterKey;

/// Every node keeps each certificate in memory, and clients refuse longer chains.
const MAX_PEM_BYTES: usize = 64 << 10;

/// Opens secrets, each with its key, and returns what they hold by version.
pub(crate) fn read_secrets(
    cluster_key: &ClusterKey,
    secrets: &[(String, SecretVersion)],
) -> BTreeMap<u32, CertificateReading> {
    let read = |(key, secret): &(String, SecretVersion)| {
        let value = cluster_key.unseal(&secret_purpose(key), &secret.value);
        let value = value.ok_or_else(|| "was sealed with another cluster.key".to_owned());
        (secret.version, value.and_then(|value| read_certificate(&value)))
    };
    secrets.iter().map(read).collect()
}

/// Undoes what editors and `cat` do to PEM files: a byte order mark at the start of each, and a missing line end between two.
pub(super) fn normalise(pem: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(pem).replace('\u{feff}', "");
    text.replace("----------BEGIN", "-----\n-----BEGIN").into_bytes()
}

pub(crate) fn read_certificate(pem: &[u8]) -> CertificateReading {
    if pem.len() > MAX_PEM_BYTES {
        return Err("is larger than 64 KiB".to_owned());
    }
    let pem = &normalise(pem);
    let chain: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|_| "is malformed PEM")?;
    let (facts, public_key) = facts_of(chain.first().ok_or("has no certificate in PEM")?)?;
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| "has no private key in PEM, or an encrypted one")?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key)
        .map_err(|_| "has a key other than RSA with 2,048 to 4,096 bits, ECDSA (P-256, P-384) or Ed25519")?;
    // The check of rustls cannot read certificates of version 1, which `openssl x509 -req` makes.
    match key.public_key() {
        Some(own) if *own == *public_key => Ok(facts),
        _ => Err("has a key that does not belong to its first certificate".to_owned()),
    }
}

/// Also returns its public key.
fn facts_of(certificate: &CertificateDer<'_>) -> Result<(CertificateFacts, Vec<u8>), String> {
    const MALFORMED: &str = "has a malformed certificate";
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| MALFORMED)?;
    let alternative = parsed.subject_alternative_name().map_err(|_| MALFORMED)?;
    let names = alternative.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    let timestamp = |time: ASN1Time| Timestamp(time.timestamp().max(0).unsigned_abs() * 1_000);
    let validity = parsed.validity();
    let facts = CertificateFacts {
        names: names.collect(),
        not_before: timestamp(validity.not_before),
        not_after: timestamp(validity.not_after),
    };
    Ok((facts, parsed.public_key().raw.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(name: &str) -> (String, String) {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a valid name");
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    #[test]
    fn files_may_be_joined_in_any_order_and_as_editors_save_them() {
        let (chain, key) = pair("Shop.example.org");
        let saved = format!("\u{feff}{}\u{feff}{key}", chain.trim_end()).replace('\n', "\r\n");
        for pem in [format!("{chain}{key}"), format!("a comment\n{key}{chain}"), saved] {
            assert_eq!(read_certificate(pem.as_bytes()).expect("valid").names, ["shop.example.org"]);
        }
    }

    #[test]
    fn each_mistake_is_named() {
        let ((chain, key), (other_chain, other_key)) = (pair("a.example"), pair("b.example"));
        let cases = [
            ("hunter2".to_owned(), "has no certificate"),
            (key.clone(), "has no certificate"),
            (chain.clone(), "has no private key"),
            (format!("{chain}{other_key}"), "does not belong"),
            (format!("{other_chain}{chain}{key}"), "does not belong"),
            (format!("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n{key}"), "malformed certificate"),
            (chain[..200].to_owned(), "malformed PEM"),
            (format!("{}{key}", chain.repeat(200)), "larger than"),
        ];
        for (pem, expected) in cases {
            let problem = read_certificate(pem.as_bytes()).expect_err(expected);
            assert!(problem.contains(expected), "{problem}, not {expected}");
        }
    }
}
