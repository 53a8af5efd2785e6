//! The image store: blobs, names and unpacked trees. Several processes can use it at once.
//!
//! ```text
//! version            1
//! lock               locked exclusively to change names or collect garbage, shared to create or publish anything
//! names.json         maps names to manifest digests
//! blobs/sha256/<hex> complete and verified blobs, written elsewhere and renamed
//! downloads/<hex>    blobs that a node has fetched and can fetch again; `<hex>.part` while incomplete
//! pins/<owner>/<hex> images that an agent or a controller needs
//! trees/<hex>/       rootfs/, layers/ and image.json of an unpacked image, written elsewhere and renamed
//! locks/<hex>        locked while an image is being unpacked, so that two processes do not do it twice
//! tmp/<pid>-<n>/     temporary folders, locked by their owners; garbage collection removes those of dead processes
//! ```
//!
//! Only the owner can read the folder, because images contain setuid programs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;

use super::blobs::{copy_verified, read_bounded, sync_folder};
use super::digest::Digest;
use super::error::{Error, Result, io_error, os_error};
use super::limits::ImageLimits;
use super::metadata::{self, Blob, ParsedManifest};
use super::staging::{self, StagingFolder};
use crate::files::{create_private_dir, replace_file};

const VERSION: u32 = 1;

/// Minimum length of an abbreviated digest.
const PREFIX_DIGITS: usize = 4;

/// An open store. Cheap to clone; holds neither locks nor descriptors.
#[derive(Debug, Clone)]
pub struct Store {
    root: PathBuf,
    limits: ImageLimits,
    /// See [`Self::for_node`].
    pub(super) is_node: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageSummary {
    pub name: String,
    /// Digest of the manifest.
    pub digest: Digest,
    /// Size of all stored blobs. `None` if some are missing.
    pub bytes: Option<u64>,
    /// `None` if the manifest is missing.
    pub layers: Option<usize>,
    pub unpacked: bool,
}

impl Store {
    /// Opens the store in `folder`. Creates it if the folder is missing or empty.
    pub fn open(folder: impl AsRef<Path>) -> Result<Self> {
        Self::open_with(folder, ImageLimits::default())
    }

    /// Opens the store with other limits than the default.
    pub fn open_with(folder: impl AsRef<Path>, limits: ImageLimits) -> Result<Self> {
        let folder = folder.as_ref();
        make_folder(folder)?;
        let root = fs::canonicalize(folder).map_err(io_error("find", folder))?;
        let store = Self { root, limits, is_node: false };
        store.check_version()?;
        for name in ["blobs", "blobs/sha256", "trees", "locks", "tmp", "downloads", "pins"] {
            make_folder(&store.root.join(name))?;
        }
        Ok(store)
    }

    /// Keeps downloaded blobs apart from the others. A controller may share the folder, and its blobs may exist nowhere else.
    pub fn for_node(self) -> Self {
        Self { is_node: true, ..self }
    }

    pub fn unpacked_images(&self) -> Result<BTreeSet<Digest>> {
        digests_in(&self.root.join("trees"))
    }

    pub fn is_unpacked(&self, digest: &Digest) -> Result<bool> {
        let path = self.tree_path(digest);
        path.try_exists().map_err(io_error("look for", &path))
    }

    pub fn folder(&self) -> &Path {
        &self.root
    }

    pub fn limits(&self) -> &ImageLimits {
        &self.limits
    }

    fn check_version(&self) -> Result<()> {
        let path = self.root.join("version");
        match fs::read_to_string(&path) {
            Ok(text) => self.known_version(&text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.begin(),
            Err(source) => Err(Error::Io { operation: "read", path, source }),
        }
    }

    fn known_version(&self, text: &str) -> Result<()> {
        match text.trim().parse::<u32>() {
            Ok(found) if found <= VERSION => Ok(()),
            Ok(found) => Err(Error::NewerStore { path: self.root.clone(), found, known: VERSION }),
            Err(_) => {
                Err(Error::NotAStore { path: self.root.clone(), why: "its file `version` has no number".to_owned() })
            }
        }
    }

    /// Writes the version file of a new store. Refuses a folder with other contents.
    fn begin(&self) -> Result<()> {
        let known =
            ["lock", "version.new", "blobs", "trees", "locks", "tmp", "downloads", "pins", "version", "lost+found"];
        for entry in fs::read_dir(&self.root).map_err(io_error("list", &self.root))? {
            let name = entry.map_err(io_error("list", &self.root))?.file_name();
            if !known.iter().any(|known| name == *known) {
                return Err(Error::NotAStore {
                    path: self.root.clone(),
                    why: format!("it has `{}` and no file `version`", name.display()),
                });
            }
        }
        let _lock = self.lock(FlockOperation::LockExclusive)?;
        self.replace("version", format!("{VERSION}\n").as_bytes())
    }

    /// Locks the store until the returned file is dropped.
    pub(super) fn lock(&self, how: FlockOperation) -> Result<File> {
        self.lock_file(&self.root.join("lock"), how)
    }

    /// Prevents other processes from unpacking the same image.
    pub(super) fn lock_tree(&self, digest: &Digest) -> Result<File> {
        self.lock_file(&self.root.join("locks").join(digest.hex()), FlockOperation::LockExclusive)
    }

    pub(super) fn lock_file(&self, path: &Path, how: FlockOperation) -> Result<File> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
        let file = file.map_err(io_error("open", path))?;
        staging::lock(&file, how).map_err(os_error("lock", path))?;
        Ok(file)
    }

    pub(super) fn staging(&self) -> Result<StagingFolder> {
        let _lock = self.lock(FlockOperation::LockShared)?;
        StagingFolder::create(&self.root.join("tmp"))
    }

    /// Returns where to read a blob.
    pub(super) fn blob_path(&self, digest: &Digest) -> PathBuf {
        let downloaded = self.download_path(digest);
        if self.is_node && downloaded.exists() { downloaded } else { self.stored_path(digest) }
    }

    pub(super) fn download_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("downloads").join(digest.hex())
    }

    pub(super) fn stored_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("blobs/sha256").join(digest.hex())
    }

    pub(super) fn tree_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("trees").join(digest.hex())
    }

    /// Stores a blob and returns its size. Keeps nothing if the digest differs.
    pub fn put_blob(&self, digest: &Digest, reader: &mut dyn Read) -> Result<u64> {
        let staging = self.staging()?;
        let path = staging.path().join("blob");
        let bytes = copy_verified(reader, &path, digest, None, self.limits.blob_bytes)?;
        self.publish_blobs([(*digest, path)])?;
        Ok(bytes)
    }

    /// Makes staged blobs visible, which must be verified and synced.
    pub(super) fn publish_blobs(&self, staged: impl IntoIterator<Item = (Digest, PathBuf)>) -> Result<()> {
        let _lock = self.lock(FlockOperation::LockShared)?;
        for (digest, path) in staged {
            fs::rename(&path, self.stored_path(&digest)).map_err(io_error("publish the blob", &path))?;
        }
        sync_folder(&self.root.join("blobs/sha256"))
    }

    pub fn has_blob(&self, digest: &Digest) -> Result<bool> {
        let path = self.blob_path(digest);
        path.try_exists().map_err(io_error("look for", &path))
    }

    pub fn open_blob(&self, digest: &Digest) -> Result<File> {
        let path = self.blob_path(digest);
        File::open(&path).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => Error::MissingBlob { digest: *digest },
            _ => Error::Io { operation: "open", path, source },
        })
    }

    pub fn blob_bytes(&self, digest: &Digest) -> Result<u64> {
        let file = self.open_blob(digest)?;
        Ok(file.metadata().map_err(io_error("look at", self.blob_path(digest)))?.len())
    }

    /// Reads a manifest or config and checks its digest.
    pub fn read_metadata(&self, what: &str, digest: &Digest) -> Result<Vec<u8>> {
        let path = self.blob_path(digest);
        let bytes =
            read_bounded(&mut self.open_blob(digest)?, &format!("{what} {digest}"), self.limits.metadata_bytes, &path)?;
        match Digest::of(&bytes) {
            actual if actual == *digest => Ok(bytes),
            actual => Err(Error::WrongDigest { expected: *digest, actual }),
        }
    }

    pub(super) fn read_manifest(&self, manifest: &Digest) -> Result<ParsedManifest> {
        metadata::parse_manifest(*manifest, &self.read_metadata("manifest", manifest)?, &self.limits)
    }

    /// Returns all blobs of an image in the order to send them: manifest, config, layers from the lowest. The manifest must be in the store.
    pub fn manifest_blobs(&self, manifest: &Digest) -> Result<Vec<Blob>> {
        let parsed = self.read_manifest(manifest)?;
        let own =
            Blob { digest: *manifest, bytes: Some(self.blob_bytes(manifest)?), kind: metadata::BlobKind::Manifest };
        Ok(std::iter::once(own).chain(parsed.blobs()).collect())
    }

    /// Returns the digests of an image's manifest, config and layers, also if it cannot run here.
    pub fn referenced_blobs(&self, manifest: &Digest) -> Result<BTreeSet<Digest>> {
        metadata::references(*manifest, &self.read_metadata("manifest", manifest)?, &self.limits)
    }

    /// Returns the blobs that still have to be fetched, in order. Without the manifest, only the manifest.
    pub fn missing_blobs(&self, manifest: &Digest) -> Result<Vec<Blob>> {
        if !self.has_blob(manifest)? {
            return Ok(vec![Blob { digest: *manifest, bytes: None, kind: metadata::BlobKind::Manifest }]);
        }
        let mut missing = Vec::new();
        for blob in self.manifest_blobs(manifest)? {
            if !self.has_blob(&blob.digest)? && !missing.contains(&blob) {
                missing.push(blob);
            }
        }
        Ok(missing)
    }

    /// Names an image. If another image has the name, it loses it. All blobs must be in the store.
    pub fn register(&self, name: &str, manifest: &Digest) -> Result<()> {
        check_name(name)?;
        let lock = self.lock(FlockOperation::LockExclusive)?;
        if let Some(blob) = self.missing_blobs(manifest)?.first() {
            return Err(Error::MissingBlob { digest: blob.digest });
        }
        let mut names = self.names()?;
        names.insert(name.to_owned(), *manifest);
        self.write_names(&names, &lock)
    }

    pub(super) fn names(&self) -> Result<BTreeMap<String, Digest>> {
        let path = self.root.join("names.json");
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|source| Error::DamagedStore { path, source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(source) => Err(Error::Io { operation: "read", path, source }),
        }
    }

    /// `_lock` proves that the caller holds the exclusive lock.
    fn write_names(&self, names: &BTreeMap<String, Digest>, _lock: &File) -> Result<()> {
        let bytes = serde_json::to_vec_pretty(names).expect("a map of texts is always JSON");
        self.replace("names.json", &bytes)
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let path = self.root.join(name);
        replace_file(&path, bytes, 0o644).map_err(io_error("replace", &path))
    }

    /// Finds an image by name (`:latest` can be omitted), by digest, or by at least 4 digits of its digest.
    pub fn resolve(&self, reference: &str) -> Result<Digest> {
        let names = self.names()?;
        if let Some(digest) = names.get(reference).or_else(|| names.get(&format!("{reference}:latest"))) {
            return Ok(*digest);
        }
        if let Ok(digest) = reference.parse::<Digest>()
            && self.has_blob(&digest)?
        {
            return Ok(digest);
        }
        resolve_prefix(reference, &names)
    }

    /// Returns all named images, sorted by name.
    pub fn list(&self) -> Result<Vec<ImageSummary>> {
        self.names()?.into_iter().map(|(name, digest)| self.describe(name, digest)).collect()
    }

    fn describe(&self, name: String, digest: Digest) -> Result<ImageSummary> {
        let unpacked = self.is_unpacked(&digest)?;
        let mut listed = ImageSummary { name, digest, bytes: None, layers: None, unpacked };
        if !self.has_blob(&digest)? {
            return Ok(listed);
        }
        listed.layers = Some(self.read_manifest(&digest)?.layers.len());
        if self.missing_blobs(&digest)?.is_empty() {
            listed.bytes = self.manifest_blobs(&digest)?.iter().map(|blob| blob.bytes).sum();
        }
        Ok(listed)
    }

    /// Removes a name and returns the image's digest. Garbage collection removes the content later.
    pub fn remove(&self, name: &str) -> Result<Digest> {
        let lock = self.lock(FlockOperation::LockExclusive)?;
        let mut names = self.names()?;
        let name = if names.contains_key(name) { name.to_owned() } else { format!("{name}:latest") };
        let Some(digest) = names.remove(&name) else {
            return Err(unknown(name.trim_end_matches(":latest"), &names));
        };
        self.write_names(&names, &lock)?;
        Ok(digest)
    }
}

pub(super) fn make_folder(path: &Path) -> Result<()> {
    create_private_dir(path).map_err(io_error("create the folder", path))
}

pub(super) fn digests_in(folder: &Path) -> Result<BTreeSet<Digest>> {
    let mut digests = BTreeSet::new();
    for entry in fs::read_dir(folder).map_err(io_error("list", folder))? {
        let name = entry.map_err(io_error("list", folder))?.file_name();
        digests.extend(name.to_str().and_then(|name| Digest::from_hex(name).ok()));
    }
    Ok(digests)
}

/// Allows names that are safe in shells, paths and tables, and that cannot be confused with a digest.
pub(super) fn check_name(name: &str) -> Result<()> {
    let bad = |why| Err(Error::BadName { name: name.chars().take(300).collect(), why });
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"._-/:".contains(&b);
    match name.bytes().next() {
        None => bad("it is empty"),
        Some(first) if !first.is_ascii_alphanumeric() => bad("it begins with neither a letter nor a digit"),
        _ if name.len() > 255 => bad("it is too long"),
        _ if !name.bytes().all(allowed) => bad("it has a character that is not allowed"),
        _ if name.starts_with("sha256:") => bad("it looks like a digest"),
        _ => Ok(()),
    }
}

fn resolve_prefix(reference: &str, names: &BTreeMap<String, Digest>) -> Result<Digest> {
    let digits = reference.strip_prefix("sha256:").unwrap_or(reference);
    if digits.len() < PREFIX_DIGITS {
        return Err(unknown(reference, names));
    }
    let fits: BTreeSet<&Digest> = names.values().filter(|digest| digest.hex().starts_with(digits)).collect();
    let mut fitting = fits.iter();
    match (fitting.next(), fitting.next()) {
        (None, _) => Err(unknown(reference, names)),
        (Some(only), None) => Ok(**only),
        _ => {
            let matches = fits.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            Err(Error::Ambiguous { reference: reference.to_owned(), matches })
        }
    }
}

fn unknown(reference: &str, names: &BTreeMap<String, Digest>) -> Error {
    let known = match names.len() {
        0 => "it is empty: load an image first".to_owned(),
        _ => format!("it has {}", names.keys().take(10).cloned().collect::<Vec<_>>().join(", ")),
    };
    Error::UnknownImage { reference: reference.to_owned(), known }
}
