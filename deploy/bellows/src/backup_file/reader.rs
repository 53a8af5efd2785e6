//! Opens a backup, sealed or plain. It may be a pipe, so nothing is read twice or before it is needed.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::path::Path;

use age::{DecryptError, Decryptor};
use bellows_types::backup::{BackupLabel, SparseHeader};

use crate::failure::Failure;

const SEAL_MAGIC: &[u8] = b"age-encryption.org/";
/// The default limit depends on the machine's load. This one allows 1 GiB of memory.
const MAX_WORK_FACTOR: u8 = 20;

pub type BackupContent = Box<dyn Read + Send>;

pub struct BackupInput {
    bytes: BackupContent,
    is_sealed: bool,
}

#[derive(Debug)]
pub enum UnsealError {
    Passphrase,
    Damaged(io::Error),
}

impl UnsealError {
    pub fn about(self, path: &Path) -> Failure {
        match self {
            Self::Passphrase => Failure::failed(format!("the passphrase of {} is wrong", path.display()))
                .hint("use the one that was given to `bellows backup`"),
            Self::Damaged(error) => Failure::failed(format!("the backup {} is damaged: {error}", path.display()))
                .hint("nothing was changed; use another copy"),
        }
    }
}

impl BackupInput {
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut file = BufReader::new(File::open(path)?);
        let mut beginning = Vec::new();
        read_up_to(&mut file, &mut beginning, SEAL_MAGIC.len())?;
        Ok(Self { is_sealed: beginning == SEAL_MAGIC, bytes: Box::new(Cursor::new(beginning).chain(file)) })
    }

    pub fn is_sealed(&self) -> bool {
        self.is_sealed
    }

    /// Returns the plain file. A read fails where a sealed one is damaged or cut off.
    pub fn unseal(self, passphrase: Option<&str>) -> Result<BackupContent, UnsealError> {
        if !self.is_sealed {
            return Ok(self.bytes);
        }
        let mut identity = age::scrypt::Identity::new(passphrase.ok_or(UnsealError::Passphrase)?.to_owned().into());
        identity.set_max_work_factor(MAX_WORK_FACTOR);
        match Decryptor::new(self.bytes).and_then(|sealed| sealed.decrypt([&identity as _].into_iter())) {
            Ok(content) => Ok(Box::new(content)),
            Err(DecryptError::DecryptionFailed) => Err(UnsealError::Passphrase),
            Err(DecryptError::Io(error)) => Err(UnsealError::Damaged(error)),
            Err(_) => Err(UnsealError::Damaged(io::Error::other("its seal is not one that Bellows writes"))),
        }
    }
}

/// Returns the label of a volume's backup, if it has one, and all that follows.
pub fn split_label(mut content: BackupContent) -> io::Result<(Option<BackupLabel>, BackupContent)> {
    let mut beginning = Vec::new();
    read_up_to(&mut content, &mut beginning, SparseHeader::BYTES)?;
    let needed = BackupLabel::bytes_to_read(&beginning);
    read_up_to(&mut content, &mut beginning, needed)?;
    let (label, length) = BackupLabel::parse(&beginning).unzip();
    beginning.drain(..length.unwrap_or(0));
    Ok((label, Box::new(Cursor::new(beginning).chain(content))))
}

/// Extends `bytes` to this length, unless the input ends before.
pub(super) fn read_up_to(input: &mut impl Read, bytes: &mut Vec<u8>, length: usize) -> io::Result<()> {
    input.take(length.saturating_sub(bytes.len()) as u64).read_to_end(bytes).map(drop)
}
