//! Starts a server as a child process, waits for its ready message and stops it. `bellows local`, the benchmarks and
//! the tests all start their controllers and agents here.

use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{cgroup, processes, state};

/// Longer than the 60 s after which an agent gives up looking for a controller.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);
/// Long enough for `bellows dev` to stop thousands of replicas.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(300);
const LOG_LINES_IN_ERRORS: usize = 8;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot start {program}")]
    Start {
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{name} exited before it was ready; the end of its log:\n{output}")]
    Ended { name: String, output: String },
    #[error("{name} was not ready within {} s; the end of its log:\n{output}", STARTUP_TIMEOUT.as_secs())]
    Timeout { name: String, output: String },
    #[error("{name} printed {output:?} instead of its ready message")]
    UnexpectedOutput { name: String, output: String },
    #[error("{name} did not exit within {timeout:?}; the end of its log:\n{output}")]
    StillRunning { name: String, timeout: Duration, output: String },
    #[error("{name} ended with {status}; the end of its log:\n{output}")]
    Failed { name: String, status: ExitStatus, output: String },
    #[error("cannot {action} {name}")]
    Process {
        action: &'static str,
        name: String,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Cgroup(#[from] cgroup::Error),
    #[error(transparent)]
    State(#[from] state::Error),
}

/// What happens to a running process when its handle is dropped.
#[derive(Debug, Clone, Copy)]
pub enum WhenDropped {
    KeepRunning,
    /// Sends the signal and waits. SIGKILL follows after [`EXIT_TIMEOUT`].
    Stop(Signal),
}

#[derive(Debug)]
pub struct SpawnedServer {
    /// Stands for the process in errors.
    name: String,
    /// The file that its stderr is appended to. Without one it shares the stderr of this process.
    log: Option<PathBuf>,
    when_dropped: WhenDropped,
    child: Child,
}

impl SpawnedServer {
    /// Starts the process without waiting until it is ready.
    pub fn spawn(
        name: &str,
        command: &mut Command,
        log: Option<&Path>,
        when_dropped: WhenDropped,
    ) -> Result<Self, Error> {
        if let Some(log) = log {
            command.stderr(state::log(log)?);
        }
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let child = child.map_err(|source| Error::Start { program: command.get_program().into(), source })?;
        Ok(Self { name: name.to_owned(), log: log.map(Path::to_owned), when_dropped, child })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits for the ready message, which is one line of JSON.
    pub fn ready<T: serde::de::DeserializeOwned>(&mut self) -> Result<T, Error> {
        let output = self.first_line()?;
        serde_json::from_str(&output).map_err(|_| Error::UnexpectedOutput { name: self.name.clone(), output })
    }

    /// Waits until the process prints exactly this line.
    pub fn expect_line(&mut self, expected: &str) -> Result<(), Error> {
        let output = self.first_line()?;
        if output == expected { Ok(()) } else { Err(Error::UnexpectedOutput { name: self.name.clone(), output }) }
    }

    pub fn first_line(&mut self) -> Result<String, Error> {
        let name = self.name.clone();
        match read_first_line(&mut self.child) {
            Ok(line) => Ok(line),
            Err(error) if error.kind() == ErrorKind::TimedOut => Err(Error::Timeout { name, output: self.output() }),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                // The log is complete only after the exit.
                self.wait(EXIT_TIMEOUT)?;
                Err(Error::Ended { name, output: self.output() })
            }
            Err(source) => Err(self.cannot("read the output of", source)),
        }
    }

    /// Returns `None` while the process runs.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>, Error> {
        self.child.try_wait().map_err(|source| self.cannot("wait for", source))
    }

    /// Waits until the process exits.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus, Error> {
        if self.exit_status()?.is_none() && !processes::exits_within(self.pid(), timeout) {
            return Err(Error::StillRunning { name: self.name.clone(), timeout, output: self.output() });
        }
        self.child.wait().map_err(|source| self.cannot("wait for", source))
    }

    /// Sends a signal, unless the process has exited: its pid may then belong to another process.
    pub fn signal(&mut self, signal: Signal) -> Result<(), Error> {
        if self.exit_status()?.is_some() {
            return Ok(());
        }
        kill(Pid::from_raw(self.pid().cast_signed()), signal).map_err(|errno| self.cannot("signal", errno.into()))
    }

    /// Sends a signal and waits until the process exits.
    pub fn stop(&mut self, signal: Signal) -> Result<ExitStatus, Error> {
        self.signal(signal)?;
        self.wait(EXIT_TIMEOUT)
    }

    pub fn kill(&mut self) -> Result<(), Error> {
        self.stop(Signal::SIGKILL).map(drop)
    }

    /// Stops the process with SIGTERM, and fails unless its exit code is 0.
    pub fn shut_down(&mut self) -> Result<(), Error> {
        match self.stop(Signal::SIGTERM)? {
            status if status.success() => Ok(()),
            status => Err(Error::Failed { name: self.name.clone(), status, output: self.output() }),
        }
    }

    /// Returns the last lines of the log, each on a new line and after the name of the process.
    pub fn log_tail(&self, lines: usize) -> String {
        let tail = self.log.as_ref().map(|log| state::last_lines(log, lines)).unwrap_or_default();
        tail.lines().map(|line| format!("\n  {}: {line}", self.name)).collect()
    }

    fn output(&self) -> String {
        self.log
            .as_ref()
            .map_or_else(|| "(printed above)".to_owned(), |log| state::last_lines(log, LOG_LINES_IN_ERRORS))
    }

    fn cannot(&self, action: &'static str, source: io::Error) -> Error {
        Error::Process { action, name: self.name.clone(), source }
    }
}

impl Drop for SpawnedServer {
    fn drop(&mut self) {
        if !matches!(self.exit_status(), Ok(None)) {
            return;
        }
        match self.when_dropped {
            // A caller that restarts servers for hours would otherwise collect zombies until no pid is left.
            WhenDropped::KeepRunning => {
                let pid = Pid::from_raw(self.pid().cast_signed());
                drop(std::thread::Builder::new().spawn(move || nix::sys::wait::waitpid(pid, None)));
            }
            WhenDropped::Stop(signal) => drop(self.stop(signal).or_else(|_| self.stop(Signal::SIGKILL))),
        }
    }
}

/// Waits for the first line of a child whose stdout is piped. The pipe stays open, but nothing reads it afterwards.
///
/// Fails with `UnexpectedEof` when the child closes its stdout first, and with `TimedOut` after the startup timeout.
pub fn read_first_line(child: &mut Child) -> io::Result<String> {
    let out = child.stdout.as_mut().expect("its output is piped");
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    let mut text = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let left = PollTimeout::try_from(deadline.saturating_duration_since(Instant::now()));
        match poll(&mut [PollFd::new(out.as_fd(), PollFlags::POLLIN)], left.unwrap_or(PollTimeout::MAX)) {
            Ok(0) => return Err(ErrorKind::TimedOut.into()),
            Ok(_) => {}
            Err(nix::errno::Errno::EINTR) => continue,
            Err(errno) => return Err(errno.into()),
        }
        match out.read(&mut buffer)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            count => text.extend(&buffer[..count]),
        }
        if let Some(end) = text.iter().position(|byte| *byte == b'\n') {
            return Ok(String::from_utf8_lossy(&text[..end]).into_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, log: Option<&Path>, when_dropped: WhenDropped) -> SpawnedServer {
        SpawnedServer::spawn("a shell", Command::new("sh").args(["-c", script]), log, when_dropped)
            .expect("sh is installed")
    }

    #[test]
    fn a_dropped_server_leaves_no_zombie() {
        for when_dropped in [WhenDropped::KeepRunning, WhenDropped::Stop(Signal::SIGTERM)] {
            let mut server = shell("echo /proc/$$; exec sleep 100000", None, when_dropped);
            let process = PathBuf::from(server.first_line().expect("it prints a line"));
            let pid = server.pid();
            assert!(matches!(server.wait(Duration::ZERO), Err(Error::StillRunning { .. })));
            drop(server);
            if let WhenDropped::KeepRunning = when_dropped {
                kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).expect("it still runs");
            }
            let deadline = Instant::now() + STARTUP_TIMEOUT;
            while process.exists() {
                assert!(Instant::now() < deadline, "{} still exists", process.display());
                std::thread::yield_now();
            }
        }
    }

    #[test]
    fn a_failed_start_reports_the_log_and_keeps_the_exit_code() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut server = shell("echo no disk >&2; exit 3", Some(&folder.path().join("log")), WhenDropped::KeepRunning);
        let error = server.first_line().expect_err("it prints nothing");
        assert_eq!(error.to_string(), "a shell exited before it was ready; the end of its log:\nno disk");
        assert_eq!(server.stop(Signal::SIGKILL).expect("it has exited").code(), Some(3));
    }
}
