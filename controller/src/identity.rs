//! Which member this controller is, and the keys that it holds.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bellows_core::model::SealedSecret;
use bellows_image::files::replace_file;
use bellows_types::Timestamp;
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};

use crate::auth::{Authority, AuthorityError};
use crate::cluster_key::ClusterKey;
use crate::error::{StartError, not_writable};
use crate::migrate;
use crate::state_dir::{CLUSTER_KEY, MEMBER, MEMBER_KEY};

/// Id of the member that founded the cluster.
pub(crate) const FOUNDER: u64 = 1;
pub(crate) const AUTHORITY_PURPOSE: &str = "authority";

pub(crate) struct MemberIdentity {
    dir: PathBuf,
    pub(crate) id: u64,
    /// Id of the Raft group: 0, or the time of the restore or recovery that started it.
    pub(crate) group: u64,
    pub(crate) key: KeyPair,
    pub(crate) cluster_key: ClusterKey,
    pub(crate) authority: Authority,
}

/// The content of `member.json`.
#[derive(Serialize, Deserialize)]
struct MemberFile {
    #[serde(rename = "id")]
    id: u64,
    #[serde(rename = "group")]
    group: u64,
    /// In hexadecimal digits.
    #[serde(rename = "sealed_authority")]
    sealed_authority: String,
}

impl MemberIdentity {
    pub(crate) fn exists(dir: &Path) -> bool {
        dir.join(MEMBER).exists() || migrate::has_plain_authority(dir)
    }

    /// Reads the identity. In a new directory, it founds a cluster.
    pub(crate) fn open(dir: &Path, cluster: &str, now: Timestamp) -> Result<Self, StartError> {
        let (key, cluster_key, path) = (member_key(dir)?, ClusterKey::open(&dir.join(CLUSTER_KEY))?, dir.join(MEMBER));
        let MemberFile { id, group, sealed_authority } = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let authority = match migrate::plain_authority(dir)? {
                    Some(stored) => stored,
                    None => Authority::create(&path, cluster, now)?,
                };
                let founder = Self { dir: dir.to_owned(), id: FOUNDER, group: 0, key, cluster_key, authority };
                return founder.save().map(|()| founder);
            }
            Err(source) => return Err(StartError::Unreadable { path, source }),
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|error| AuthorityError::Damaged { path: path.clone(), source: error.into() })?,
        };
        let sealed = SealedSecret(hex::decode(sealed_authority).unwrap_or_default());
        let pem = cluster_key.unseal(AUTHORITY_PURPOSE, &sealed);
        let pem = pem.ok_or_else(|| StartError::WrongClusterKey { path: dir.join(CLUSTER_KEY) })?;
        let authority = Authority::load(&path, &String::from_utf8_lossy(&pem))?;
        Ok(Self { dir: dir.to_owned(), id, group, key, cluster_key, authority })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn sealed_authority(&self) -> SealedSecret {
        self.cluster_key.seal(AUTHORITY_PURPOSE, self.authority.private_pem().as_bytes())
    }

    /// Stores the identity with the newest cluster key.
    pub(crate) fn save(&self) -> Result<(), StartError> {
        save(&self.dir, self.id, self.group, &self.sealed_authority())
    }
}

/// Writes `member.json`.
pub(crate) fn save(dir: &Path, id: u64, group: u64, authority: &SealedSecret) -> Result<(), StartError> {
    let file = MemberFile { id, group, sealed_authority: hex::encode(&authority.0) };
    let (path, bytes) =
        (dir.join(MEMBER), serde_json::to_vec_pretty(&file).expect("strings and numbers can be serialized"));
    replace_file(&path, &bytes, 0o600).map_err(not_writable(&path))?;
    migrate::remove_plain_authority(dir)
}

/// Reads or creates the key that identifies this member.
pub(crate) fn member_key(dir: &Path) -> Result<KeyPair, StartError> {
    let path = dir.join(MEMBER_KEY);
    match fs::read_to_string(&path).and_then(|pem| KeyPair::from_pem(&pem).map_err(io::Error::other)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let store = |key: KeyPair| replace_file(&path, key.serialize_pem().as_bytes(), 0o600).map(|()| key);
            KeyPair::generate().map_err(io::Error::other).and_then(store).map_err(not_writable(&path))
        }
        read => read.map_err(|source| StartError::Unreadable { path, source }),
    }
}
