//! Which member this controller is, and the keys that it holds.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use bellows_core::model::SealedSecret;
use bellows_image::files::{remove_if_exists, replace_file};
use bellows_types::Timestamp;
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};

use crate::auth::Authority;
use crate::cluster_key::ClusterKey;
use crate::error::{StartError, not_writable};
use crate::state_dir::{self, AUTHORITY, CLUSTER_KEY, MEMBER, MEMBER_KEY};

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
        dir.join(MEMBER).exists() || dir.join(AUTHORITY).exists()
    }

    /// Reads the identity. In a new directory, it founds a cluster.
    pub(crate) fn open(dir: &Path, cluster: &str, now: Timestamp) -> Result<Self, StartError> {
        let (key, cluster_key, path) = (member_key(dir)?, ClusterKey::open(&dir.join(CLUSTER_KEY))?, dir.join(MEMBER));
        let (id, group, authority) = match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(MemberFile { id, group, sealed_authority }) => {
                let sealed = SealedSecret(hex::decode(sealed_authority).unwrap_or_default());
                let pem = cluster_key.unseal(AUTHORITY_PURPOSE, &sealed);
                let pem = pem.ok_or_else(|| StartError::WrongClusterKey { path: dir.join(CLUSTER_KEY) })?;
                (id, group, Authority::load(&path, &String::from_utf8_lossy(&pem))?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (FOUNDER, 0, Authority::open(&dir.join(AUTHORITY), cluster, now)?)
            }
            Err(source) => return Err(StartError::Unreadable { path, source }),
        };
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
        // Requests call this at the same time, and would write to the same temporary files.
        static SAVING: Mutex<()> = Mutex::new(());
        let _one_at_a_time = SAVING.lock().unwrap_or_else(PoisonError::into_inner);
        save(&self.dir, self.id, self.group, &self.sealed_authority())
    }
}

/// Writes `member.json`. From now on the first release, which would act as the only member, refuses the directory.
pub(crate) fn save(dir: &Path, id: u64, group: u64, authority: &SealedSecret) -> Result<(), StartError> {
    state_dir::write_layout(dir, state_dir::LAYOUT)?;
    let file = MemberFile { id, group, sealed_authority: hex::encode(&authority.0) };
    let (path, bytes) =
        (dir.join(MEMBER), serde_json::to_vec_pretty(&file).expect("strings and numbers can be serialized"));
    replace_file(&path, &bytes, 0o600).map_err(not_writable(&path))?;
    remove_if_exists(&dir.join(AUTHORITY)).map_err(not_writable(dir))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_can_save_it_at_the_same_time() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let open = || MemberIdentity::open(dir.path(), "test", Timestamp(0)).expect("an identity");
        let identity = open();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..10).for_each(|_| identity.save().expect("saved")));
            }
        });
        assert_eq!(open().authority.fingerprint(), identity.authority.fingerprint());
    }
}
