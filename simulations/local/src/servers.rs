//! Starts the controllers and agents inside their hosts and waits until they are ready.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::enter::{ENTER, HOLD, READY};
use crate::names::{ClusterName, HostName};
use crate::plan::{Host, HostRole, Plan, REPLICA_SUBNET};
use crate::state;

/// Port on which the agents' ingresses accept requests from other nodes.
const LINKS_PORT: u16 = 7443;
/// Port of the controller's API.
const PORT: u16 = 7400;
/// Port of the web page.
const PAGE_PORT: u16 = 7480;
/// Longer than the 60 s after which an agent gives up looking for a controller.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot start {program}")]
    Start {
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{what} exited before it was ready; the end of its log:\n{output}")]
    Ended { what: String, output: String },
    #[error("{what} was not ready within {} s; the end of its log:\n{output}", STARTUP_TIMEOUT.as_secs())]
    Timeout { what: String, output: String },
    #[error("{what} printed {output:?} instead of its ready message")]
    UnexpectedOutput { what: String, output: String },
    #[error("cannot read the output of {what}")]
    Read {
        what: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot start a thread that waits for the end of {what}")]
    Thread {
        what: String,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    State(#[from] state::Error),
}

/// A started process that has not printed its ready message yet.
#[derive(Debug)]
pub struct StartingServer {
    what: String,
    log: PathBuf,
    process: Child,
    out: ChildStdout,
}

/// Printed by a controller when it is ready.
#[derive(Debug, serde::Deserialize)]
pub struct ReadyMessage {
    pub credential: PathBuf,
    pub dashboard: String,
    /// For agents to join with.
    pub token: Option<String>,
}

/// Returns the `address:port` of each controller.
pub fn controller(plan: &Plan) -> Vec<String> {
    plan.of(HostRole::Member).map(|host| format!("{}:{PORT}", host.address)).collect()
}

/// Starts the process that holds a network namespace.
pub fn hold(program: &Path, cluster: &ClusterName, host: &HostName) -> Result<StartingServer, Error> {
    let log = cluster.folder().join(format!("{host}.log"));
    let mut command = Command::new(program);
    command.arg(HOLD).arg(cluster.to_string()).arg(host.as_str());
    start(command, format!("the namespace of {host}"), log)
}

pub fn serve(program: &Path, plan: &Plan, host: &Host, token: Option<&str>) -> Result<StartingServer, Error> {
    let folder = plan.folder(&host.name);
    state::make_folder(&folder)?;
    let mut command = Command::new(program);
    command.arg(ENTER).arg(plan.name.to_string()).arg(host.name.as_str()).arg(program);
    command.args(match host.role {
        HostRole::Member => member(plan, host),
        HostRole::Agent => agent(plan, host),
    });
    if host.role == HostRole::Member {
        // So that a pool can name its provider as `bellows`.
        let rest = std::env::var_os("PATH").unwrap_or_default();
        let folders = program.parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&rest));
        command.env("PATH", std::env::join_paths(folders).unwrap_or_else(|_| rest.clone()));
    }
    // Not a flag, because the program may be an earlier release.
    command.env("BELLOWS_IGNORE_MACHINE_LOAD", "true");
    command.env_remove("BELLOWS_TOKEN");
    if let Some(token) = token {
        command.env("BELLOWS_TOKEN", token);
    }
    let verb = host.role.verb();
    start(command, format!("the {verb} of {}", host.name), log(plan, host))
}

/// Creates a token for one more controller.
pub fn member_token(program: &Path, plan: &Plan, credential: &Path) -> Result<String, Error> {
    let mut command = Command::new(program);
    command.args(["token", "--controller", "--credential"]).arg(credential);
    start(command, "`bellows token`".to_owned(), plan.name.folder().join("token.log"))?.first_line()
}

pub fn log(plan: &Plan, host: &Host) -> PathBuf {
    plan.folder(&host.name).join(format!("{}.log", host.role.verb()))
}

fn member(plan: &Plan, host: &Host) -> Vec<String> {
    let address = host.address;
    let state = plan.folder(&host.name).join("controller").display().to_string();
    let (listen, page) = (format!("{address}:{PORT}"), format!("{address}:{PAGE_PORT}"));
    let (name, address) = (plan.name.to_string(), address.to_string());
    let words = ["controller", "--output", "json", "--state", &state, "--cluster", &name];
    let reached = ["--listen", &listen, "--advertise", &address, "--dashboard", &page];
    let founder = controller(plan).into_iter().take(1).filter(|founder| *founder != listen);
    words
        .iter()
        .chain(&reached)
        .map(|word| (*word).to_owned())
        .chain(founder.map(|founder| format!("--join={founder}")))
        .chain(
            Some(state::pools_file(&plan.name))
                .filter(|file| file.exists())
                .map(|file| format!("--pools={}", file.display())),
        )
        .collect()
}

fn agent(plan: &Plan, host: &Host) -> Vec<String> {
    let state = plan.folder(&host.name).join("agent").display().to_string();
    let (cgroup, users) = (plan.cgroup(&host.name), host.uid_base.to_string());
    let words = ["agent", "--output", "json", "--name", host.node_name(), "--state", &state, "--cgroup", &cgroup];
    let links = format!("{}:{LINKS_PORT}", host.address);
    let more = ["--uid-base", &users, "--subnet", REPLICA_SUBNET, "--links", &links];
    let mut words: Vec<String> = words.iter().chain(&more).map(|word| (*word).to_owned()).collect();
    if let Some(size) = host.size {
        words.extend(["--cpu".to_owned(), format!("{}m", size.cpu_milli)]);
        words.extend(["--memory".to_owned(), size.memory_bytes.to_string()]);
    }
    words.extend(host.labels.iter().flat_map(|(key, value)| ["--label".to_owned(), format!("{key}={value}")]));
    words.extend(controller(plan).into_iter().flat_map(|address| ["--controller".to_owned(), address]));
    words
}

fn start(mut command: Command, what: String, log: PathBuf) -> Result<StartingServer, Error> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(state::log(&log)?);
    let program = PathBuf::from(command.get_program());
    let mut process = command.spawn().map_err(|source| Error::Start { program, source })?;
    let out = process.stdout.take().expect("its output is piped");
    Ok(StartingServer { what, log, process, out })
}

impl StartingServer {
    /// Waits for the ready message.
    pub fn greeting<T: serde::de::DeserializeOwned>(self) -> Result<T, Error> {
        let what = self.what.clone();
        let output = self.first_line()?;
        serde_json::from_str(&output).map_err(|_| Error::UnexpectedOutput { what, output })
    }

    /// Waits until the process holds its namespace.
    pub fn held(self) -> Result<(), Error> {
        let what = self.what.clone();
        let output = self.first_line()?;
        if output == READY { Ok(()) } else { Err(Error::UnexpectedOutput { what, output }) }
    }

    fn first_line(mut self) -> Result<String, Error> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        let mut line = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            if !self.wait(deadline)? {
                return Err(Error::Timeout { output: self.output(), what: self.what });
            }
            match self.out.read(&mut buffer) {
                Ok(0) => return Err(self.ended()),
                Ok(count) => line.extend(&buffer[..count]),
                Err(source) => return Err(Error::Read { what: self.what, source }),
            }
            if let Some(end) = line.iter().position(|byte| *byte == b'\n') {
                self.reap_when_ended()?;
                return Ok(String::from_utf8_lossy(&line[..end]).into_owned());
            }
        }
    }

    /// A caller that restarts servers for hours would otherwise collect zombies until no pid is left.
    fn reap_when_ended(self) -> Result<(), Error> {
        let Self { what, mut process, .. } = self;
        std::thread::Builder::new()
            .spawn(move || process.wait())
            .map(drop)
            .map_err(|source| Error::Thread { what, source })
    }

    fn wait(&self, deadline: Instant) -> Result<bool, Error> {
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        match poll(&mut [PollFd::new(self.out.as_fd(), PollFlags::POLLIN)], timeout) {
            Ok(count) => Ok(count > 0),
            Err(nix::errno::Errno::EINTR) => self.wait(deadline),
            Err(errno) => Err(Error::Read { what: self.what.clone(), source: errno.into() }),
        }
    }

    /// Waits for the process first, so that its log is complete.
    fn ended(mut self) -> Error {
        match self.process.wait() {
            Ok(_) => Error::Ended { output: self.output(), what: self.what },
            Err(source) => Error::Read { what: self.what, source },
        }
    }

    fn output(&self) -> String {
        state::last_lines(&self.log, 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_has_ended_leaves_no_zombie() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut command = Command::new("sh");
        command.args(["-c", "echo /proc/$$"]);
        let server = start(command, "a shell".to_owned(), folder.path().join("log")).expect("sh is installed");
        let process = PathBuf::from(server.first_line().expect("it prints a line"));
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while process.exists() {
            assert!(Instant::now() < deadline, "{} still exists", process.display());
            std::thread::yield_now();
        }
    }
}
