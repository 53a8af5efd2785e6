//! Unpacks all layers of an image into one tree.
//!
//! ```text
//! trees/<hex>/ exists? ──yes──▶ read image.json
//!      │ no
//!      ▼
//! lock the image ─▶ exists now? ─▶ temporary folder: layers in order, metadata of directories, image.json ─▶ syncfs ─▶ rename
//! ```
//! A crash before the rename leaves only a temporary folder.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use super::blobs::sync_folder;
use super::checksums::{self, ChecksumReader, Checksums};
use super::config::{self, ImageConfig, ImageUser};
use super::decode::{self, UnpackedTotals, VisitError};
use super::digest::Digest;
use super::entry::{EntryAction, LayerEntry};
use super::error::{Error, Result, io_error, os_error};
use super::limits::ImageLimits;
use super::metadata::{self, ParsedManifest};
use super::pins::set_last_use;
use super::plan::TreePlan;
use super::store::Store;
use super::user;
use super::write::{TreeWriter, read_inside};

/// Limit for `/etc/passwd` and for `/etc/group`: 4 MiB, or 40,000 users.
pub(super) const ACCOUNTS_BYTES: u64 = 4 << 20;

/// Number of skipped entries that are recorded.
const NOTES: usize = 100;

/// An unpacked image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// Digest of the manifest.
    pub digest: Digest,
    /// The tree, used as a read-only lower layer by all its replicas.
    pub root: PathBuf,
    pub config: ImageConfig,
    /// The first 100 entries that were skipped.
    pub skipped: Vec<SkippedEntry>,
}

impl Image {
    /// Resolves another user with the image's `/etc/passwd` and `/etc/group`. See [`ImageUser::spec`] for the syntax; empty means root.
    pub fn user(&self, spec: &str) -> Result<ImageUser> {
        user::resolve(spec, &accounts(&self.root, "etc/passwd")?, &accounts(&self.root, "etc/group")?)
    }
}

fn accounts(root: &Path, path: &str) -> Result<String> {
    Ok(String::from_utf8_lossy(&read_inside(root, path, ACCOUNTS_BYTES)?.unwrap_or_default()).into_owned())
}

/// An entry of the image that is not in the tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedEntry {
    /// The entry's escaped name.
    pub entry: String,
    pub why: String,
}

/// Contents of `image.json`.
#[derive(Serialize, Deserialize)]
struct TreeRecord {
    config: ImageConfig,
    skipped: Vec<SkippedEntry>,
}

impl Store {
    pub fn is_unpacked(&self, digest: &Digest) -> Result<bool> {
        let path = self.tree_path(digest);
        path.try_exists().map_err(io_error("look for", &path))
    }

    /// Unpacks the image unless it is unpacked already. All its blobs must be in the store. Threads and processes can call this at the same time. Owners are
    /// preserved if this process runs as root.
    pub fn unpack(&self, digest: &Digest) -> Result<Image> {
        if self.is_unpacked(digest)? {
            return self.read_tree(digest);
        }
        let _one_at_a_time = self.lock_tree(digest)?;
        if !self.is_unpacked(digest)? {
            let staging = self.staging()?;
            let tree = staging.path().join("tree");
            self.unpack_to(&tree, digest)?;
            self.publish_tree(&tree, digest)?;
        }
        self.read_tree(digest)
    }

    fn read_tree(&self, digest: &Digest) -> Result<Image> {
        let folder = self.tree_path(digest);
        let path = folder.join("image.json");
        let bytes = fs::read(&path).map_err(io_error("read", &path))?;
        let record: TreeRecord =
            serde_json::from_slice(&bytes).map_err(|source| Error::DamagedStore { path, source })?;
        Ok(Image { digest: *digest, root: folder.join("rootfs"), config: record.config, skipped: record.skipped })
    }

    fn unpack_to(&self, folder: &Path, digest: &Digest) -> Result<()> {
        let parsed = self.read_manifest(digest)?;
        let (configuration, diff_ids) =
            metadata::parse_config(&parsed, &self.read_metadata("config", &parsed.config)?)?;
        let root = folder.join("rootfs");
        DirBuilder::new().recursive(true).mode(0o700).create(&root).map_err(io_error("create the folder", &root))?;
        // Layers that releases share stay in the cache while they are used.
        let open = |layer: &Digest| {
            set_last_use(&self.download_path(layer), SystemTime::now()).and_then(|_| self.open_blob(layer))
        };
        let (skipped, checksums) = write_layers(&root, &parsed, &diff_ids, self.limits(), open)?;
        let list = folder.join(checksums::FILE);
        fs::write(&list, checksums.encode()).map_err(io_error("write", &list))?;
        let (passwd, group) = (accounts(&root, "etc/passwd")?, accounts(&root, "etc/group")?);
        let config = config::resolve(*digest, &configuration, &passwd, &group)?;
        let record =
            serde_json::to_vec_pretty(&TreeRecord { config, skipped }).expect("texts and numbers are always JSON");
        let path = folder.join("image.json");
        fs::write(&path, record).map_err(io_error("write", &path))
    }

    fn publish_tree(&self, tree: &Path, digest: &Digest) -> Result<()> {
        let written = File::open(tree).map_err(io_error("open the folder", tree))?;
        // One call for the whole file system is faster than one for each file.
        rustix::fs::syncfs(&written).map_err(os_error("sync", tree))?;
        let _lock = self.lock(FlockOperation::LockShared)?;
        match fs::rename(tree, self.tree_path(digest)) {
            // Another process was faster, which is possible after garbage collection removed the lock file. Both trees are equal.
            Err(error)
                if matches!(
                    error.kind(),
                    std::io::ErrorKind::DirectoryNotEmpty | std::io::ErrorKind::AlreadyExists
                ) =>
            {
                Ok(())
            }
            result => {
                result.map_err(io_error("publish the tree", tree))?;
                sync_folder(&self.folder().join("trees"))
            }
        }
    }
}

fn write_layers(
    root: &Path,
    parsed: &ParsedManifest,
    diff_ids: &[Digest],
    limits: &ImageLimits,
    open: impl Fn(&Digest) -> Result<File>,
) -> Result<(Vec<SkippedEntry>, Checksums)> {
    let mut checksums = Checksums::default();
    let mut plan = TreePlan::new(limits);
    let mut tree = TreeWriter::open(root)?;
    let mut used = UnpackedTotals::default();
    let mut skipped = Vec::new();
    for (layer, diff_id) in parsed.layers.iter().zip(diff_ids) {
        plan.begin_layer();
        decode::walk(open(&layer.digest)?, layer, diff_id, limits, &mut used, &mut |entry, content, shown| {
            note(&mut skipped, entry, shown);
            for step in plan.add(entry)? {
                let mut content = ChecksumReader::new(&mut *content);
                tree.perform(&step, entry, &mut content)?;
                checksums.follow(&step, content.finish());
            }
            Ok::<(), VisitError>(())
        })?;
        if let Some(links) = plan.end_layer() {
            tree.remove(&links)?;
            checksums.remove(&links);
        }
    }
    tree.finish(plan.folders())?;
    if tree.attributes_lost() > 0 {
        let why = format!(
            "{} extended attributes, which the file system of the store or its rights refuse",
            tree.attributes_lost()
        );
        skipped.push(SkippedEntry { entry: String::new(), why });
    }
    Ok((skipped, checksums))
}

fn note(skipped: &mut Vec<SkippedEntry>, entry: &LayerEntry, shown: &str) {
    if let EntryAction::Skip(why) = entry.action
        && skipped.len() < NOTES
    {
        skipped.push(SkippedEntry { entry: shown.to_owned(), why: why.to_owned() });
    }
}
