//! Saves a stream from the controller in a file.

use std::io::{self, Write};
use std::path::Path;

use bellows_proto::types::BlobChunk;
use serde_json::json;
use tonic::Streaming;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::{connection, output, units};

/// Creates or replaces the file only when the stream is complete. Only its owner can read it.
pub async fn save(mut chunks: Streaming<BlobChunk>, path: &Path, globals: &Globals) -> Result<(), Failure> {
    let failed = |error: io::Error| {
        Failure::failed(format!("cannot write {}: {error}", path.display())).hint("choose another file")
    };
    if path.metadata().is_ok_and(|existing| !existing.is_file()) {
        return Err(failed(io::Error::other("it is not a regular file")));
    }
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path)).map_err(failed)?;
    let mut size = 0;
    while let Some(chunk) = chunks.message().await.map_err(|status| connection::failure(&status))? {
        file.write_all(&chunk.data).map_err(failed)?;
        size += chunk.data.len() as u64;
    }
    file.as_file().sync_all().and_then(|()| Ok(file.persist(path)?)).map_err(failed)?;
    let name = path.display().to_string();
    output::result(
        globals,
        &json!({ "file": name, "size_bytes": size }),
        &format!("{name} written, {}", units::show_bytes(size)),
    )
}
