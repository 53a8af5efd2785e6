//! Seals secrets before they enter the Raft log, so that the log and snapshots reveal nothing without the key file.
//!
//! The key file has all keys that the cluster has ever had, so an interrupted rotation loses nothing. The last one seals.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bellows_client::sealing::{KeyBytes, seal, unseal};
use bellows_core::model::SealedSecret;
use bellows_image::files::replace_file;

use crate::error::{StartError, not_writable};

pub(crate) struct ClusterKey {
    path: PathBuf,
    keys: Mutex<Vec<KeyBytes>>,
}

impl ClusterKey {
    /// Reads the keys, or creates one.
    pub(crate) fn open(path: &Path) -> Result<Self, StartError> {
        match std::fs::read(path).and_then(|bytes| parse(&bytes)) {
            Ok(keys) => Ok(Self { path: path.to_owned(), keys: Mutex::new(keys) }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::create(path, &rand::random::<KeyBytes>()),
            Err(source) => Err(StartError::Unreadable { path: path.to_owned(), source }),
        }
    }

    /// Stores the keys of another member or of a backup.
    pub(crate) fn create(path: &Path, bytes: &[u8]) -> Result<Self, StartError> {
        let key = Self { path: path.to_owned(), keys: Mutex::default() };
        key.add(bytes).map_err(not_writable(path))?;
        Ok(key)
    }

    /// Stores further keys. The last of them seals from now on.
    pub(crate) fn add(&self, bytes: &[u8]) -> io::Result<()> {
        let (added, mut keys) = (parse(bytes)?, self.lock());
        let all: Vec<_> = keys.iter().filter(|key| !added.contains(key)).chain(&added).copied().collect();
        replace_file(&self.path, all.as_flattened(), 0o600)?;
        *keys = all;
        Ok(())
    }

    pub(crate) fn export(&self) -> Vec<u8> {
        self.lock().concat()
    }

    /// The secret opens only for the same `purpose`, so it cannot be moved to another registry or tenant.
    pub(crate) fn seal(&self, purpose: &str, secret: &[u8]) -> SealedSecret {
        SealedSecret(seal(self.lock().last().expect("there is a key"), purpose, secret))
    }

    /// Returns `None` for another key, another purpose, or damaged data.
    pub(crate) fn unseal(&self, purpose: &str, sealed: &SealedSecret) -> Option<Vec<u8>> {
        self.lock().iter().rev().find_map(|key| unseal(key, purpose, &sealed.0))
    }

    pub(crate) fn is_sealed_with_newest(&self, purpose: &str, sealed: &SealedSecret) -> bool {
        self.lock().last().is_some_and(|key| unseal(key, purpose, &sealed.0).is_some())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<KeyBytes>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn parse(bytes: &[u8]) -> io::Result<Vec<KeyBytes>> {
    match bytes.as_chunks() {
        (keys @ [_, ..], []) => Ok(keys.to_vec()),
        _ => Err(io::Error::other("it is damaged; copy it from another controller, or restore a backup")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_opens_only_with_its_key_and_purpose() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let key = |name: &str| ClusterKey::open(&dir.path().join(name)).expect("writable");
        let sealed = key("one").seal("a", b"secret");
        assert_eq!(key("one").unseal("a", &sealed), Some(b"secret".to_vec()));
        assert_eq!(key("one").unseal("b", &sealed), None);
        assert_eq!(key("other").unseal("a", &sealed), None);
        assert_ne!(key("one").seal("a", b"secret"), sealed, "a nonce is used once");
    }
}
