//! A `bellows dev` process that is stopped with the benchmark.

use std::io::BufRead;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use bellows_cli::failure::Failure;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Deserialize;
use tempfile::TempDir;

/// Reserved for this benchmark. Not the default range of `bellows dev`.
const RANGE: &str = "10.212.0.0/16";

/// The fields of the ready message that are used here.
#[derive(Debug, Deserialize)]
struct Ready {
    credential: PathBuf,
}

/// Stops the process and removes its folder when dropped.
#[derive(Debug)]
pub struct DevProcess {
    process: Child,
    pub state: TempDir,
    pub credential: PathBuf,
}

impl DevProcess {
    /// Controller and agents run in this one process.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Starts the cluster with this CPU capacity for each node and waits until it is ready.
    pub fn start(nodes: u32, cpu_milli: u64) -> Result<Self, Failure> {
        let failed =
            |what: &str, error: std::io::Error| Failure::failed(format!("cannot {what} the test cluster: {error}"));
        let state = tempfile::Builder::new()
            .prefix("bellows-bench-")
            .tempdir()
            .map_err(|e| failed("create a folder for", e))?;
        let program = std::env::current_exe().map_err(|e| failed("find the executable for", e))?;
        let mut process = Command::new(program)
            .args([
                "dev",
                "--output",
                "json",
                "--listen",
                "127.0.0.1:0",
                "--dashboard",
                "127.0.0.1:0",
                "--range",
                RANGE,
            ])
            .args(["--nodes", &nodes.to_string(), "--cpu", &format!("{cpu_milli}m"), "--state"])
            .arg(state.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|e| failed("starting", e))?;
        match credential(&mut process) {
            Some(credential) => Ok(Self { process, state, credential }),
            None => {
                let ended = process.wait().map_err(|e| failed("wait for", e))?;
                Err(Failure::failed(format!(
                    "the test cluster did not start: `bellows dev` ended with {ended}; see its messages above"
                )))
            }
        }
    }
}

/// Returns `None` when the process ends without a ready message.
fn credential(process: &mut Child) -> Option<PathBuf> {
    let mut line = String::new();
    std::io::BufReader::new(process.stdout.as_mut()?).read_line(&mut line).ok()?;
    serde_json::from_str::<Ready>(&line).ok().map(|ready| ready.credential)
}

impl Drop for DevProcess {
    fn drop(&mut self) {
        let pid = i32::try_from(self.process.id()).map(Pid::from_raw);
        let reported = pid.map(|pid| kill(pid, Signal::SIGINT));
        match self.process.wait() {
            Ok(status) if status.success() => {}
            other => eprintln!("warning: processes of the test cluster may still run: {reported:?}, {other:?}"),
        }
    }
}
