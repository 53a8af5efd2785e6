//! Runs a `bellows dev` cluster with its own folder, ports and addresses.

use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicU8, Ordering};

use bellows_local::loopback::dev_arguments;
use bellows_local::spawned_server::{SpawnedServer, WhenDropped, read_first_line};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::cli::{BELLOWS, Cli, field};
use super::must;

/// Returns the first address of a /16 that no other cluster of this test has.
pub fn next_range() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(140);
    format!("10.{}.0.0", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Stops the cluster when dropped.
#[derive(Debug)]
pub struct DevCluster {
    process: SpawnedServer,
    /// The ready message.
    pub ready: Value,
    pub cli: Cli,
    pub range: String,
}

impl DevCluster {
    /// Starts a cluster and waits until it is ready.
    pub fn start(state: &Path, more: &[&str]) -> Self {
        Self::start_in(&next_range(), state, more)
    }

    /// Starts a cluster again in the same folder with the same addresses.
    pub fn start_again(earlier: &Self, state: &Path, more: &[&str]) -> Self {
        Self::start_in(&earlier.range, state, more)
    }

    fn start_in(range: &str, state: &Path, more: &[&str]) -> Self {
        let mut command = Command::new(BELLOWS);
        command.args(dev_arguments(state, &format!("{range}/16"))).args(more);
        let mut process =
            must(SpawnedServer::spawn("`bellows dev`", &mut command, None, WhenDropped::Stop(Signal::SIGINT)));
        let ready = must(process.ready());
        Self { process, cli: Cli::new(Path::new(&field(&ready, "credential"))), ready, range: range.to_owned() }
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Sends SIGINT and waits for the end.
    pub fn interrupt(&mut self) -> ExitStatus {
        must(self.process.stop(Signal::SIGINT))
    }

    /// Sends SIGKILL and waits for the end.
    pub fn kill(&mut self) {
        must(self.process.kill());
    }
}

/// Waits for the first line of a program's output, which must be JSON.
pub fn first_line(child: &mut Child) -> Option<Value> {
    let line = read_first_line(child).ok()?;
    Some(serde_json::from_str(&line).unwrap_or_else(|e| panic!("the first line is JSON: {e}: {line}")))
}
