//! Makes the upload of `bellows volume fill`: the volume's size, and a compressed tar archive.

mod merge;

use std::fs::{self, Metadata};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use bellows_types::Bytes;
use bellows_types::app::bounds::VOLUME_BYTES;
use bellows_types::app::mounts::DEFAULT_VOLUME_BYTES;
use bellows_types::volume::ArchiveHeader;
use tar::Builder;

use super::cp::{self, CopyPath};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const COMPRESSION_LEVEL: i32 = 1;
const BLOCK_BYTES: u64 = 4 << 10;
/// ext4 has one inode for this much of a volume.
const BYTES_PER_FILE: u64 = 16 << 10;

pub struct VolumeContents {
    source: ContentSource,
    needed: SpaceEstimate,
}

enum ContentSource {
    Folder(PathBuf),
    /// A compressed archive from a replica. It is kept in a file, because its size must be known first.
    Saved(fs::File),
}

#[derive(Default)]
struct SpaceEstimate {
    bytes: u64,
    files: u64,
}

impl SpaceEstimate {
    fn add(&mut self, length: u64) {
        self.bytes += length.max(1).next_multiple_of(BLOCK_BYTES);
        self.files += 1;
    }

    /// Leaves a quarter for the file system and for the first writes.
    fn volume_size(&self) -> u64 {
        (self.bytes.max(self.files * BYTES_PER_FILE) / 4 * 5).next_multiple_of(VOLUME_BYTES.min)
    }
}

impl VolumeContents {
    /// Takes a local folder, or any number of `APP:/PATH`.
    pub async fn open(sources: &[String], globals: &Globals) -> Result<Self, Failure> {
        let failed = |error| Failure::failed(format!("cannot collect the files: {error}; nothing was changed"));
        let mut saved = Vec::new();
        for source in sources {
            match CopyPath::parse(source) {
                CopyPath::Local(folder) if sources.len() == 1 => return Self::of_folder(&folder),
                CopyPath::Local(_) => return Err(Failure::usage("only folders of replicas, APP:/PATH, can be merged")),
                CopyPath::InReplica { subject, path } => {
                    let read = move |archive| save(archive).map_err(failed);
                    saved.push((source.clone(), cp::read_archive(&subject, &path, globals, read).await?));
                }
            }
        }
        let archive = match saved.pop_if(|_| sources.len() == 1) {
            Some((_, only)) => Ok(only),
            None => merge::merge(&saved),
        };
        archive.and_then(Self::of_archive).map_err(failed)
    }

    fn of_folder(named: &Path) -> Result<Self, Failure> {
        let Some(folder) = named.canonicalize().ok().filter(|folder| folder.is_dir()) else {
            return Err(Failure::not_found(format!("there is no local folder {}", named.display()))
                .hint("name a folder that you may read, or APP:/PATH; `bellows volume restore` takes a backup"));
        };
        let mut needed = SpaceEstimate::default();
        let measured = walk(&folder, |_, found| {
            needed.add(found.len());
            Ok(())
        });
        measured.map_err(unreadable)?;
        Ok(Self { source: ContentSource::Folder(folder), needed })
    }

    fn of_archive(mut file: fs::File) -> io::Result<Self> {
        let mut needed = SpaceEstimate::default();
        for entry in reopen(&file)?.entries()? {
            let entry = entry?;
            if needed.files == 0 && !entry.header().entry_type().is_dir() {
                return Err(io::Error::other(format!("{:?} is no folder; `bellows cp` copies files", entry.path()?)));
            }
            needed.add(entry.size());
        }
        file.rewind()?;
        Ok(Self { source: ContentSource::Saved(file), needed })
    }

    /// Returns the size to ask for. An existing volume never shrinks.
    pub fn size(&self, asked: Option<u64>, exists: bool) -> Bytes {
        Bytes(asked.unwrap_or(self.needed.volume_size().max(if exists { 0 } else { DEFAULT_VOLUME_BYTES })))
    }

    /// After an error the compressed data has no end, so the node refuses it.
    pub fn write(self, size: Bytes, mut output: impl Write) -> Result<(), Failure> {
        let write = || {
            output.write_all(&ArchiveHeader { size }.to_bytes())?;
            match self.source {
                ContentSource::Saved(mut file) => io::copy(&mut file, &mut output).map(drop),
                ContentSource::Folder(folder) => pack(&folder, compressor(output)?),
            }
        };
        write().map_err(unreadable)
    }
}

/// Returns a temporary file with the compressed archive.
fn save(mut archive: impl Read) -> io::Result<fs::File> {
    let mut encoder = compressor(tempfile::tempfile()?)?;
    io::copy(&mut archive, &mut encoder)?;
    encoder.finish()
}

fn reopen(mut saved: &fs::File) -> io::Result<tar::Archive<impl Read>> {
    saved.rewind()?;
    Ok(tar::Archive::new(zstd::Decoder::new(saved)?))
}

fn unreadable(error: io::Error) -> Failure {
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    let failure = Failure::failed(format!("cannot read the files: {error}; nothing was changed"));
    if is_denied { failure.hint("the files of other users need `sudo`") } else { failure }
}

fn compressor<W: Write>(output: W) -> io::Result<zstd::Encoder<'static, W>> {
    let mut encoder = zstd::Encoder::new(output, COMPRESSION_LEVEL)?;
    encoder.include_checksum(true)?;
    Ok(encoder)
}

fn pack(folder: &Path, output: zstd::Encoder<'_, impl Write>) -> io::Result<()> {
    let mut archive = Builder::new(output);
    archive.follow_symlinks(false);
    walk(folder, |path, found| {
        if !found.is_dir() && !found.is_file() && !found.is_symlink() {
            output::message!("note: {} is left out, because it is a socket, pipe or device", path.display());
            return Ok(());
        }
        archive.append_path_with_name(path, Path::new("volume").join(path.strip_prefix(folder).unwrap_or(path)))
    })?;
    archive.into_inner()?.finish()?.flush()
}

/// Visits a folder before its contents, and follows no link.
fn walk(folder: &Path, mut visit: impl FnMut(&Path, &Metadata) -> io::Result<()>) -> io::Result<()> {
    let mut paths = vec![folder.to_owned()];
    while let Some(path) = paths.pop() {
        let mut step = || {
            let found = fs::symlink_metadata(&path)?;
            visit(&path, &found)?;
            for entry in found.is_dir().then(|| fs::read_dir(&path)).transpose()?.into_iter().flatten() {
                paths.push(entry?.path());
            }
            Ok(())
        };
        step().map_err(|error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    }
    Ok(())
}
