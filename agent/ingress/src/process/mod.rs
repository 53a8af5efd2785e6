//! The ingress as a process of its own. It outlives its agent, and serves what it knows until the next agent connects.
//!
//! The agent starts two processes as root, and each confines itself:
//!
//! | process | standard input | standard output |
//! | --- | --- | --- |
//! | [`run_ingress`] | the listening socket for agents | its socket to the helper |
//! | [`run_socket_helper`] | its socket to the ingress | |
//!
//! Reading order: `control` (the agent's messages), `agent_link` (the answers), `networks` and `socket_helper` (sockets in replicas),
//! `succession` (two ingresses after an upgrade).

mod agent_link;
mod control;
mod networks;
mod settings;
mod socket_helper;
mod succession;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_proto::ingress::{ToIngress, from_ingress, to_ingress};
use bellows_types::error_chain;
use bellows_types::wire::InvalidField;
use rustix::event::{PollFd, PollFlags, poll};
use tokio::signal::unix::{SignalKind, signal};

use self::agent_link::AgentLink;
use self::control::{Control, ControlError, IngressFacts};
use self::networks::ContainerNetworks;
pub use self::settings::settings_to_wire;
use self::socket_helper::SocketHelper;
use crate::protocol::{MessageSocket, Received};
use crate::sandbox::{self, Confined};
use crate::{Ingress, IngressError};

/// Hidden commands of the executable, each followed by a user id. They call [`run_ingress`] and [`run_socket_helper`].
pub const INGRESS_COMMAND: &str = "ingress-process";
pub const HELPER_COMMAND: &str = "ingress-sockets";

/// How long requests may at least take after SIGTERM; apps may have a longer drain deadline. It is the default time that a request is held.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A helper that needs longer for an answer is given up, and the agent replaces both processes.
const HELPER_TIMEOUT: Duration = Duration::from_secs(5);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which records of the access log are gathered for one message.
const ACCESS_LOG_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum IngressProcessError {
    #[error("cannot confine the process")]
    Sandbox(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the agent has sent no valid settings")]
    Settings(#[from] InvalidField),
    #[error(transparent)]
    Ingress(#[from] IngressError),
    #[error("a socket to the agent or between the processes of the ingress failed")]
    Io(#[from] io::Error),
}

fn confine(process: Confined, name: &std::ffi::CStr, id: u32) -> Result<(), IngressProcessError> {
    // It was started as `/proc/self/exe`, which `top` would show as "exe".
    rustix::thread::set_name(name).map_err(io::Error::from)?;
    sandbox::enter(process, id).map_err(|error| IngressProcessError::Sandbox(error.into()))
}

/// Runs the helper as this user until its ingress has ended.
pub fn run_socket_helper(user: u32) -> Result<(), IngressProcessError> {
    sandbox::close_inherited_descriptors()?;
    let ingress = MessageSocket::new(io::stdin().as_fd().try_clone_to_owned()?);
    let home = std::fs::File::open("/proc/self/ns/net")?;
    // At a shutdown of the server, the ingress needs sockets until its last request has ended.
    nix::sys::signal::SigSet::from(nix::sys::signal::SIGTERM).thread_block().map_err(io::Error::from)?;
    confine(Confined::SocketHelper, c"bellows-sockets", user)?;
    Ok(socket_helper::serve(&ingress, home.as_fd())?)
}

/// Runs an ingress as this user until it has stopped.
pub fn run_ingress(user: u32) -> Result<(), IngressProcessError> {
    sandbox::close_inherited_descriptors()?;
    let agents = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Agents that connect from now on learn the id of this process from the kernel.
    rustix::net::listen(&agents, 8).map_err(io::Error::from)?;
    let helper = std::os::unix::net::UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    helper.set_read_timeout(Some(HELPER_TIMEOUT))?;
    let descriptor_limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    confine(Confined::Ingress, c"bellows-ingress", user)?;
    let first_agent = MessageSocket::new(agents.accept()?.0);
    let process = Arc::new(IngressProcess::start(&first_agent, helper.into(), descriptor_limit)?);
    let for_agents = process.clone();
    spawn("control", move || for_agents.serve_agents(first_agent, &agents))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let for_maintenance = process.clone();
    spawn("maintenance", move || runtime.block_on(for_maintenance.maintain()))?;
    let for_helper = process.clone();
    spawn("helper", move || for_helper.watch_helper())?;
    let for_demand = process.clone();
    spawn("demand", move || for_demand.report_demand())?;
    let for_access_log = process.clone();
    spawn("access-log", move || for_access_log.send_access_log())?;
    process.ingress.wait_until_stopped();
    process.agent.send_last_reports(&process.ingress);
    Ok(())
}

/// Starts a thread without which the process cannot work.
fn spawn(name: &'static str, run: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let run = move || {
        if let Err(error) = run() {
            tracing::error!(thread = name, %error, "the ingress exits, because one of its threads has failed");
            std::process::exit(1);
        }
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

struct IngressProcess {
    ingress: Arc<Ingress>,
    networks: Arc<ContainerNetworks>,
    agent: Arc<AgentLink>,
    control: Mutex<Control>,
    /// The file by which agents find this process.
    socket_file: OwnedFd,
    /// Only watched for its end.
    helper: OwnedFd,
}

impl IngressProcess {
    fn start(agent: &MessageSocket, helper: OwnedFd, descriptor_limit: u64) -> Result<Self, IngressProcessError> {
        let missing = || InvalidField::new("settings", "is missing");
        let Received { message, descriptors, .. } = agent.receive::<ToIngress>()?.ok_or_else(missing)?;
        let Some(to_ingress::Body::Settings(settings)) = message.body else { return Err(missing().into()) };
        let [socket_file, log] = descriptors.try_into().map_err(|_| missing())?;
        let config = settings::settings_from_wire(settings.clone(), descriptor_limit)?;
        let facts = IngressFacts {
            fingerprint: settings.fingerprint,
            network: settings.network,
            node: settings.node,
            config: config.clone(),
            log,
        };
        let networks = Arc::new(ContainerNetworks::new(SocketHelper::new(helper.try_clone()?)));
        let ingress = Arc::new(Ingress::start(&config, networks.clone())?);
        let agent = Arc::<AgentLink>::default();
        let control = Mutex::new(Control::new(facts, ingress.clone(), networks.clone(), agent.clone()));
        Ok(Self { ingress, networks, agent, control, socket_file, helper })
    }

    /// One agent at a time has the state directory, and only root can reach the socket in it.
    fn serve_agents(&self, first: MessageSocket, agents: &UnixListener) -> io::Result<()> {
        let mut agent = Arc::new(first);
        loop {
            if let Err(error) = self.serve_agent(&agent) {
                tracing::warn!(%error, "the connection with the agent failed");
            }
            agent.close();
            self.control().agent_left();
            agent = Arc::new(MessageSocket::new(accept(agents)?));
        }
    }

    fn serve_agent(&self, agent: &Arc<MessageSocket>) -> io::Result<()> {
        self.control().greet(agent)?;
        while let Some(Received { message, descriptors, has_lost_descriptors }) = agent.receive::<ToIngress>()? {
            // The protocol requires ignoring unknown messages.
            let Some(body) = message.body else { continue };
            let mut control = self.control();
            // An earlier ingress can still close its listeners without the socket in `HandOver`.
            let is_unusable = has_lost_descriptors && !matches!(body, to_ingress::Body::HandOver(_));
            let applied = if is_unusable { Err(ControlError::NoDescriptor) } else { control.apply(body, descriptors) };
            if let Err(error) = applied {
                tracing::error!(error = error_chain(&error), "the ingress cannot apply a message of the agent");
                control.recover_from(&error);
            }
        }
        Ok(())
    }

    /// Has a thread of its own, because it blocks when the agent does not read.
    fn report_demand(&self) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        loop {
            self.agent.send_demand(&self.ingress, &runtime.block_on(self.ingress.demand_changes()));
        }
    }

    /// Also has a thread of its own. Without an agent, the records stay in their buffers for the next one.
    fn send_access_log(&self) -> io::Result<()> {
        loop {
            self.ingress.state.access_log.wait();
            self.agent.send_access_log(&self.ingress);
            std::thread::park_timeout(ACCESS_LOG_INTERVAL);
        }
    }

    fn watch_helper(&self) -> io::Result<()> {
        // Without flags, only the end of the socket is reported, not the answers on it.
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.helper, PollFlags::empty())], None))?;
        self.stop("its helper process has exited or does not answer");
        Ok(())
    }

    async fn maintain(&self) -> io::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interval = tokio::time::interval(MAINTENANCE_INTERVAL);
        loop {
            tokio::select! {
                _ = terminate.recv() => self.stop("it has received SIGTERM"),
                _ = interval.tick() => self.tidy_up()?,
            }
        }
    }

    fn tidy_up(&self) -> io::Result<()> {
        self.networks.close_spare_sockets();
        if self.agent.is_connected() {
            return Ok(());
        }
        let mut control = self.control();
        // An agent may have connected meanwhile.
        if !self.agent.is_connected() {
            control.remove_ended_containers();
        }
        // The state directory was deleted, so no agent can reach this process any more.
        if rustix::fs::fstat(&self.socket_file)?.st_nlink == 0 {
            self.ingress.finish_requests(Duration::ZERO);
        }
        Ok(())
    }

    fn stop(&self, reason: &str) {
        self.ingress.drain(DRAIN_TIMEOUT);
        self.control().close_listeners();
        self.agent.send(from_ingress::Body::Stopping(reason.to_owned()));
    }

    fn control(&self) -> MutexGuard<'_, Control> {
        self.control.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A lack of descriptors must not end the connections that cause it.
fn accept(agents: &UnixListener) -> io::Result<std::os::unix::net::UnixStream> {
    loop {
        match agents.accept() {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => {
                std::thread::park_timeout(crate::threads::listeners::ACCEPT_RETRY_DELAY);
            }
            accepted => return accepted.map(|(socket, _)| socket),
        }
    }
}
