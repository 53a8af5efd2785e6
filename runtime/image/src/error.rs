use std::io;
use std::path::PathBuf;

use super::digest::{Digest, InvalidDigest};
use super::refusal::EntryRejection;

/// A failed operation on the store or on an image. After an error nothing partial is visible.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {operation} {}{}", path.display(), advice(source))]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the image store {} has version {found}, but this program supports only versions up to {known}: use a newer program or another folder", path.display())]
    NewerStore { path: PathBuf, found: u32, known: u32 },
    #[error("{} is not an image store ({why}): choose an empty or a new folder", path.display())]
    NotAStore { path: PathBuf, why: String },
    #[error("{} is damaged: remove the image and load it again", path.display())]
    DamagedStore {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error("cannot reuse /{file} of the unpacked image {image}: run `bellows image verify`")]
    DamagedTree {
        image: Digest,
        file: String,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    InvalidDigest(#[from] InvalidDigest),
    #[error(
        "invalid image name `{name}`: {why}. Use letters, digits and . _ - / : with at most 255 characters, such as `shop/web:1.2`"
    )]
    BadName { name: String, why: &'static str },
    #[error("blob {expected} is damaged: its content has the digest {actual}. Fetch it again")]
    WrongDigest { expected: Digest, actual: Digest },
    #[error("blob {digest} has {actual} bytes instead of {expected}. Fetch it again")]
    WrongSize { digest: Digest, expected: u64, actual: u64 },
    #[error("{what} is larger than the limit of {limit} bytes: it is damaged or not part of an image")]
    TooLarge { what: String, limit: u64 },
    #[error(
        "the unpacked layer {layer} has the digest {actual}, but the image's config says {expected}: build the image again"
    )]
    WrongDiffId { layer: Digest, expected: String, actual: Digest },
    #[error("blob {digest} is not in the store: load the image first")]
    MissingBlob { digest: Digest },
    #[error("{member} is missing in {}: the image is incomplete, save it again", source_path.display())]
    MissingMember { source_path: PathBuf, member: String },
    #[error("{} is not an image: {why}; expected an OCI layout (a folder or tar archive with `oci-layout` and `index.json`), or what `docker save` or `skopeo copy .. docker-archive:` writes", path.display())]
    NotAnImage { path: PathBuf, why: String },
    #[error("invalid {what} {digest}: the image is damaged, save it again")]
    Metadata {
        what: &'static str,
        digest: Digest,
        #[source]
        source: oci_spec::OciSpecError,
    },
    #[error("image {digest} cannot be used: {why}")]
    Unusable { digest: Digest, why: String },
    #[error("no image for {wanted} in {}: it offers {offered}; build or save it for {wanted}", path.display())]
    NoPlatform { path: PathBuf, wanted: String, offered: String },
    #[error("no image `{pick}` in {}: it contains {names}", path.display())]
    NoSuchImage { path: PathBuf, pick: String, names: String },
    #[error("{} contains several images: choose one of {names}, or load all of them", path.display())]
    SeveralImages { path: PathBuf, names: String },
    #[error("no image `{reference}` in the store: {known}")]
    UnknownImage { reference: String, known: String },
    #[error("`{reference}` matches several images: {matches}. Use more digits")]
    Ambiguous { reference: String, matches: String },
    #[error(transparent)]
    Refused(#[from] Box<EntryRejection>),
    #[error("cannot read layer {layer}: it is damaged or not a {expected}. Build the image again")]
    UnreadableLayer {
        layer: Digest,
        expected: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("the image's user `{user}` cannot be resolved: {why}")]
    UnknownUser { user: String, why: String },
    #[error("cannot pack {}: {why}", path.display())]
    CannotPack { path: PathBuf, why: String },
}

impl Error {
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    }
}

/// Returns how to fix common errors of the operating system.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            " (the disk is full: remove images that are no longer needed, or other files, then retry)"
        }
        io::ErrorKind::ReadOnlyFilesystem => " (choose a folder on a writable file system)",
        io::ErrorKind::PermissionDenied => " (run as the owner of that folder, or as root)",
        _ => "",
    }
}

pub type Result<T> = std::result::Result<T, Error>;

/// Adds operation and path to an I/O error.
pub(super) fn io_error(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Error {
    let path = path.into();
    move |source| Error::Io { operation, path, source }
}

/// Like [`io_error`], for errors from rustix.
pub(super) fn os_error(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(rustix::io::Errno) -> Error {
    let path = path.into();
    move |errno| Error::Io { operation, path, source: errno.into() }
}
