//! The volumes of this node: one file for each in the state directory. All methods block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bellows_agent_core::{Bytes, ReplicaId};
use bellows_proto::node::VolumeSize;
use bellows_proto::types::VolumeMount;
use bellows_runtime::volume::{self, OpenVolume};
use bellows_types::app::bounds::is_name;
use tempfile::NamedTempFile;

/// Left on the disk for the journal, logs and images.
const RESERVE_BYTES: u64 = 256 << 20;
const EXTENSION: &str = "ext4";
const UNFINISHED: &str = ".unfinished";

pub(crate) struct VolumeStore {
    folder: PathBuf,
    /// Which replica uses which file, and whether it shares it.
    claims: Mutex<BTreeMap<(PathBuf, ReplicaId), bool>>,
}

impl VolumeStore {
    /// Cleans up after an agent that was killed during a backup or a restore.
    pub(crate) fn open(folder: PathBuf) -> Self {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let cleaned = match entry.file_name().to_string_lossy() {
                name if name.starts_with(UNFINISHED) => fs::remove_file(&path),
                name if name.ends_with(EXTENSION) => OpenVolume::open(&path).and_then(|volume| volume.thaw()),
                _ => Ok(()),
            };
            if let Err(error) = cleaned {
                tracing::error!(path = %path.display(), %error, "cannot open a volume; check it with e2fsck");
            }
        }
        Self { folder, claims: Mutex::default() }
    }

    pub(crate) fn path(&self, tenant: &str, name: &str) -> Option<PathBuf> {
        (is_name(tenant) && is_name(name)).then(|| self.folder.join(format!("{tenant}.{name}.{EXTENSION}")))
    }

    /// Keeps a second writer out, whatever a leader orders.
    pub(crate) fn claim(
        &self,
        replica: ReplicaId,
        tenant: &str,
        VolumeMount { name, shared, .. }: &VolumeMount,
    ) -> Result<PathBuf, String> {
        let mut claims = self.claims();
        let path = self.path(tenant, name).filter(|path| path.exists());
        let path = path.ok_or_else(|| {
            format!("volume {name} is missing in {}; run `bellows volume restore`", self.folder.display())
        })?;
        if let Some(((_, other), _)) =
            claims.iter().find(|((used, user), shares)| *used == path && *user != replica && !(**shares && *shared))
        {
            return Err(format!("replica {other} still uses volume {name}"));
        }
        claims.insert((path.clone(), replica), *shared);
        Ok(path)
    }

    pub(crate) fn release(&self, replica: ReplicaId) {
        self.claims().retain(|(_, user), _| *user != replica);
    }

    pub(crate) fn measure(path: &Path) -> io::Result<VolumeSize> {
        Ok(VolumeSize { size_bytes: path.metadata()?.len(), used_bytes: OpenVolume::open(path)?.used_bytes()? })
    }

    /// Creates or enlarges a volume.
    pub(crate) fn ensure(&self, path: &Path, bytes: u64) -> io::Result<()> {
        if path.try_exists()? {
            let size = path.metadata()?.len();
            self.require_room(bytes.saturating_sub(size))?;
            return OpenVolume::open(path)?.grow(bytes.max(size));
        }
        let file = self.unfinished(bytes)?;
        volume::allocate(file.as_file(), bytes)?;
        volume::format(file.path())?;
        file.persist_noclobber(path)?.sync_all()?;
        File::open(&self.folder)?.sync_all()
    }

    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        self.while_unused(path, || if path.try_exists()? { fs::remove_file(path) } else { Ok(()) })
    }

    /// Returns a backup: the file system, compressed by zstd with its size and a checksum.
    pub(crate) fn export(&self, path: &Path) -> io::Result<impl Read + Send + use<>> {
        let volume = OpenVolume::open(path)?;
        let copy = self.unfinished(volume.used_bytes()?)?.into_file();
        volume.snapshot(&copy)?;
        let size = copy.metadata()?.len();
        let mut encoder = zstd::stream::read::Encoder::new(copy, 1)?;
        encoder.set_pledged_src_size(Some(size))?;
        encoder.include_checksum(true).map(|()| encoder)
    }

    /// Replaces a volume only after the whole backup has been read and mounted.
    pub(crate) fn import(&self, path: &Path, mut backup: impl Read, least_bytes: u64) -> io::Result<()> {
        let damaged = |cause: &dyn std::fmt::Display| {
            io::Error::other(format!(
                "the backup is damaged, or not from `bellows volume backup` ({cause}); nothing was changed"
            ))
        };
        let mut header = [0; 18];
        backup.read_exact(&mut header).map_err(|error| damaged(&error))?;
        let size = zstd::zstd_safe::get_frame_content_size(&header)
            .ok()
            .flatten()
            .ok_or_else(|| damaged(&"it has no size"))?;
        let file = self.unfinished(size.max(least_bytes))?;
        volume::allocate(file.as_file(), size)?;
        let mut content = zstd::Decoder::new(header.chain(backup))?.single_frame();
        let (mut block, zeros, mut offset) = (vec![0; 64 << 10], vec![0; 64 << 10], 0);
        while let length @ 1.. = content.read(&mut block).map_err(|error| damaged(&error))? {
            if block[..length] != zeros[..length] {
                file.as_file().write_all_at(&block[..length], offset)?;
            }
            offset += length as u64;
        }
        file.as_file().sync_all()?;
        let volume = OpenVolume::open(file.path()).map_err(|error| damaged(&error))?;
        if least_bytes > size {
            volume.grow(least_bytes)?;
        }
        self.while_unused(path, || Ok(file.persist(path).map(drop)?))?;
        File::open(&self.folder)?.sync_all()
    }

    fn while_unused(&self, path: &Path, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match self.claims().keys().find(|(used, _)| used == path) {
            Some((_, replica)) => {
                Err(io::Error::other(format!("replica {replica} still uses it; retry when it has stopped")))
            }
            None => change(),
        }
    }

    fn unfinished(&self, bytes: u64) -> io::Result<NamedTempFile> {
        fs::create_dir_all(&self.folder)?;
        self.require_room(bytes)?;
        NamedTempFile::with_prefix_in(UNFINISHED, &self.folder)
    }

    fn require_room(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.folder)?;
        match (disk.f_bavail * disk.f_frsize).saturating_sub(RESERVE_BYTES) {
            free if free < bytes => Err(io::Error::other(format!(
                "it needs {}, but the disk has room for {} MiB",
                Bytes(bytes),
                free >> 20
            ))),
            _ => Ok(()),
        }
    }

    fn claims(&self) -> MutexGuard<'_, BTreeMap<(PathBuf, ReplicaId), bool>> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
