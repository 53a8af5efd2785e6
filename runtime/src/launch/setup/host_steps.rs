//! The host steps of a launch. Nothing is attached to a mount namespace before the clone, so dropping the results undoes them.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, ResolveFlags};

use super::{ExecData, LaunchInProgress, failure};
use crate::kernel::{mount, namespace};
use crate::launch::overlay::LayerMode;
use crate::launch::phases::LaunchPhase;
use crate::launch::protections::Protection;
use crate::launch::rootfs::{self, Rootfs, RootfsOrigin};
use crate::launch::wire::StepFailure;
use crate::launch::{describe, devices, writable_layer};
use crate::steps::{HostStep, LaunchPlan};

impl LaunchInProgress<'_> {
    /// Performs the steps before the clone.
    pub fn before_clone(&mut self, plan: &LaunchPlan) -> Result<ExecData, StepFailure> {
        for step in plan.host.iter().take_while(|step| **step != HostStep::Clone) {
            self.perform(step).map_err(|error| failure(describe::host(step), &error))?;
            self.end_phase(step.phase());
        }
        self.make_sys().map_err(|error| failure("create the container's /sys".to_owned(), &error))?;
        self.end_phase(LaunchPhase::SysReady);
        Ok(ExecData::new(plan, &self.request.spec))
    }

    fn perform(&mut self, step: &HostStep) -> io::Result<()> {
        let is_restart = self.request.rootfs == RootfsOrigin::Kept;
        match step {
            HostStep::WritableLayer { .. } | HostStep::EtcFile { .. } if is_restart => {}
            HostStep::Overlay if is_restart => self.use_kept()?,
            HostStep::WritableLayer { size_bytes } => match self.prepared_rootfs.take() {
                Some(rootfs) => self.use_prepared(rootfs)?,
                None => self.scratch = Some(self.make_writable_layer(*size_bytes)?),
            },
            HostStep::EtcFile { name, content } => self.write_etc_file(name, content)?,
            HostStep::Overlay => self.mount_overlay()?,
            HostStep::Pipes => {
                let [output, errors] = devices::OUTPUTS;
                self.pipes = Some([self.open_pipe(output)?, self.open_pipe(errors)?]);
            }
            HostStep::Clone
            | HostStep::MapIds
            | HostStep::ApplySettings
            | HostStep::JoinCgroups
            | HostStep::MountProc => {}
        }
        Ok(())
    }

    fn use_prepared(&mut self, Rootfs { scratch, overlay }: Rootfs) -> io::Result<()> {
        let own = match self.request.rootfs {
            RootfsOrigin::Reusable | RootfsOrigin::Reused => mount::clone_mount(overlay.as_fd(), c"")?,
            RootfsOrigin::MadeByLauncher | RootfsOrigin::SingleUse | RootfsOrigin::Kept => overlay,
        };
        (self.scratch, self.overlay) = (Some(scratch), Some(own));
        Ok(())
    }

    fn make_writable_layer(&self, size_bytes: u64) -> io::Result<OwnedFd> {
        let scratch = match &self.fds.disk {
            Some(disk) => writable_layer::with_directories(disk.try_clone()?)?,
            None => self.context.writable_layers.take(size_bytes)?,
        };
        rootfs::set_owner(&scratch, self.request.first_id)?;
        if self.request.layer_mode == LayerMode::Attached && self.has(Protection::MountPoints) {
            let upper = rustix::fs::openat(&scratch, c"upper", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            devices::fill(upper.as_fd())?;
            devices::set_owner(upper.as_fd(), self.request.first_id)?;
        }
        Ok(scratch)
    }

    fn scratch(&self) -> io::Result<&OwnedFd> {
        self.scratch.as_ref().ok_or(io::ErrorKind::NotFound.into())
    }

    fn use_kept(&mut self) -> io::Result<()> {
        devices::check_intact(self.root()?)?;
        // See `mount_proc`.
        if self.context.bare {
            self.overlay = Some(mount::clone_without_origin(self.root()?)?);
        }
        Ok(())
    }

    fn root(&self) -> io::Result<BorrowedFd<'_>> {
        self.overlay.as_ref().map(AsFd::as_fd).ok_or(io::ErrorKind::NotFound.into())
    }

    fn write_etc_file(&self, name: &CStr, content: &[u8]) -> io::Result<()> {
        let file = match self.overlay {
            // The prepared file is empty already.
            Some(_) if content.is_empty() => return Ok(()),
            Some(_) => rootfs::open_etc_file(self.scratch()?, name)?,
            None => rootfs::create_etc_file(self.scratch()?, self.request.first_id, name)?,
        };
        rootfs::write_etc_file(&file, content)
    }

    /// Mounts the overlay unless the root file system was made before.
    fn mount_overlay(&mut self) -> io::Result<()> {
        if self.overlay.is_some() {
            return Ok(());
        }
        let (scratch, image) = (self.scratch()?, self.fds.image.as_fd());
        rootfs::copy_attributes(scratch, image, &[rootfs::ETC, rootfs::TOP])?;
        let devices = self.fds.devices.as_ref().filter(|_| self.has(Protection::MountPoints));
        self.overlay = Some(self.request.layer_mode.mount_overlay(devices.map(AsFd::as_fd), image, scratch)?);
        Ok(())
    }

    /// Returns the init's end and the program's. The init's does not block. It also counts as a writer, because the pipe must not report its end
    /// while a process can still open it by name.
    fn open_pipe(&self, path: &str) -> io::Result<(OwnedFd, OwnedFd)> {
        let root = self.root()?;
        // An earlier container may have changed a kept root, and this process is the host's root.
        let open =
            |flags| rustix::fs::openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS);
        Ok((open(OFlags::RDWR | OFlags::NONBLOCK)?, open(OFlags::WRONLY)?))
    }

    /// Clones the slot's sysfs, or mounts a new one in the slot's network where a detached mount cannot be cloned.
    fn make_sys(&mut self) -> io::Result<()> {
        let sys = match self.request.layer_mode {
            LayerMode::Detached => mount::clone_mount(self.fds.sys.as_fd(), c"")?,
            LayerMode::Attached => {
                namespace::run_in_network(self.context.network.as_fd(), self.fds.network.as_fd(), mount::sysfs)??
            }
        };
        if !self.has(Protection::ReadOnlyPaths) {
            mount::make_writable(sys.as_fd())?;
        }
        self.sys = Some(sys);
        Ok(())
    }

    pub fn map_ids(&self, pid: u32) -> io::Result<()> {
        if !self.has(Protection::UserNamespace) {
            return Ok(());
        }
        let map = format!("0 {} 65536", self.request.first_id);
        for file in ["uid_map", "gid_map"] {
            let path = format!("{pid}/{file}");
            let fd = rustix::fs::openat(&self.context.proc, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
            rustix::io::write(fd, map.as_bytes())?;
        }
        Ok(())
    }

    /// Call it before the program runs: a program that exits at once would take its files with it.
    pub fn open_mount_namespace(&self, pid: u32) -> Result<OwnedFd, StepFailure> {
        let opened = rustix::fs::openat(&self.context.proc, format!("{pid}/ns/mnt"), OFlags::CLOEXEC, Mode::empty());
        opened.map_err(|error| failure("open the container's mount namespace".to_owned(), &error.into()))
    }

    pub fn join_cgroups(&self, pid: u32) -> Result<(), StepFailure> {
        let own: &[OwnedFd] = if self.request.into_cgroup { &[] } else { &self.fds.cgroups };
        let text = pid.to_string();
        own.iter().chain(self.context.protections.device_group()).try_for_each(|procs| {
            match rustix::io::write(procs, text.as_bytes()) {
                Ok(_) => Ok(()),
                Err(error) => Err(failure(self.describe_join(procs), &error.into())),
            }
        })
    }

    /// Describes a failed attempt to join a cgroup. The path is relative to the root of the cgroup tree, because this process sees no more.
    fn describe_join(&self, procs: &OwnedFd) -> String {
        let path = rustix::fs::readlinkat(&self.context.proc, format!("self/fd/{}", procs.as_raw_fd()), Vec::new());
        let path = path.map(|path| path.to_string_lossy().into_owned()).unwrap_or_default();
        format!("{} by {path}", describe::host(&HostStep::JoinCgroups))
    }

    /// Mounts `/proc` on the overlay, which is not attached yet.
    pub fn mount_proc(&self, process: BorrowedFd<'_>) -> io::Result<()> {
        let root = self.root()?;
        let proc = mount::proc_of(namespace::pid_namespace_of(process)?.as_fd())?;
        let flags = rustix::mount::MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        Ok(rustix::mount::move_mount(proc.as_fd(), c"", root, c"proc", flags)?)
    }
}
