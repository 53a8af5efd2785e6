//! Runs builders. A signal becomes an error, so that the caller removes its temporary files.

use std::io::Write;
use std::process::{Command, ExitStatus, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Child;

use crate::failure::Failure;
use crate::output::escape::StreamEscaper;
use crate::signals::ShutdownSignals;

/// The exit code that shells report after Ctrl-C.
const INTERRUPTED: u8 = 130;

/// The most that a pipe holds, with any page size. One read of this size empties it.
const PIPE_BYTES: usize = 1 << 20;

pub struct BuilderRunner {
    signals: ShutdownSignals,
}

impl BuilderRunner {
    pub fn new() -> Result<Self, Failure> {
        Ok(Self { signals: ShutdownSignals::install()? })
    }

    /// Runs the command with all its output on standard error. That is escaped, because it includes what `RUN` instructions print.
    pub async fn run(&mut self, command: Command) -> Result<(), Failure> {
        let program = command.get_program().display().to_string();
        let failed = |error| Failure::failed(format!("cannot run {program}: {error}"));
        let mut builder = BuilderProcess::spawn(command).map_err(failed)?;
        let status = match self.unless_interrupted(builder.wait()).await {
            Ok(status) => status.map_err(failed)?,
            Err(interrupted) => {
                self.unless_interrupted(builder.stop()).await?.map_err(failed)?;
                return Err(interrupted);
            }
        };
        match status.success() {
            true => Ok(()),
            false => {
                Err(Failure::failed(format!("{program} failed ({status})")).hint("its messages above name the cause"))
            }
        }
    }

    pub async fn unless_interrupted<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            () = self.signals.next() => Err(Failure::failed("interrupted by a signal").with_exit_code(INTERRUPTED)),
            result = work => Ok(result),
        }
    }

    /// Lets a signal end the rest of the command, such as `--wait`. Tokio cannot remove its handlers.
    pub fn exit_on_next_signal(mut self) {
        tokio::spawn(async move {
            self.signals.next().await;
            std::process::exit(INTERRUPTED.into())
        });
    }
}

struct BuilderProcess {
    child: Child,
    /// Its standard output and standard error.
    output: pipe::Receiver,
    escaper: StreamEscaper,
}

impl BuilderProcess {
    fn spawn(command: Command) -> std::io::Result<Self> {
        let (writer, output) = pipe::pipe()?;
        let writer = writer.into_blocking_fd()?;
        let mut command = tokio::process::Command::from(command);
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).kill_on_drop(true);
        Ok(Self { child: command.spawn()?, output, escaper: StreamEscaper::default() })
    }

    /// Prints the output until the builder exits. A process that it leaves behind may keep the pipe open, so its end is not awaited.
    #[expect(clippy::disallowed_methods, reason = "escapes the builder's output as a stream")]
    async fn wait(&mut self) -> std::io::Result<ExitStatus> {
        let mut buffer = vec![0; PIPE_BYTES];
        let status = loop {
            tokio::select! {
                read = self.output.read(&mut buffer) => match read? {
                    0 => break self.child.wait().await?,
                    count => std::io::stderr().write_all(self.escaper.push(&buffer[..count]).as_bytes())?,
                },
                status = self.child.wait() => break status?,
            }
        };
        let count = match nix::unistd::read(&self.output, &mut buffer) {
            Err(nix::errno::Errno::EAGAIN) => 0,
            read => read?,
        };
        let rest = self.escaper.push(&buffer[..count]) + &self.escaper.finish();
        std::io::stderr().write_all(rest.as_bytes())?;
        Ok(status)
    }

    /// Waits for the builder, because it may still write into the temporary folder.
    async fn stop(&mut self) -> std::io::Result<()> {
        if let Some(pid) = self.child.id() {
            kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM)?;
        }
        self.wait().await.map(drop)
    }
}
