//! Writes a backup, sealed or plain.

use std::fs::File;
use std::io::{self, Write};
use std::pin::pin;

use age::Encryptor;
use age::stream::StreamWriter;
use futures_util::{Stream, TryStreamExt};
use sha2::{Digest, Sha256};
use tonic::Status;

use super::in_background;
use crate::connection;
use crate::failure::Failure;

/// scrypt then takes 128 MiB for each file. age's own choice depends on the machine, so a smaller one might not open the file.
const WORK_FACTOR: u8 = 17;

/// Describes the bytes in the file, with the seal.
pub struct WrittenFile {
    pub size_bytes: u64,
    pub sha256: String,
}

pub enum DownloadError {
    /// The controller has ended the stream with an error, or the connection was lost.
    Stream(Failure),
    /// The file cannot be written.
    File(io::Error),
}

pub struct BackupWriter(Sealing);

enum Sealing {
    Plain(MeasuredFile),
    Sealed(StreamWriter<MeasuredFile>),
}

struct MeasuredFile {
    file: File,
    digest: Sha256,
    size_bytes: u64,
}

impl BackupWriter {
    /// Seals the file if there is a passphrase.
    pub fn new(file: File, passphrase: Option<&str>) -> io::Result<Self> {
        let file = MeasuredFile { file, digest: Sha256::new(), size_bytes: 0 };
        let Some(passphrase) = passphrase else { return Ok(Self(Sealing::Plain(file))) };
        let mut recipient = age::scrypt::Recipient::new(passphrase.to_owned().into());
        recipient.set_work_factor(WORK_FACTOR);
        let encryptor = Encryptor::with_recipients([&recipient as _].into_iter()).map_err(io::Error::other)?;
        Ok(Self(Sealing::Sealed(encryptor.wrap_output(file)?)))
    }

    /// Returns when a regular file is on disk.
    pub fn finish(self) -> io::Result<WrittenFile> {
        let MeasuredFile { file, digest, size_bytes } = match self.0 {
            Sealing::Plain(file) => file,
            Sealing::Sealed(sealed) => sealed.finish()?,
        };
        if file.metadata()?.is_file() {
            file.sync_all()?;
        }
        Ok(WrittenFile { size_bytes, sha256: hex::encode(digest.finalize()) })
    }
}

impl Write for BackupWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Sealing::Plain(file) => file.write(bytes),
            Sealing::Sealed(sealed) => sealed.write(bytes),
        }
    }

    /// Only [`Self::finish`] can write the last part of a sealed file.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Write for MeasuredFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.digest.update(&bytes[..written]);
        self.size_bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Writes `label` and the stream. Nothing is written if the stream fails at once, and an empty stream is an error.
pub async fn download(
    chunks: impl Stream<Item = Result<Vec<u8>, Status>>,
    file: File,
    label: Vec<u8>,
    passphrase: Option<&str>,
) -> Result<WrittenFile, DownloadError> {
    let mut chunks = pin!(chunks.map_err(|status| DownloadError::Stream(connection::failure(&status))));
    let no_data = || DownloadError::Stream(Failure::failed("the node has sent no data of it; upgrade its agent"));
    let mut next = Some([label, chunks.try_next().await?.ok_or_else(no_data)?].concat());

    let passphrase = passphrase.map(str::to_owned);
    let started = in_background(move || BackupWriter::new(file, passphrase.as_deref()));
    let mut writer = started.await.map_err(DownloadError::File)?;
    while let Some(data) = next {
        writer = in_background(move || writer.write_all(&data).map(|()| writer)).await.map_err(DownloadError::File)?;
        next = chunks.try_next().await?;
    }
    in_background(move || writer.finish()).await.map_err(DownloadError::File)
}
