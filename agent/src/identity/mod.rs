//! The identity of this node: a random machine id, a key that never leaves the node, and the cluster's certificate for it.
//!
//! The join token is needed once. It contains the fingerprint of the cluster's authority, so that the first connection is already
//! authenticated. Later connections use mutual TLS.

mod join;
pub(crate) mod renewal;

use std::io;
use std::path::{Path, PathBuf};

use bellows_ingress::LinkIdentity;
use bellows_proto::node::RenewCertificateRequest;
use rcgen::{CertificateParams, KeyPair};
use tokio::sync::watch;
use tonic::transport::ClientTlsConfig;

pub use join::JoinError;
pub(crate) use join::join;

use crate::state_dir::{StateError, file_error, read_if_exists, replace_file};

pub(crate) const CERTIFICATE_FILE: &str = "certificate.pem";

/// A node that has joined the cluster.
#[derive(Debug, Clone)]
pub(crate) struct NodeIdentity {
    pub(crate) machine: String,
    pub(crate) node: u32,
    /// The name with which it joined. `None` if the directory has no file with it.
    pub(crate) name: Option<String>,
    /// The cluster's address range at the time of the join.
    pub(crate) range: Option<bellows_types::ClusterRange>,
    key_pem: String,
    /// All clones see a renewal.
    certificate_pem: watch::Sender<String>,
    authority_pem: String,
}

impl NodeIdentity {
    /// Returns `None` before the node has joined.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>, StateError> {
        let Some(certificate_pem) = read_if_exists(&dir.join(CERTIFICATE_FILE))? else { return Ok(None) };
        let require = |name: &str| {
            let path = dir.join(name);
            let gone = || {
                io::Error::new(
                    io::ErrorKind::NotFound,
                    "the directory is incomplete: move it away and join again with a token",
                )
            };
            read_if_exists(&path)?.ok_or_else(|| file_error("read", &path)(gone()))
        };
        let node_path = dir.join("node");
        let node = require("node")?.trim().parse().map_err(|error| {
            file_error("parse the node number in", &node_path)(io::Error::new(io::ErrorKind::InvalidData, error))
        })?;
        Ok(Some(Self {
            machine: require("machine")?,
            node,
            name: read_if_exists(&dir.join("name"))?,
            range: read_if_exists(&dir.join("range"))?.and_then(|text| text.parse().ok()),
            key_pem: require("key.pem")?,
            certificate_pem: watch::Sender::new(certificate_pem),
            authority_pem: require("authority.pem")?,
        }))
    }

    /// Writes the certificate last, because `load` takes it as the sign that the rest is complete.
    fn store(&self, dir: &Path) -> Result<(), StateError> {
        replace_file(&dir.join("node"), self.node.to_string().as_bytes(), 0o600)?;
        if let Some(name) = &self.name {
            replace_file(&dir.join("name"), name.as_bytes(), 0o600)?;
        }
        if let Some(range) = self.range {
            replace_file(&dir.join("range"), range.to_string().as_bytes(), 0o600)?;
        }
        replace_file(&dir.join("authority.pem"), self.authority_pem.as_bytes(), 0o600)?;
        replace_file(&dir.join(CERTIFICATE_FILE), self.certificate().as_bytes(), 0o600)
    }

    /// Returns the identity for links between the ingresses of nodes.
    pub(crate) fn link_identity(&self) -> LinkIdentity {
        LinkIdentity {
            certificate_pem: self.certificate(),
            key_pem: self.key_pem.clone(),
            authority_pem: self.authority_pem.clone(),
        }
    }

    /// Returns the settings for mutual TLS with a controller.
    pub(crate) fn tls(&self) -> ClientTlsConfig {
        bellows_client::mutual_tls(&self.authority_pem, &self.certificate(), &self.key_pem)
    }

    pub(crate) fn tls_without_certificate(&self) -> ClientTlsConfig {
        bellows_client::anonymous_tls(&self.authority_pem)
    }

    pub(crate) fn certificate(&self) -> String {
        self.certificate_pem.borrow().clone()
    }

    pub(crate) fn set_certificate(&self, pem: String) {
        self.certificate_pem.send_replace(pem);
    }

    pub(crate) fn certificate_end_unix_ms(&self) -> u64 {
        bellows_client::certificate_end_unix_ms(&self.certificate()).unwrap_or(0)
    }

    pub(crate) fn has_expired(&self) -> bool {
        std::time::UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_millis() > self.certificate_end_unix_ms().into())
    }

    pub(crate) fn renewal_request(&self) -> Result<RenewCertificateRequest, rcgen::Error> {
        let certificate_request_der = certificate_request(&KeyPair::from_pem(&self.key_pem)?)?;
        Ok(RenewCertificateRequest { certificate_pem: self.certificate(), certificate_request_der })
    }
}

fn certificate_request(key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
    Ok(CertificateParams::new(Vec::new())?.serialize_request(key)?.der().to_vec())
}

/// Returns the machine id, 128 random bits in hex. It is created at the first start.
fn machine_id(dir: &Path) -> Result<String, StateError> {
    let path: PathBuf = dir.join("machine");
    if let Some(machine) = read_if_exists(&path)? {
        return Ok(machine);
    }
    let machine = hex::encode(rand::random::<[u8; 16]>());
    replace_file(&path, machine.as_bytes(), 0o600)?;
    Ok(machine)
}
