//! Blobs that arrive in pieces. A download continues after a broken connection or a killed process.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use digest_io::IoWrapper;
use rustix::fs::FlockOperation;
use sha2::{Digest as _, Sha256};

use super::digest::Digest;
use super::error::{Error, Result, io_error};
use super::files::remove_if_exists;
use super::metadata::Blob;
use super::store::Store;

/// An incomplete blob, locked against other downloads. Its data stays when it is dropped.
#[derive(Debug)]
pub struct PartialBlob {
    store: Store,
    blob: Blob,
    path: PathBuf,
    file: File,
    hash: Sha256,
    received: u64,
}

impl Store {
    /// Waits for other downloads of the blob, in any process. Returns `None` if the store has it then.
    pub fn begin_download(&self, blob: Blob) -> Result<Option<PartialBlob>> {
        let path = self.download_path(&blob.digest).with_extension("part");
        loop {
            let mut file = self.lock_file(&path, FlockOperation::LockExclusive)?;
            // The last holder of the lock may have published or removed the file.
            if !is_at(&file, &path).map_err(io_error("look at", &path))? {
                continue;
            }
            if self.has_blob(&blob.digest)? || self.take_from_node(&blob.digest)? {
                return fs::remove_file(&path).map(|()| None).map_err(io_error("remove", &path));
            }
            let mut hash = IoWrapper(Sha256::new());
            let received = io::copy(&mut file, &mut hash).map_err(io_error("read", &path))?;
            return Ok(Some(PartialBlob { store: self.clone(), blob, path, file, hash: hash.0, received }));
        }
    }

    /// Links a blob that a node with the same folder has downloaded. Returns false if there is none.
    fn take_from_node(&self, digest: &Digest) -> Result<bool> {
        let path = self.download_path(digest);
        match fs::hard_link(&path, self.stored_path(digest)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|()| true).map_err(io_error("link", &path)),
        }
    }

    /// Returns whether the blob was damaged. A node only examines its own downloads.
    pub fn remove_if_damaged(&self, digest: &Digest) -> Result<bool> {
        let path = if self.is_node { self.download_path(digest) } else { self.stored_path(digest) };
        let mut hash = IoWrapper(Sha256::new());
        match File::open(&path).and_then(|mut file| io::copy(&mut file, &mut hash)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            read => read.map_err(io_error("read", &path))?,
        };
        if Digest::finish(hash.0) == *digest {
            return Ok(false);
        }
        remove_if_exists(&path).map(|()| true).map_err(io_error("remove", &path))
    }
}

fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => Ok(found?.ino() == file.metadata()?.ino()),
    }
}

impl PartialBlob {
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Drops the data received so far.
    pub fn restart(&mut self) -> Result<()> {
        (self.hash, self.received) = (Sha256::new(), 0);
        self.file.set_len(0).and_then(|()| self.file.rewind()).map_err(io_error("truncate", &self.path))
    }

    /// After an error all data is dropped, so that a full disk has room again.
    pub fn append(&mut self, data: &[u8]) -> Result<()> {
        let limit = self.blob.bytes.unwrap_or(self.store.limits().metadata_bytes);
        self.received += data.len() as u64;
        self.hash.update(data);
        let written = match self.received > limit {
            true => Err(Error::TooLarge { what: format!("blob {}", self.blob.digest), limit }),
            false => self.file.write_all(data).map_err(io_error("write", &self.path)),
        };
        written.or_else(|error| self.restart().and(Err(error)))
    }

    /// Verifies the blob and makes it visible. Wrong data is dropped. After a success, the value must not be used again.
    pub fn finish(&mut self) -> Result<()> {
        self.verify().or_else(|error| self.restart().and(Err(error)))?;
        self.file.sync_all().map_err(io_error("sync", &self.path))?;
        if !self.store.is_node {
            return self.store.publish_blobs([(self.blob.digest, self.path.clone())]);
        }
        let _lock = self.store.lock(FlockOperation::LockShared)?;
        fs::rename(&self.path, self.store.download_path(&self.blob.digest)).map_err(io_error("publish", &self.path))
    }

    fn verify(&self) -> Result<()> {
        let digest = self.blob.digest;
        if let Some(expected) = self.blob.bytes.filter(|expected| *expected != self.received) {
            return Err(Error::WrongSize { digest, expected, actual: self.received });
        }
        match Digest::finish(self.hash.clone()) {
            actual if actual == digest => Ok(()),
            actual => Err(Error::WrongDigest { expected: digest, actual }),
        }
    }
}
