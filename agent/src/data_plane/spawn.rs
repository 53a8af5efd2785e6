//! Starts an ingress process with its helper.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use bellows_ingress::process::{HELPER_COMMAND, INGRESS_COMMAND, settings_to_wire};
use bellows_ingress::{IngressConfig, TlsError};
use bellows_proto::ingress::{Settings, to_ingress::Body};
use prost::Message;
use sha2::{Digest, Sha256};

use super::process::{Greeting, IngressHandle, OwnChildren};
use super::socket_dir::SocketDir;
use crate::config::IngressCommand;

/// Why the ingress did not start.
#[derive(Debug, thiserror::Error)]
pub enum DataPlaneError {
    #[error("its process did not start; the lines before this one may name the cause")]
    Process(#[source] io::Error),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(
        "cannot listen on {address}: another process uses this port, or the address does not belong to this server. Stop that process, or choose another address or port ({flags})"
    )]
    AddressInUse {
        address: SocketAddr,
        flags: &'static str,
        #[source]
        source: io::Error,
    },
}

pub(super) struct IngressSpawner {
    dir: SocketDir,
    command: IngressCommand,
    user: u32,
    pub(super) settings: Settings,
}

impl IngressSpawner {
    pub(super) fn new(
        dir: SocketDir,
        command: IngressCommand,
        user: u32,
        node: u32,
        config: &IngressConfig,
    ) -> io::Result<Self> {
        let network = std::fs::read_link("/proc/thread-self/ns/net")?.display().to_string();
        let mut settings = Settings { node, network, ..settings_to_wire(config) };
        // An upgrade replaces the file. Reading it all would take longer than the rest of the start.
        let file = std::fs::metadata(&command.program)?;
        let program = (file.dev(), file.ino(), file.size(), file.mtime(), file.mtime_nsec());
        // A running process takes a renewed certificate.
        let mut fixed = settings.clone();
        fixed.identity.iter_mut().for_each(|identity| identity.certificate.clear());
        let digest = Sha256::new().chain_update(fixed.encode_to_vec());
        let digest = digest.chain_update(format!("{program:?} {user} {}", command.log_filter));
        settings.fingerprint = hex::encode(digest.finalize());
        Ok(Self { dir, command, user, settings })
    }

    /// Returns once the process has confined itself and started its threads.
    pub(super) fn spawn(&self) -> io::Result<(IngressHandle, Greeting)> {
        let socket = self.dir.create_socket()?;
        let (log, log_writer) = io::pipe()?;
        // While no agent reads the log, lines are dropped instead of stopping the requests.
        rustix::io::ioctl_fionbio(&log_writer, true)?;
        let (ingress_end, helper_end) = UnixStream::pair()?;
        let mut children = OwnChildren::default();
        let mut helper = self.command(HELPER_COMMAND);
        helper.stdin(OwnedFd::from(helper_end)).stdout(Stdio::null()).stderr(log_writer.try_clone()?);
        children.add(helper.spawn()?);
        let mut ingress = self.command(INGRESS_COMMAND);
        ingress.stdin(OwnedFd::from(socket.listener)).stdout(OwnedFd::from(ingress_end)).stderr(log_writer);
        let pid = children.add(ingress.spawn()?);
        // The commands have copies of the descriptors, which would hide the end of the processes.
        drop((helper, ingress));
        let process = IngressHandle::new(socket.connection, socket.path, pid, children)?;
        process.send(Body::Settings(self.settings.clone()), &[socket.file.as_fd(), log.as_fd()]);
        match process.greeting() {
            Ok(greeting) => Ok((process, greeting)),
            Err(error) => {
                process.kill();
                super::process::copy_log(log.into());
                Err(error)
            }
        }
    }

    /// The agent's environment may have the join token.
    fn command(&self, hidden_command: &str) -> Command {
        let mut command = Command::new(&self.command.program);
        command.arg0("bellows").args([hidden_command, &self.user.to_string()]);
        command.env_clear().env("BELLOWS_LOG", &self.command.log_filter);
        command
    }
}
