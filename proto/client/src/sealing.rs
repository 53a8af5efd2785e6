//! Encrypts secrets and the state in a backup. Commands use it to check a backup's passphrase without a controller.
//!
//! A sealed text is a version byte, a random nonce, and the text encrypted with ChaCha20-Poly1305.

use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

const VERSION: u8 = 1;
/// The purpose of the state in a backup.
pub const BACKUP: &str = "backup";

pub type KeyBytes = [u8; 32];

pub fn seal(key: &KeyBytes, purpose: &str, secret: &[u8]) -> Vec<u8> {
    let (nonce, mut text) = (rand::random::<[u8; NONCE_LEN]>(), secret.to_vec());
    let sealed =
        cipher(key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(purpose), &mut text);
    sealed.expect("only texts of 256 GiB are too long");
    [&[VERSION][..], &nonce, &text].concat()
}

/// Returns `None` for another key, another purpose, or damaged data.
pub fn unseal(key: &KeyBytes, purpose: &str, sealed: &[u8]) -> Option<Vec<u8>> {
    let (nonce, text) = sealed.strip_prefix(&[VERSION])?.split_first_chunk()?;
    let mut text = text.to_vec();
    Some(cipher(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(purpose), &mut text).ok()?.to_vec())
}

fn cipher(key: &KeyBytes) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has 32 bytes"))
}

/// Uses Argon2id with the second recommendation of RFC 9106: 64 MiB, three passes, four lanes.
pub fn derive_key(passphrase: &str, salt: &[u8; 16]) -> KeyBytes {
    let (mut key, params) = (KeyBytes::default(), Params::new(64 << 10, 3, 4, None).expect("these are valid"));
    let derived = Argon2::new(Algorithm::Argon2id, Version::V0x13, params).hash_password_into(
        passphrase.as_bytes(),
        salt,
        &mut key,
    );
    derived.expect("salt and key have valid lengths");
    key
}
