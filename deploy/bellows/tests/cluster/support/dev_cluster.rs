//! Runs a `bellows dev` cluster with its own folder, ports and addresses.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::cli::{BELLOWS, Cli};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the first address of a /16 that no other cluster of this test has.
pub fn next_range() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(140);
    format!("10.{}.0.0", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Stops the cluster when dropped.
#[derive(Debug)]
pub struct DevCluster {
    child: Child,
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
        let mut child = Command::new(BELLOWS)
            .args(["dev", "--output", "json", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"])
            .args(["--range", &format!("{range}/16"), "--state"])
            .arg(state)
            .args(more)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the executable was built");
        let ready = first_line(&mut child);
        let Some(ready) = ready else {
            let ended = child.kill().and_then(|()| child.wait());
            panic!("`bellows dev` printed no ready message within {TIMEOUT:?} ({ended:?})");
        };
        let credential = ready["credential"].as_str().expect("the line names the credential").to_owned();
        Self { child, ready, cli: Cli::new(Path::new(&credential)), range: range.to_owned() }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGINT and waits for the end.
    pub fn interrupt(&mut self) -> ExitStatus {
        self.signal(Signal::SIGINT);
        self.child.wait().expect("it is our child")
    }

    /// Sends SIGKILL and waits for the end.
    pub fn kill(&mut self) -> ExitStatus {
        self.signal(Signal::SIGKILL);
        self.child.wait().expect("it is our child")
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.child.id().try_into().expect("process ids are small"));
        kill(pid, signal).expect("it runs");
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.interrupt();
        }
    }
}

/// Returns the first line of the output. The rest is read and dropped, so that the pipe never fills.
pub fn first_line(child: &mut Child) -> Option<Value> {
    let out = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let (tell, received) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let mut lines = out.lines();
        // The receiver is gone when the test has timed out.
        let _ = tell.send(lines.next());
        lines.for_each(drop);
    });
    let line = received.recv_timeout(TIMEOUT).ok().flatten()?.ok()?;
    Some(serde_json::from_str(&line).unwrap_or_else(|e| panic!("the first line is JSON: {e}: {line}")))
}
