//! Builds one tree from packed layers and from layers that other trees have. `sharing` shows the folders.
//!
//! Both kinds go through the same plan, so they give the same tree. No step changes an existing file: a higher layer only replaces
//! its name. That is why trees can share inodes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::checksums::{self, ChecksumReader, Checksums};
use super::decode::{self, UnpackedTotals, VisitError};
use super::entry::{EntryAction, EntryMetadata, LayerEntry};
use super::error::{Error, Result, io_error};
use super::large_ids;
use super::layer_index::{IndexedEntry, LayerIndexWriter};
use super::limits::ImageLimits;
use super::plan::{TreePath, TreePlan, TreeStep};
use super::sharing::{self, INDEX, LAYERS, UnpackedLayer, WantedLayer, needs_single_link};
use super::store::make_folder;
use super::unpack::{SkippedEntry, original_accounts, read_accounts};
use super::write::TreeWriter;

type Visited<T> = std::result::Result<T, VisitError>;

/// Number of skipped entries that are recorded.
const NOTES: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReuseMode {
    Link,
    Copy,
}

#[derive(Clone, Copy, Default)]
struct EntryPosition {
    layer: usize,
    number: u64,
}

pub(super) struct TreeAssembler {
    folder: PathBuf,
    limits: ImageLimits,
    mode: ReuseMode,
    plan: TreePlan,
    totals: UnpackedTotals,
    skipped: Vec<SkippedEntry>,
    rootfs: TreeWriter,
    checksums: Checksums,
    /// Writes below `layers/`.
    displaced: TreeWriter,
    displaced_checksums: Checksums,
    layer_folders: Vec<String>,
    current: EntryPosition,
    /// The files of `rootfs` that other trees look for at this path.
    origins: BTreeMap<TreePath, EntryPosition>,
}

impl TreeAssembler {
    pub(super) fn create(folder: &Path, limits: &ImageLimits, mode: ReuseMode) -> Result<Self> {
        let writer = |name| make_folder(&folder.join(name)).and_then(|()| TreeWriter::open(&folder.join(name)));
        Ok(Self {
            folder: folder.to_owned(),
            limits: *limits,
            mode,
            plan: TreePlan::new(limits),
            totals: UnpackedTotals::default(),
            skipped: Vec::new(),
            rootfs: writer("rootfs")?,
            checksums: Checksums::default(),
            displaced: writer(LAYERS)?,
            displaced_checksums: Checksums::default(),
            layer_folders: Vec::new(),
            current: EntryPosition::default(),
            origins: BTreeMap::new(),
        })
    }

    pub(super) fn add_packed(&mut self, layer: &WantedLayer, blob: File) -> Result<()> {
        let mut index = LayerIndexWriter::create(self.begin_layer(layer)?)?;
        let limits = self.limits;
        let mut totals = self.totals;
        decode::walk(blob, &layer.blob, &layer.diff_id, &limits, &mut totals, &mut |entry, content, shown| {
            let file = self.prepare(entry, shown)?;
            let write = |content: &mut dyn Read| {
                file.as_ref().map_or(Ok(()), |path| self.rootfs.make_file(path, &entry.meta, content))
            };
            let checksum = index.add(entry, shown, content, write)?;
            file.map_or(Ok(()), |path| self.record_file(path, entry, checksum))
        })?;
        index.finish()?;
        self.end_layer(totals)
    }

    pub(super) fn add_unpacked(&mut self, layer: &WantedLayer, source: &UnpackedLayer) -> Result<()> {
        source.index.copy_to(&self.begin_layer(layer)?)?;
        let damaged = |path: &[u8], cause| Error::DamagedTree {
            image: source.image,
            file: path.escape_ascii().to_string(),
            source: cause,
        };
        let mut rootfs = TreeWriter::open(&source.root).map_err(|error| damaged(b"", io::Error::other(error)))?;
        let mut folder = TreeWriter::open(&source.folder)?;
        let displaced = source.displaced()?;
        let limits = self.limits;
        let mut totals = self.totals;
        source.index.replay(&layer.blob, &limits, &mut totals, |IndexedEntry { entry, shown, checksum, .. }| {
            let Some(path) = self.prepare(entry, shown)? else { return Ok(()) };
            let (tree, there) = match displaced.contains(&self.current.number) {
                true => (&mut folder, self.current.number.to_string().into_bytes()),
                false => (&mut rootfs, entry.path.join(&b'/')),
            };
            let file = ReusedFile { tree, path: &there, entry, checksum: *checksum };
            match file.add_to(&mut self.rootfs, &path, self.mode) {
                Err(VisitError::Unreadable(cause)) => Err(damaged(&path, cause).into()),
                added => added.and_then(|()| self.record_file(path, entry, *checksum)),
            }
        })?;
        self.end_layer(totals)
    }

    /// Completes the tree and returns what was skipped.
    pub(super) fn finish(mut self) -> Result<Vec<SkippedEntry>> {
        self.map_accounts()?;
        self.rootfs.finish(self.plan.folders())?;
        for (folder, list) in [(&self.folder, &self.checksums), (&self.folder.join(LAYERS), &self.displaced_checksums)]
        {
            let path = folder.join(checksums::FILE);
            fs::write(&path, list.encode()).map_err(io_error("write", &path))?;
        }
        let lost = self.rootfs.attributes_lost();
        if lost > 0 {
            let why = format!("{lost} extended attributes, which the file system of the store or its rights refuse");
            self.skipped.push(SkippedEntry { entry: String::new(), why });
        }
        Ok(self.skipped)
    }

    /// Gives the accounts the ids that their files have got, so that `su`, `chown` and `whoami` agree with them.
    fn map_accounts(&mut self) -> Result<()> {
        let root = self.folder.join("rootfs");
        let passwd = read_accounts(&root, "passwd")?;
        let group = read_accounts(&root, "group")?;
        let files = [
            ("passwd", &passwd, large_ids::map_passwd(&passwd, &group)),
            ("group", &group, large_ids::map_group(&group)),
        ];
        for (name, original, mapped) in files {
            let path = format!("etc/{name}");
            // A file that is reached through a symbolic link stays as it is.
            if mapped != *original && self.checksums.get(path.as_bytes()).is_some() {
                let kept = original_accounts(&root, name);
                fs::write(&kept, original).map_err(io_error("write", kept))?;
                self.replace_file(&path, &mapped)?;
            }
        }
        Ok(())
    }

    fn replace_file(&mut self, path: &str, content: &[u8]) -> Result<()> {
        let old = self.rootfs.open_file(path.as_bytes()).and_then(|file| file.metadata());
        let old = old.map_err(io_error("look at", self.folder.join("rootfs").join(path)))?;
        let meta = EntryMetadata {
            mode: old.mode() & 0o7777,
            uid: old.uid(),
            gid: old.gid(),
            mtime: (old.mtime(), 0),
            attributes: Vec::new(),
        };
        self.remove(path.as_bytes())?;
        self.checksums.insert(path.into(), Some(crc32fast::hash(content)));
        self.rootfs.write_file(path.as_bytes(), &meta, content)
    }

    /// Returns the path for the layer's index.
    fn begin_layer(&mut self, layer: &WantedLayer) -> Result<PathBuf> {
        self.plan.begin_layer();
        self.current = EntryPosition { layer: self.layer_folders.len(), number: 0 };
        let name = sharing::folder_name(self.current.layer, &layer.key);
        let folder = self.folder.join(LAYERS).join(&name);
        self.layer_folders.push(name);
        make_folder(&folder).map(|()| folder.join(INDEX))
    }

    fn end_layer(&mut self, totals: UnpackedTotals) -> Result<()> {
        self.totals = totals;
        self.plan.end_layer().map_or(Ok(()), |links| self.remove(&links))
    }

    /// Performs the next entry, except that it returns the path of a regular file for the caller to create.
    fn prepare(&mut self, entry: &LayerEntry, shown: &str) -> Visited<Option<TreePath>> {
        self.current.number += 1;
        if let EntryAction::Skip(why) = &entry.action
            && self.skipped.len() < NOTES
        {
            self.skipped.push(SkippedEntry { entry: shown.to_owned(), why: why.clone() });
        }
        let mut file = None;
        for step in self.plan.add(entry)? {
            match step {
                TreeStep::Remove(path) => self.remove(&path)?,
                TreeStep::MakeFolder(path) => self.rootfs.make_folder(&path)?,
                TreeStep::MakeFile(path) => file = Some(path),
                TreeStep::MakeFifo(path) => self.rootfs.make_fifo(&path, &entry.meta)?,
                TreeStep::MakeSymbolicLink { path, target } => {
                    self.rootfs.make_symbolic_link(&path, &target, &entry.meta)?
                }
                TreeStep::MakeHardLink { path, target } => {
                    self.rootfs.make_hard_link(&path, &target)?;
                    self.checksums.insert(path, self.checksums.get(&target));
                }
            }
        }
        Ok(file)
    }

    fn record_file(&mut self, path: TreePath, entry: &LayerEntry, checksum: u32) -> Visited<()> {
        self.checksums.insert(path.clone(), Some(checksum));
        if path == entry.path.join(&b'/') {
            self.origins.insert(path, self.current);
            return Ok(());
        }
        // A symbolic link has led the file elsewhere, which other trees cannot know.
        let place = self.displaced_path(self.current);
        self.displaced_checksums.insert(place.clone(), Some(checksum));
        ReusedFile { tree: &mut self.rootfs, path: &path, entry, checksum }.add_to(
            &mut self.displaced,
            &place,
            self.mode,
        )
    }

    /// Removes a file or a directory from `rootfs`. Its regular files move to the folders of their layers.
    fn remove(&mut self, path: &[u8]) -> Result<()> {
        let is_moved = self.origins.contains_key(path);
        for (file, origin) in checksums::take_subtree(&mut self.origins, path) {
            let place = self.displaced_path(origin);
            self.displaced.move_from(&mut self.rootfs, &file, &place)?;
            self.displaced_checksums.insert(place, self.checksums.get(&file));
        }
        checksums::take_subtree(&mut self.checksums.0, path);
        if is_moved { Ok(()) } else { self.rootfs.remove(path) }
    }

    fn displaced_path(&self, position: EntryPosition) -> TreePath {
        format!("{}/{}", self.layer_folders[position.layer], position.number).into_bytes()
    }
}

/// The unpacked file of an entry.
struct ReusedFile<'a> {
    tree: &'a mut TreeWriter,
    path: &'a [u8],
    entry: &'a LayerEntry,
    checksum: u32,
}

impl ReusedFile<'_> {
    /// Links the file, or else copies it. `VisitError::Unreadable` means that it is damaged.
    fn add_to(self, target: &mut TreeWriter, path: &[u8], mode: ReuseMode) -> Visited<()> {
        // A link changes the link count at both paths.
        let may_link = mode == ReuseMode::Link && !needs_single_link(path) && !needs_single_link(self.path);
        if may_link
            && self.tree.is_linkable(self.path, self.entry).map_err(VisitError::Unreadable)?
            && target.link_from(self.tree, self.path, path)?
        {
            return Ok(());
        }
        let mut content = ChecksumReader::new(self.tree.open_file(self.path).map_err(VisitError::Unreadable)?);
        target.make_file(path, &self.entry.meta, &mut content)?;
        match content.finish() == self.checksum {
            true => Ok(()),
            false => Err(VisitError::Unreadable(io::Error::other("its content has changed"))),
        }
    }
}
