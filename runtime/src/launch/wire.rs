//! The protocol between runtime and launcher: one packet in each direction, with descriptors attached. Both are the same executable, so the
//! protocol has no versions.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::overlay::LayerMode;
use super::phases::LaunchPhase;
use super::rootfs::RootfsOrigin;
use crate::mount_spec::AttachMode;
use crate::spec::ContainerSpec;

/// The kernel limits a socket's buffer and thus a packet. Arguments and environment together must fit.
pub const PACKET_BYTES: usize = 160 << 10;
/// Nine, and one for each cgroup hierarchy.
const MAX_DESCRIPTORS: usize = 64;

/// A request to launch a container. Attached descriptors: image tree, network namespace, its sysfs, two log files, record; with
/// [`LayerMode::Detached`] the device tree (both trees with shifted owners); writable layer and overlay if they exist already, or a kept root; the mounts;
/// the file system of a writable layer on disk; then the cgroup files to write to, or the cgroup directory in which to create the process.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchRequest {
    /// Its mounts are not transmitted.
    pub spec: ContainerSpec,
    pub address: Ipv4Addr,
    /// First host id of the slot's range.
    pub first_id: u32,
    /// For `/etc/resolv.conf`.
    pub nameservers: Vec<IpAddr>,
    /// Empty for none.
    pub search_domain: String,
    pub mount_targets: Vec<(PathBuf, AttachMode)>,
    pub layer_mode: LayerMode,
    pub rootfs: RootfsOrigin,
    /// Whether the last descriptor is a cgroup directory for CLONE_INTO_CGROUP.
    pub into_cgroup: bool,
}

/// A request to start a process in a running container. Attached descriptors: control socket, pidfd of the container's init, standard input,
/// output and error (unless it gets a terminal), then the cgroup files to write to or the cgroup directory.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnterRequest {
    /// Names the container, the program and its user. Tenant and image path are ignored.
    pub spec: ContainerSpec,
    pub task: EnterTask,
    /// Whether the last descriptor is a cgroup directory.
    pub into_cgroup: bool,
}

/// The task of a process that enters a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EnterTask {
    /// Execute a program with the three attached streams.
    Execute,
    /// Execute a program on a new terminal of the container.
    ExecuteOnTerminal(TerminalSize),
    /// Unpack an archive from standard input at this path.
    Unpack {
        path: PathBuf,
        /// The path must be an existing directory, which receives the entry under its own name.
        must_be_directory: bool,
    },
    /// Write this path to standard output as an archive.
    Pack(PathBuf),
}

/// Terminal size in characters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub columns: u16,
    pub rows: u16,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LauncherRequest {
    Launch(Box<LaunchRequest>),
    Enter(Box<EnterRequest>),
}

/// What the supervisor of a process in a container reports over the control socket. When the runtime closes its end, the process is killed.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SupervisorReport {
    /// The program has been executed. The outer end of its terminal is attached, if it has one.
    Started,
    /// It was not executed, and nothing is left of it.
    Failed(StepFailure),
    /// It has ended with this wait status.
    Ended(i32),
}

/// The launcher's reply. A pidfd is attached on success.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LauncherReply {
    /// Sent once, when the launcher has started.
    Ready,
    /// The container's program has been executed. Attached descriptors: pidfd of its init, and its mount namespace.
    Started {
        /// Process id of the container's init on the host.
        pid: u32,
        /// By the system clock.
        started_unix_ms: u64,
        /// By the monotonic clock.
        phases_ns: Vec<(LaunchPhase, u64)>,
    },
    /// A supervisor was started; its pidfd is attached. It reports the rest over the control socket.
    Entered,
    /// The step failed and was undone.
    Failed(StepFailure),
}

/// A failed step and its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepFailure {
    /// The step, as a phrase that follows "cannot".
    pub step: String,
    /// The kernel's error message.
    pub cause: String,
    /// Its error number, if there is one.
    pub errno: Option<i32>,
    /// What could not be cleaned up.
    pub undo: Option<String>,
}

pub fn send<T: Serialize>(socket: BorrowedFd<'_>, message: &T, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let packet = postcard::to_vec(message).map_err(io::Error::other)?;
    if packet.len() > PACKET_BYTES {
        return Err(io::Error::new(ErrorKind::InvalidInput, "arguments and environment are longer than 160 KiB"));
    }
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::Error::new(ErrorKind::InvalidInput, "more descriptors than a packet can carry"));
    }
    sendmsg(socket, &[IoSlice::new(&packet)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Waits for one packet. Returns `None` when the other side has closed the socket.
pub fn receive<T: DeserializeOwned>(
    socket: BorrowedFd<'_>,
    buffer: &mut Vec<u8>,
) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
    buffer.resize(PACKET_BYTES, 0);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = loop {
        match recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, RecvFlags::CMSG_CLOEXEC) {
            Err(rustix::io::Errno::INTR) => continue,
            other => break other?,
        }
    };
    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            fds.extend(rights);
        }
    }
    if received.bytes == 0 {
        return Ok(None);
    }
    if received.flags.contains(ReturnFlags::CTRUNC) {
        // This process has no free descriptor number left for one of them.
        return Err(io::Error::from_raw_os_error(libc::EMFILE));
    }
    Ok(Some((decode(&buffer[..received.bytes])?, fds)))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((message, [])) => Ok(message),
        _ => Err(io::Error::new(
            ErrorKind::InvalidData,
            "the packet does not match this version of the launcher: restart the agent",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ContainerId;

    #[test]
    fn a_request_is_read_back_and_a_damaged_one_is_rejected() {
        let mut spec = ContainerSpec::new(ContainerId::new("web-1.2").expect("an id"), "/images/a", &["app", ""]);
        spec.extra_hosts = vec![("me".into(), None), ("mail".into(), Some([192, 0, 2, 1].into()))];
        let task = EnterTask::Unpack { path: "/srv/x".into(), must_be_directory: true };
        let request = LauncherRequest::Enter(Box::new(EnterRequest { spec, task, into_cgroup: true }));
        let packet = postcard::to_vec(&request).expect("encoded");
        assert_eq!(decode::<LauncherRequest>(&packet).expect("read"), request);

        for length in 0..packet.len() {
            assert!(decode::<LauncherRequest>(&packet[..length]).is_err(), "{length} of {}", packet.len());
        }
        assert!(decode::<LauncherRequest>(&[&packet[..], b"x"].concat()).is_err());
    }
}
