//! Certificates for the mock controller and its clients.

use std::net::SocketAddr;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tonic::transport::{Certificate, Identity, ServerTlsConfig};

/// Certificate authority for the server and its clients.
pub struct TestAuthority {
    authority: String,
    issuer: Issuer<'static, KeyPair>,
    /// A name, and the only year in which its certificate is valid.
    valid_only_in: Option<(&'static str, i32)>,
}

impl TestAuthority {
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let authority = params.self_signed(&key).expect("a certificate").pem();
        Self { authority, issuer: Issuer::new(params, key), valid_only_in: None }
    }

    /// `name` is `bellows-controller` or `admin`.
    pub fn with_certificate_of_year(name: &'static str, year: i32) -> Self {
        Self { valid_only_in: Some((name, year)), ..Self::new() }
    }

    pub fn server_tls(&self) -> ServerTlsConfig {
        let (certificate, key) = self.identity("bellows-controller");
        ServerTlsConfig::new()
            .identity(Identity::from_pem(certificate, key))
            .client_ca_root(Certificate::from_pem(&self.authority))
    }

    fn identity(&self, name: &str) -> (String, String) {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a DNS name");
        if let Some((_, year)) = self.valid_only_in.filter(|(limited, _)| *limited == name) {
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
            params.not_after = rcgen::date_time_ymd(year, 12, 31);
        }
        (params.signed_by(&key, &self.issuer).expect("a certificate").pem(), key.serialize_pem())
    }

    /// Writes a credential for `address` to its default path.
    pub fn write_credential(&self, home: &Path, address: SocketAddr) {
        let (certificate, key) = self.identity("admin");
        let folder = home.join(".config/bellows");
        std::fs::create_dir_all(&folder).expect("a temporary folder");
        let credential = serde_json::json!({
            "controller": format!("https://{address}"),
            "authority_pem": self.authority,
            "certificate_pem": certificate,
            "key_pem": key,
            "name": "fake",
        });
        std::fs::write(folder.join("credential.json"), credential.to_string()).expect("a temporary file");
    }
}
