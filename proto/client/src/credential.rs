//! Credential files: the controller's address, the cluster's authority, and an operator's certificate with its key.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

#[derive(Clone, Serialize, Deserialize)]
pub struct Credential {
    /// URL: `https://host:port`.
    pub controller: String,
    /// `HOST:PORT` of all controllers. Commands keep it current.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    pub authority_pem: String,
    pub certificate_pem: String,
    pub key_pem: String,
    /// The cluster's name.
    pub name: String,
    /// The default of `--tenant`, for an account that is limited to one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Credential({} at {}, key hidden)", self.name, self.controller)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    #[error("cannot read the credential {path}; start the controller, and run this command as the same user")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "{path} is not a credential. Ask an admin for a new one (`bellows user add`); if the controller has written it, remove it and restart the controller"
    )]
    Parse {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

/// Identifies a cluster, also after a restore. Its name would not, because clusters can have the same one.
pub fn cluster_id(authority_pem: &str) -> String {
    hex::encode(Sha256::digest(authority_pem.split_whitespace().collect::<String>()))
}

impl Credential {
    pub fn load(path: &Path) -> Result<Self, CredentialError> {
        let bytes = fs::read(path).map_err(|source| CredentialError::Read { path: path.to_owned(), source })?;
        serde_json::from_slice(&bytes).map_err(|source| CredentialError::Parse { path: path.to_owned(), source })
    }
}
