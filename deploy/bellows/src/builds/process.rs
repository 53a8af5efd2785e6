//! Runs builders. A signal becomes an error, so that the caller removes its temporary files.

use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;

use crate::failure::Failure;
use crate::signals::ShutdownSignals;

/// The exit code that shells report after Ctrl-C.
const INTERRUPTED: u8 = 130;

pub struct BuilderRunner {
    signals: ShutdownSignals,
}

impl BuilderRunner {
    pub fn new() -> Result<Self, Failure> {
        Ok(Self { signals: ShutdownSignals::install()? })
    }

    /// Runs the command with all its output on standard error.
    pub async fn run(&mut self, command: Command) -> Result<(), Failure> {
        let program = command.get_program().display().to_string();
        let failed = |error| Failure::failed(format!("cannot run {program}: {error}"));
        let mut command = tokio::process::Command::from(command);
        let mut child =
            command.stdin(Stdio::null()).stdout(std::io::stderr()).kill_on_drop(true).spawn().map_err(failed)?;
        let status = match self.unless_interrupted(child.wait()).await {
            Ok(status) => status.map_err(failed)?,
            Err(interrupted) => {
                self.unless_interrupted(stop(&mut child)).await?.map_err(failed)?;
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

/// Waits for the builder, because it may still write into the temporary folder.
async fn stop(child: &mut Child) -> std::io::Result<()> {
    if let Some(pid) = child.id() {
        kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM)?;
    }
    child.wait().await.map(drop)
}
