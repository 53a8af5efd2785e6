//! Saves a stream from the controller in a file.

use std::io;
use std::path::Path;

use bellows_proto::types::BlobChunk;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tonic::Streaming;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::{connection, output, units};

pub struct DownloadedFile {
    pub size_bytes: u64,
    pub sha256: String,
}

pub enum DownloadError {
    /// The controller has ended the stream with an error, or the connection was lost.
    Stream(Failure),
    /// The file cannot be written.
    File(io::Error),
}

/// Creates or replaces the file only when the stream is complete and on disk. Only its owner can read it.
pub async fn to_file(mut chunks: Streaming<BlobChunk>, path: &Path) -> Result<DownloadedFile, DownloadError> {
    if path.metadata().is_ok_and(|existing| !existing.is_file()) {
        return Err(DownloadError::File(io::Error::other("it is not a regular file")));
    }
    let temporary = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path));
    let (file, temporary) = temporary.map_err(DownloadError::File)?.into_parts();

    // A slow disk must not block this thread: the controller closes a connection that does not answer its pings.
    let mut file = tokio::fs::File::from_std(file);
    let mut digest = Sha256::new();
    let mut size_bytes = 0;
    let broken = |status| DownloadError::Stream(connection::failure(&status));
    while let Some(chunk) = chunks.message().await.map_err(broken)? {
        file.write_all(&chunk.data).await.map_err(DownloadError::File)?;
        digest.update(&chunk.data);
        size_bytes += chunk.data.len() as u64;
    }

    // Only `flush` reports the error of the last write.
    file.flush().await.map_err(DownloadError::File)?;
    file.sync_all().await.and_then(|()| Ok(temporary.persist(path)?)).map_err(DownloadError::File)?;
    Ok(DownloadedFile { size_bytes, sha256: hex::encode(digest.finalize()) })
}

/// Downloads a file that the user has named, and prints its size.
pub async fn save(chunks: Streaming<BlobChunk>, path: &Path, globals: &Globals) -> Result<(), Failure> {
    let name = path.display().to_string();
    let DownloadedFile { size_bytes, .. } = to_file(chunks, path).await.map_err(|error| match error {
        DownloadError::Stream(failure) => failure,
        DownloadError::File(error) => {
            Failure::failed(format!("cannot write {name}: {error}")).hint("choose another file")
        }
    })?;
    output::result(
        globals,
        &json!({ "file": name, "size_bytes": size_bytes }),
        &format!("{name} written, {}", units::show_bytes(size_bytes)),
    )
}
