//! Seals secrets before they enter the Raft log, so that the log and snapshots reveal nothing without the key file.
//!
//! A sealed secret is a version byte, a random nonce, and the text encrypted with ChaCha20-Poly1305.

use std::io;
use std::path::Path;

use bellows_core::model::SealedSecret;
use bellows_image::files::replace_file;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::error::StartError;

const VERSION: u8 = 1;

pub(crate) struct ClusterKey(LessSafeKey);

impl ClusterKey {
    /// Reads the key, or creates one.
    pub(crate) fn open(path: &Path) -> Result<Self, StartError> {
        let unreadable = |source| StartError::Unreadable { path: path.to_owned(), source };
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key: [u8; 32] = rand::random();
                replace_file(path, &key, 0o600).map_err(|source| StartError::NotWritable {
                    path: path.to_owned(),
                    flag: "--state",
                    source,
                })?;
                key.to_vec()
            }
            read => read.map_err(unreadable)?,
        };
        let key = UnboundKey::new(&CHACHA20_POLY1305, &bytes)
            .map_err(|_| unreadable(io::Error::other("it is damaged; restore it from a backup")))?;
        Ok(Self(LessSafeKey::new(key)))
    }

    /// The secret opens only for the same `purpose`, so it cannot be moved to another registry.
    pub(crate) fn seal(&self, purpose: &str, secret: &[u8]) -> SealedSecret {
        let (nonce, mut text) = (rand::random::<[u8; NONCE_LEN]>(), secret.to_vec());
        let sealed =
            self.0.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(purpose), &mut text);
        sealed.expect("only texts of 256 GiB are too long");
        SealedSecret([&[VERSION][..], &nonce, &text].concat())
    }

    /// Returns `None` for another key, another purpose, or damaged data.
    pub(crate) fn unseal(&self, purpose: &str, sealed: &SealedSecret) -> Option<Vec<u8>> {
        let (nonce, text) = sealed.0.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let mut text = text.to_vec();
        Some(self.0.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(purpose), &mut text).ok()?.to_vec())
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
