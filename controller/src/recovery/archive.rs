//! The backup file: a tar archive of `backup.json`, the encrypted `state`, and `blobs/DIGEST` for the images.
//!
//! The command seals the whole archive, and reads the names in `backup.json`.

use std::io::{self, Read, Write};

use bellows_client::sealing::{BACKUP, derive_key, seal, unseal};
use bellows_image::Store;
use bellows_proto::log::BackupState;
use bellows_types::Timestamp;
use bellows_types::backup::BackupSubject;
use digest_io::IoWrapper;
use prost::Message;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{BackupSource, RecoveryError};

const FORMAT: u64 = 1;
const MAX_HEADER_BYTES: u64 = 4 << 10;

#[derive(Serialize, Deserialize)]
struct BackupHeader {
    #[serde(rename = "format")]
    format: u64,
    #[serde(rename = "created_unix_ms")]
    created_unix_ms: u64,
    /// With the next field it names the cluster. Both are missing before version 0.5.
    #[serde(rename = "cluster")]
    cluster: Option<String>,
    #[serde(rename = "cluster_id")]
    cluster_id: Option<String>,
    #[serde(rename = "salt")]
    salt: [u8; 16],
    /// Tells damage from a wrong passphrase.
    #[serde(rename = "state_sha256")]
    state_sha256: String,
}

pub(crate) fn write_archive(
    out: impl Write,
    state: &BackupState,
    store: &Store,
    passphrase: &str,
    subject: BackupSubject,
    now: Timestamp,
) -> io::Result<()> {
    let salt = rand::random();
    let sealed = seal(&derive_key(passphrase, &salt), BACKUP, &state.encode_to_vec());
    let header = BackupHeader {
        format: FORMAT,
        created_unix_ms: now.0,
        cluster: Some(subject.cluster),
        cluster_id: Some(subject.cluster_id),
        salt,
        state_sha256: hex::encode(Sha256::digest(&sealed)),
    };
    let mut archive = tar::Builder::new(out);
    for (name, bytes) in [("backup.json", serde_json::to_vec(&header)?), ("state", sealed)] {
        let mut entry = tar::Header::new_gnu();
        entry.set_size(bytes.len() as u64);
        entry.set_mode(0o600);
        archive.append_data(&mut entry, name, &bytes[..])?;
    }
    for digest in &state.blobs {
        let mut blob = store.open_blob(&digest.parse().map_err(io::Error::other)?).map_err(io::Error::other)?;
        archive.append_file(format!("blobs/{digest}"), &mut blob)?;
    }
    archive.into_inner()?.flush()
}

/// Checks the whole file, and returns its state and its time.
pub(super) fn verify(source: &BackupSource<'_>, passphrase: &str) -> Result<(BackupState, Timestamp), RecoveryError> {
    let path = source.path;
    let damaged = |source| RecoveryError::Damaged { path: path.to_owned(), source };
    let mut archive = tar::Archive::new((source.open)()?);
    let mut entries = archive.entries().map_err(damaged)?;
    let mut next = || entries.next().unwrap_or_else(|| Err(io::Error::other("it ends too early")));
    let header = next().and_then(|entry| Ok(serde_json::from_reader(entry.take(MAX_HEADER_BYTES))?));
    let header: serde_json::Value =
        header.map_err(|_| damaged(io::Error::other("it does not begin like a backup of Bellows")))?;
    if header["format"].as_u64().is_some_and(|format| format > FORMAT) {
        return Err(RecoveryError::Newer { path: path.to_owned() });
    }
    let header: BackupHeader = serde_json::from_value(header).map_err(|error| damaged(error.into()))?;
    let mut sealed = Vec::new();
    next().and_then(|mut entry| entry.read_to_end(&mut sealed)).map_err(damaged)?;
    check_digest(&sealed[..], &header.state_sha256, "the state").map_err(damaged)?;
    let state = unseal(&derive_key(passphrase, &header.salt), BACKUP, &sealed);
    let state = state.ok_or_else(|| RecoveryError::Passphrase { path: path.to_owned() })?;
    let state = BackupState::decode(&*state).map_err(|error| damaged(error.into()))?;
    for digest in &state.blobs {
        next().and_then(|blob| check_digest(blob, digest.trim_start_matches("sha256:"), digest)).map_err(damaged)?;
    }
    // The reader of a sealed file notices only at the end that it was cut off.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(damaged)?;
    Ok((state, Timestamp(header.created_unix_ms)))
}

/// Copies the blobs of a verified file into the store.
pub(super) fn unpack_blobs(source: &BackupSource<'_>, state: &BackupState, store: &Store) -> Result<(), RecoveryError> {
    let (path, mut archive) = (source.path, tar::Archive::new((source.open)()?));
    let damaged = |source| RecoveryError::Damaged { path: path.to_owned(), source };
    for (digest, entry) in state.blobs.iter().zip(archive.entries().map_err(damaged)?.skip(2)) {
        store.put_blob(&digest.parse().map_err(bellows_image::Error::from)?, &mut entry.map_err(damaged)?)?;
    }
    Ok(())
}

fn check_digest(mut data: impl Read, expected: &str, what: &str) -> io::Result<()> {
    let mut digest = IoWrapper(Sha256::new());
    io::copy(&mut data, &mut digest)?;
    if hex::encode(digest.0.finalize()) == expected {
        Ok(())
    } else {
        Err(io::Error::other(format!("the checksum of {what} is wrong")))
    }
}
