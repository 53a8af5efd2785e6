//! Which replica uses which file. Claims keep a second writer out, whatever a leader orders.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellows_agent_core::{Bytes, Fence, ReplicaId};
use bellows_proto::types::{AppSpec, VolumeMount};
use bellows_runtime::volume::{self, OpenVolume, UnmountedVolume};
use bellows_types::volume::VolumeFileState;
use bellows_types::{VolumeGeneration, error_chain};

use super::file_lock::{FileLock, FileWork};
use super::{StoreState, VolumeError, VolumeStore, inode};
use crate::wire::convert::single_run;

/// A launch waits this long for other work on its volume. Then it fails, and frees its worker thread.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Holds the claims of containers that could not be adopted. No leader gives a replica this id.
pub(crate) const UNMANAGED: ReplicaId = ReplicaId { fence: Fence { incarnation: 0, term: 0 }, counter: 0 };

#[derive(Clone, Copy, Debug)]
pub(super) struct VolumeClaim {
    generation: VolumeGeneration,
    access: VolumeAccess,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VolumeAccess {
    Exclusive,
    Shared,
    /// See [`bellows_types::AppSpec::joins_writer_of`].
    BesideWriter,
}

impl VolumeAccess {
    fn of(app: &AppSpec, mount: &VolumeMount) -> Self {
        match (mount.shared, single_run(app)) {
            (false, _) => Self::Exclusive,
            (true, None) => Self::Shared,
            (true, Some(_)) => Self::BesideWriter,
        }
    }

    fn allows(self, other: Self) -> bool {
        [self, other].contains(&Self::BesideWriter) || [self, other] == [Self::Shared; 2]
    }
}

struct ClaimedFile<'a> {
    path: PathBuf,
    has_other_users: bool,
    /// `None` during a backup, which replicas need not wait for.
    lock: Option<FileLock<'a>>,
}

impl StoreState {
    pub(super) fn users(&self, key: &str) -> impl Iterator<Item = (ReplicaId, VolumeClaim)> {
        self.claims.iter().filter_map(move |(replica, claims)| Some((*replica, *claims.get(key)?)))
    }

    fn add_claim(&mut self, replica: ReplicaId, key: &str, generation: VolumeGeneration, access: VolumeAccess) {
        self.claims.entry(replica).or_default().insert(key.to_owned(), VolumeClaim { generation, access });
    }
}

impl VolumeStore {
    /// Claims the active file, checks it and mounts it. The caller keeps that mount until the container has its own.
    /// [`Self::release`] must follow, also after a failure.
    pub(crate) fn claim(
        &self,
        replica: ReplicaId,
        app: &AppSpec,
        mount: &VolumeMount,
    ) -> Result<(PathBuf, OpenVolume), VolumeError> {
        let file =
            self.claim_active(replica, &format!("{}/{}", app.tenant, mount.name), VolumeAccess::of(app, mount))?;
        let mounted = self.prepare(&file, Bytes(mount.size_bytes));
        let inode = inode(&file.path)?;
        match &mounted {
            Err(error @ (VolumeError::Unrepairable { .. } | VolumeError::Unmountable { .. })) => {
                self.state().mount_failures.insert(inode, error_chain(error))
            }
            _ => self.state().mount_failures.remove(&inode),
        };
        if file.lock.is_some() {
            self.measure_locked(&file.path, VolumeFileState::Active)?;
        }
        self.publish(&mut self.state());
        Ok((file.path, mounted?))
    }

    /// Records the claim of a container that an earlier agent has started.
    pub(crate) fn adopt_claim(&self, replica: ReplicaId, app: &AppSpec, mount: &VolumeMount) {
        let (key, mut state) = (format!("{}/{}", app.tenant, mount.name), self.state());
        let listing = self.listing(&state, &key).ok();
        let generation = listing.and_then(|listing| listing.rules().active().map(|file| file.label.generation));
        if generation.is_none() {
            tracing::error!(%replica, volume = key, "cannot find the file of a running replica's volume");
        }
        state.add_claim(replica, &key, generation.unwrap_or_default(), VolumeAccess::of(app, mount));
    }

    /// Does not wait for slow work, like the two methods below.
    pub(crate) fn release(&self, replica: ReplicaId) {
        self.state().claims.remove(&replica);
    }

    /// Returns the generations that a replica has mounted, by the volumes' names.
    pub(crate) fn mounted_by(&self, replica: ReplicaId) -> BTreeMap<String, VolumeGeneration> {
        let name = |key: &str| key.split_once('/').unwrap_or_default().1.to_owned();
        let state = self.state();
        state.claims.get(&replica).into_iter().flatten().map(|(key, claim)| (name(key), claim.generation)).collect()
    }

    pub(crate) fn users_of(&self, keys: &BTreeSet<String>) -> BTreeSet<ReplicaId> {
        let state = self.state();
        keys.iter().flat_map(|key| state.users(key)).map(|(replica, _)| replica).collect()
    }

    fn claim_active(
        &self,
        replica: ReplicaId,
        key: &str,
        access: VolumeAccess,
    ) -> Result<ClaimedFile<'_>, VolumeError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        let mut state = self.state();
        loop {
            let listing = self.listing(&state, key)?;
            let active = listing.rules().active().map(|file| file.label.clone());
            let label = active.ok_or_else(|| VolumeError::Missing(self.folder.clone()))?;
            let others: Vec<_> = state.users(key).filter(|(user, _)| *user != replica).collect();
            if let Some((other, _)) = others.iter().find(|(_, claim)| !claim.access.allows(access)) {
                return Err(if *other == UNMANAGED { VolumeError::Unmanaged } else { VolumeError::InUse(*other) });
            }
            let lock = match self.try_lock_file(&mut state, key, label.generation, FileWork::Preparation) {
                Ok(lock) => Some(lock),
                Err(FileWork::Backup) => None,
                Err(work) if Instant::now() >= deadline => return Err(VolumeError::Busy(work.participle())),
                Err(_) => {
                    state = self.wait_for_unlock(state);
                    continue;
                }
            };
            state.add_claim(replica, key, label.generation, access);
            let path = self.path(&label, VolumeFileState::Active);
            return Ok(ClaimedFile { path, has_other_users: !others.is_empty(), lock });
        }
    }

    /// Reserves space first, because a repair writes. Repairs before it grows, because only a sound file system can.
    fn prepare(&self, file: &ClaimedFile<'_>, size: Bytes) -> Result<OpenVolume, VolumeError> {
        let path = &file.path;
        let unmountable = |cause| VolumeError::Unmountable { path: path.clone(), cause };
        if let Err(error) = volume::reserve(path) {
            tracing::warn!(path = %path.display(), %error, "cannot reserve a volume's space; free space on that disk");
        }
        let health = volume::inspect(path).map_err(unmountable)?;
        let is_exclusive = file.lock.is_some() && !file.has_other_users;
        let is_damaged = health.has_errors || health.is_read_only;
        if is_damaged && !is_exclusive {
            return Err(VolumeError::ErrorsWhileMounted);
        }
        if is_exclusive && (is_damaged || health.needs_recovery) {
            self.repair(path)?;
        }
        if is_exclusive
            && health.size_bytes < size.0
            && let Err(error) = self.grow(path, size, false)
        {
            tracing::warn!(path = %path.display(), error = error_chain(&error), "cannot grow a volume; it keeps its size");
        }
        OpenVolume::open(path).map_err(unmountable)
    }

    fn repair(&self, path: &Path) -> Result<(), VolumeError> {
        tracing::info!(path = %path.display(), "checking a volume that has errors or was not unmounted");
        let volume = self.checked(path, UnmountedVolume::repair)?;
        let tidied = volume.mount().and_then(|mounted| mounted.remove_lost_and_found());
        tidied.map_err(|cause| VolumeError::Unmountable { path: path.to_owned(), cause })
    }
}
