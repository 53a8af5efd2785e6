//! The directory with one socket for each ingress process, and the processes that an earlier agent has left.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_proto::ingress::RouteCertificates;
use bellows_runtime::InheritedCallSockets;
use rustix::fs::{Mode, OFlags};

use super::process::{Greeting, IngressHandle, stop_all};
use crate::state_dir::{StateDir, StateError, file_error};

pub(super) struct SocketDir {
    path: PathBuf,
    open: File,
}

/// The socket of a process that is about to be started.
pub(super) struct NewSocket {
    pub(super) path: PathBuf,
    pub(super) listener: UnixListener,
    /// Waits in the listener's queue. If the agent ends now, the process finds it closed, and ends too.
    pub(super) connection: UnixStream,
    /// Gives no access to anything, but tells when the file was deleted.
    pub(super) file: OwnedFd,
}

impl SocketDir {
    /// The address of a socket has at most 107 bytes, which the path of a state directory may exceed.
    fn short_path(&self, name: &OsStr) -> PathBuf {
        Path::new("/proc/self/fd").join(self.open.as_raw_fd().to_string()).join(name)
    }

    pub(super) fn create_socket(&self) -> io::Result<NewSocket> {
        let name = hex::encode(rand::random::<[u8; 8]>());
        let short = self.short_path(name.as_ref());
        Ok(NewSocket {
            path: self.path.join(name),
            listener: UnixListener::bind(&short)?,
            connection: UnixStream::connect(&short)?,
            file: rustix::fs::open(&short, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?,
        })
    }
}

/// Ingress processes that have outlived their agent. They keep serving while this agent starts.
pub(crate) struct Survivors {
    pub(super) dir: SocketDir,
    pub(super) found: Vec<(IngressHandle, Greeting)>,
}

impl Survivors {
    /// Connects to all of them. Kills those that do not answer, because they hold ports.
    pub(crate) fn find(state: &StateDir) -> Result<Self, StateError> {
        let path = state.ingress()?;
        let dir = SocketDir { open: File::open(&path).map_err(file_error("open", &path))?, path };
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&dir.path).map_err(file_error("list", &dir.path))? {
            let entry = entry.map_err(file_error("list", &dir.path))?;
            let connected = UnixStream::connect(dir.short_path(&entry.file_name()));
            match connected.and_then(|socket| IngressHandle::adopt(socket, entry.path())) {
                Ok(process) => found.push(process),
                Err(error) => {
                    if error.kind() != io::ErrorKind::ConnectionRefused {
                        tracing::warn!(%error, "an ingress of the previous agent does not answer; it is replaced");
                    }
                    super::process::remove_socket(&entry.path());
                }
            }
        }
        Ok(Self { dir, found })
    }

    /// Takes the sockets on which running containers call other apps.
    pub(crate) fn take_call_sockets(&mut self) -> InheritedCallSockets {
        self.found.iter_mut().flat_map(|(_, greeting)| std::mem::take(&mut greeting.call_sockets)).collect()
    }

    pub(crate) fn route_certificates(&self) -> Option<RouteCertificates> {
        self.found.iter().find_map(|(_, greeting)| greeting.route_certificates.clone())
    }

    /// Returns the attempts that the previous agent has last reported as not ready.
    pub(crate) fn unready(&self) -> BTreeSet<(ReplicaId, u32)> {
        let all = self.found.iter().flat_map(|(_, greeting)| &greeting.hello.unready);
        all.filter_map(|one| Some((one.replica?.try_into().ok()?, one.attempt))).collect()
    }

    /// Blocks until all have ended. Their requests may continue for `within`. Returns their number.
    pub(crate) fn stop(self, within: Duration) -> usize {
        let processes: Vec<_> = self.found.into_iter().map(|(process, _)| process).collect();
        stop_all(&processes, within);
        processes.len()
    }
}
