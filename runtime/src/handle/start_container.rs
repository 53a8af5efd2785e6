//! Launches a container: takes a slot, sets its limits, writes the record and sends the request to a launcher.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use super::container::ContainerHandle;
use super::container_dirs::{ContainerDir, DirHandle};
use super::container_table::ReservedId;
use super::image_mount_cache::{PreparedRootfs, RootfsKey};
use super::launchers::LauncherOutcome;
use super::process_identity::ProcessIdentity;
use super::record::ContainerRecord;
use super::retained_mounts::RetainedMounts;
use super::slots::Slot;
use super::{Error, LaunchTimings, RunningContainer, Runtime, adopt, mounts};
use crate::kernel::cgroup::JoinMethod;
use crate::launch::wire::{LaunchRequest, LauncherRequest};
use crate::launch::{LaunchPhase, RootfsOrigin, now_ns};
use crate::mount_spec::MountSource;
use crate::spec::ContainerSpec;

/// A launch that was undone.
pub(super) struct FailedLaunch {
    pub error: Error,
    /// `None` if a process may still live in it. Such a slot and the record stay until the runtime's next start.
    pub slot: Option<Slot>,
}

/// Where a container's root file system comes from.
#[derive(Clone, Copy)]
enum RootSource<'a> {
    Launcher,
    Prepared(&'a PreparedRootfs),
    /// The detached root of the container that this one restarts.
    Kept(BorrowedFd<'a>),
}

/// A started container, with the descriptors that the runtime keeps.
struct Launched {
    running: RunningContainer,
    pidfd: OwnedFd,
    mount_namespace: OwnedFd,
}

impl Runtime {
    /// Starts a container and returns when its program has been executed. On an error everything is undone.
    pub fn launch(&self, spec: &ContainerSpec) -> Result<RunningContainer, Error> {
        let called_ns = now_ns();
        let (_reserved, key) = self.admit(spec)?;
        let _in_progress = self.slots.begin_launch();
        let slot = self.slots.acquire(&spec.tenant, key)?;
        self.launch_in(slot, key, spec, called_ns).map_err(|failed| {
            if let Some(slot) = failed.slot {
                self.fd_reserve.with_free_fds(|| self.slots.release(slot, &spec.tenant));
            }
            failed.error
        })
    }

    /// Checks the spec, reserves its id and finds its image.
    pub(super) fn admit<'a>(&'a self, spec: &'a ContainerSpec) -> Result<(ReservedId<'a>, RootfsKey), Error> {
        spec.check()?;
        let reserved = self.containers.reserve(&spec.id)?;
        Ok((reserved, RootfsKey::of(spec).map_err(|source| image_error(spec, source))?))
    }

    /// Starts a container in this slot, with the root file system that the slot has kept, if any.
    pub(super) fn launch_in(
        &self,
        mut slot: Slot,
        key: RootfsKey,
        spec: &ContainerSpec,
        called_ns: u64,
    ) -> Result<RunningContainer, Box<FailedLaunch>> {
        let acquired_ns = now_ns();
        let dir = match self.prepare(&mut slot, spec) {
            Ok(dir) => dir,
            Err(error) => return Err(Box::new(FailedLaunch { error, slot: Some(slot) })),
        };
        match self.start_in(&mut slot, key, spec, &dir) {
            Ok(Launched { mut running, pidfd, mount_namespace }) => {
                running.timings = complete_timings(called_ns, acquired_ns, running.timings);
                slot.mounts = Some(RetainedMounts::Namespace(mount_namespace));
                slot.may_have_volumes = spec.mounts.iter().any(|mount| matches!(mount.source, MountSource::Volume(..)));
                self.slots.close_optional_fds(&mut slot, pidfd.as_fd());
                let container = ContainerHandle::new(pidfd, slot, dir.record, dir.path, spec.tenant.clone());
                container.store_oom_score(spec.oom_score);
                self.containers.insert(spec.id.clone(), container);
                Ok(running)
            }
            Err(error) => Err(Box::new(self.fd_reserve.with_free_fds(|| self.undo(slot, dir.path, spec, error)))),
        }
    }

    /// Sets the limits and takes a directory whose record names the container.
    fn prepare(&self, slot: &mut Slot, spec: &ContainerSpec) -> Result<ContainerDir, Error> {
        self.slots.factory().networks.set_egress(&slot.network, spec.egress, &spec.egress_to)?;
        self.slots.factory().networks.open_call_sockets(&mut slot.network)?;
        slot.group.set_startup_limits(&spec.limits)?;
        slot.group.set_io_limits(spec.limits.io, &self.config.state)?;
        let oom_kills_before = slot.group.oom_kills()?;
        let record = ContainerRecord::new(spec.id.clone(), slot.number, self.containers.boot(), oom_kills_before);
        self.containers.acquire_dir(&record)
    }

    /// Cleans up after a failed launch.
    fn undo(&self, slot: Slot, dir: DirHandle, spec: &ContainerSpec, error: Error) -> FailedLaunch {
        if let Err(left) = adopt::kill_leftovers(&slot.group) {
            let (slot, left) = (slot.number, &left as &dyn std::error::Error);
            tracing::error!(id = %spec.id, slot, error = left, "cannot clean up after a failed launch: its slot stays unused until the agent restarts");
            return FailedLaunch { error, slot: None };
        }
        let released = self.containers.release_dir(dir);
        FailedLaunch { error: released.err().unwrap_or(error), slot: Some(slot) }
    }

    fn start_in(
        &self,
        slot: &mut Slot,
        key: RootfsKey,
        spec: &ContainerSpec,
        dir: &ContainerDir,
    ) -> Result<Launched, Error> {
        slot.has_changed_settings |= !spec.sysctls.is_empty();
        let image = slot.mount_image(&spec.root, key).map_err(|source| image_error(spec, source))?;
        let reusable = allows_rootfs_reuse(spec) && self.slots.rootfs_reuse().has_room();
        let (rootfs, _dropped_after_launch) = image.take_rootfs(&spec.tenant);
        let rootfs = rootfs.map(|rootfs| if reusable { rootfs } else { rootfs.for_single_use() });
        let mounts = mounts::create_all(slot, spec)?;
        // Taken last, because a launcher uses it up even if it fails.
        let kept = slot.mounts.take();
        let root = match (&kept, &rootfs) {
            (Some(RetainedMounts::Root(root)), _) => RootSource::Kept(root.as_fd()),
            (_, Some(prepared)) => RootSource::Prepared(prepared),
            (_, None) => RootSource::Launcher,
        };
        let launched = self.request_launch(slot, root, &mounts, spec, dir)?;
        let running = &launched.running;
        slot.group.set_limits(&spec.limits)?;
        let process = ProcessIdentity::of(running.pid, running.pidfd.as_fd())
            .map_err(|source| Error::Machine("the identity of a container's process", source))?;
        ContainerRecord::set_process(&dir.record, process, slot.number, running.started_unix_ms)
            .map_err(|source| Error::State { what: "write", path: dir.path.record_path(), source })?;
        if let Some(used) = rootfs.filter(|_| reusable).and_then(|rootfs| rootfs.used_by(&spec.tenant)) {
            self.slots.rootfs_reuse().track(slot.number, used);
        }
        Ok(launched)
    }

    fn request_launch(
        &self,
        slot: &Slot,
        root: RootSource<'_>,
        mounts: &[OwnedFd],
        spec: &ContainerSpec,
        dir: &ContainerDir,
    ) -> Result<Launched, Error> {
        let image = slot.image().ok_or_else(|| image_error(spec, std::io::ErrorKind::NotFound.into()))?;
        let (origin, root_fds) = match root {
            RootSource::Launcher => (RootfsOrigin::MadeByLauncher, Vec::new()),
            RootSource::Prepared(made) => {
                (made.origin(), vec![made.rootfs.scratch.as_fd(), made.rootfs.overlay.as_fd()])
            }
            RootSource::Kept(root) => (RootfsOrigin::Kept, vec![root]),
        };
        let disk = origin.needs_disk_layer(spec).then(|| self.create_disk_layer(spec, slot.first_id)).transpose()?;
        let joining = slot.group.join_method()?;
        let mut fds: Vec<BorrowedFd<'_>> = vec![
            image,
            slot.network.namespace.as_fd(),
            slot.network.sys(self.slots.factory().networks.host_namespace())?,
            dir.logs[0].as_fd(),
            dir.logs[1].as_fd(),
            dir.record.as_fd(),
        ];
        fds.extend(slot.devices.as_ref().map(AsFd::as_fd));
        fds.extend(root_fds);
        fds.extend(mounts.iter().chain(&disk).map(AsFd::as_fd));
        match &joining {
            JoinMethod::WriteProcs(procs) => fds.extend(procs.iter().map(|procs| procs.as_fd())),
            JoinMethod::CloneInto(dir) => fds.push(dir.as_fd()),
        }
        let (nameservers, search_domain) = match &slot.network.calls {
            Some(calls) => (vec![calls.name_server().into()], format!("{}.internal", spec.tenant)),
            None if spec.egress => (self.config.nameservers.clone(), String::new()),
            None => Default::default(),
        };
        let request = LaunchRequest {
            spec: spec.clone(),
            address: slot.network.address,
            first_id: slot.first_id,
            nameservers,
            search_domain,
            mount_targets: spec.mounts.iter().map(|mount| (mount.target.clone(), mount.source.attach_mode())).collect(),
            layer_mode: self.slots.factory().layer_mode(),
            rootfs: origin,
            into_cgroup: matches!(joining, JoinMethod::CloneInto(_)),
        };
        let requested_ns = now_ns();
        let outcome =
            self.launchers.request(&LauncherRequest::Launch(Box::new(request)), &fds, &self.slots.factory().cgroups);
        let outcome = outcome.map_err(|source| Error::Launcher { id: spec.id.clone(), source })?;
        started(slot, spec, requested_ns, outcome)
    }
}

fn started(slot: &Slot, spec: &ContainerSpec, requested_ns: u64, outcome: LauncherOutcome) -> Result<Launched, Error> {
    match outcome {
        LauncherOutcome::Failed(failure) => Err(Error::Step { id: spec.id.clone(), failure }),
        LauncherOutcome::Entered(_) => {
            Err(Error::Machine("the launcher's reply", std::io::ErrorKind::InvalidData.into()))
        }
        LauncherOutcome::Started { pid, pidfd, mount_namespace, started_unix_ms, phases_ns } => {
            let own_pidfd = pidfd.try_clone().map_err(|source| Error::Machine("a pidfd", source))?;
            let named = phases_ns.into_iter().map(|(phase, at)| (phase.name(), at));
            let own = [(LaunchPhase::RequestSent, requested_ns), (LaunchPhase::ReplyReceived, now_ns())];
            let own = own.map(|(phase, at)| (phase.name(), at));
            let timings = LaunchTimings { phases_ns: named.chain(own).collect() };
            let (id, address) = (spec.id.clone(), slot.network.address);
            let running = RunningContainer { id, pid, pidfd, address, started_unix_ms, timings };
            Ok(Launched { running, pidfd: own_pidfd, mount_namespace })
        }
    }
}

/// Returns whether the root file system may serve another container afterwards. io_uring requests, for example, may outlive the process
/// that made them.
pub fn allows_rootfs_reuse(spec: &ContainerSpec) -> bool {
    spec.add_capabilities.is_empty() && spec.add_calls.is_empty() && spec.mounts.is_empty()
}

/// Adds the runtime's own phases, sorts all by time, and makes the times relative to the call.
fn complete_timings(called_ns: u64, acquired_ns: u64, timings: LaunchTimings) -> LaunchTimings {
    let mut all = timings.phases_ns;
    all.push((LaunchPhase::SlotAcquired.name(), acquired_ns));
    all.push((LaunchPhase::ProcessRecorded.name(), now_ns()));
    all.sort_by_key(|(_, at)| *at);
    LaunchTimings { phases_ns: all.into_iter().map(|(phase, at)| (phase, at.saturating_sub(called_ns))).collect() }
}

fn image_error(spec: &ContainerSpec, source: std::io::Error) -> Error {
    Error::Image { id: spec.id.clone(), root: spec.root.clone(), source }
}
