//! Starts controllers, agents and `dev` clusters as processes, and provides small disks.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::executable::{Outcome, command};

/// Only reached when a test hangs.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// A running server process. Stopped when dropped.
pub struct ServerProcess {
    child: Child,
    /// The JSON line that it prints when it is ready.
    pub ready: Value,
    stderr: PathBuf,
    _folder: tempfile::TempDir,
}

/// Returns the outcome as an error if the process exits instead of becoming ready.
pub fn start(mut command: Command) -> Result<ServerProcess, Outcome> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let stderr = folder.path().join("stderr");
    let file = File::create(&stderr).expect("a temporary file");
    let mut child = command.stdout(Stdio::piped()).stderr(file).spawn().expect("the executable starts");
    match first_line(&mut child) {
        Some(ready) => Ok(ServerProcess { child, ready, stderr, _folder: folder }),
        None => {
            let status = wait(&mut child).unwrap_or_else(|| panic!("it closed its stdout and does not exit"));
            Err(Outcome { code: status.code().unwrap_or(-1), out: String::new(), err: read(&stderr) })
        }
    }
}

/// Starts a controller on free ports.
pub fn controller(state: &Path, more: &[&str]) -> Result<ServerProcess, Outcome> {
    start(controller_command(state, more))
}

pub fn controller_command(state: &Path, more: &[&str]) -> Command {
    let words = ["controller", "-o", "json", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--state"];
    let mut command = command(Path::new("/nonexistent"), &words);
    command.arg(state).args(more);
    command
}

/// `bellows dev` with one node on free ports.
pub fn dev_command(state: &Path, range: &str) -> Command {
    let words = ["dev", "-o", "json", "--nodes", "1", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"];
    let mut command = command(Path::new("/nonexistent"), &words);
    command.args(["--range", range, "--state"]).arg(state);
    command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command
}

impl ServerProcess {
    /// Returns a text field of the ready line.
    pub fn field(&self, field: &str) -> String {
        self.ready[field].as_str().unwrap_or_else(|| panic!("no {field} in {}", self.ready)).to_owned()
    }

    /// Runs a command against this cluster.
    pub fn run(&self, words: &[&str]) -> Outcome {
        crate::executable::outcome(self.command(words))
    }

    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = command(Path::new("/nonexistent"), words);
        command.env("BELLOWS_CREDENTIAL", self.field("credential"));
        command
    }

    pub fn stderr(&self) -> String {
        read(&self.stderr)
    }

    /// Waits until stderr contains this text.
    pub fn wait_for_stderr(&self, text: &str) {
        let started = Instant::now();
        while !self.stderr().contains(text) {
            assert!(started.elapsed() < TIMEOUT, "{text:?} is missing: {}", self.stderr());
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }

    /// Waits until it exits by itself.
    pub fn wait(mut self) -> Outcome {
        let status = wait(&mut self.child).unwrap_or_else(|| panic!("it does not exit: {}", read(&self.stderr)));
        Outcome { code: status.code().unwrap_or(-1), out: String::new(), err: self.stderr() }
    }

    /// Stops it with SIGTERM.
    pub fn stop(self) -> Outcome {
        self.signal(Signal::SIGTERM);
        self.wait()
    }

    /// Simulates a power failure.
    pub fn kill(self) {
        self.signal(Signal::SIGKILL);
        self.wait();
    }

    fn signal(&self, signal: Signal) {
        kill(pid(&self.child), signal).expect("it is running");
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // SIGTERM lets it stop its launchers and replicas.
        if matches!(self.child.try_wait(), Ok(None)) {
            self.signal(Signal::SIGTERM);
            if wait(&mut self.child).is_none() {
                let _ = self.child.kill().and_then(|()| self.child.wait());
            }
        }
    }
}

fn pid(child: &Child) -> Pid {
    Pid::from_raw(child.id().try_into().expect("process ids are small"))
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).expect("a temporary file")).into_owned()
}

fn wait(child: &mut Child) -> Option<std::process::ExitStatus> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        if let Some(status) = child.try_wait().expect("it is our child") {
            return Some(status);
        }
        std::thread::park_timeout(Duration::from_millis(5));
    }
    None
}

/// Reads the first line of stdout. Discards the rest, so that the pipe does not fill up.
fn first_line(child: &mut Child) -> Option<Value> {
    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        // Fails if the test has timed out.
        let _ = sender.send(lines.next());
        lines.for_each(drop);
    });
    let line = receiver.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("it neither becomes ready nor exits"))?;
    let line = line.expect("a pipe can be read");
    Some(serde_json::from_str(&line).unwrap_or_else(|error| panic!("the first line is JSON: {error}: {line}")))
}

/// Checks the exit code and that the error contains all these texts.
pub fn check(outcome: &Outcome, code: i32, texts: &[&str]) {
    let error = outcome.error_text();
    assert_eq!(outcome.code, code, "{error}");
    for text in texts {
        assert!(error.contains(text), "{text:?} is missing: {error}");
    }
    assert!(!error.contains("panicked"), "{error}");
}

/// A small file system, unmounted when dropped.
pub struct Disk(pub PathBuf);

impl Disk {
    /// Creates the folder `path`.
    pub fn mount(path: PathBuf, bytes: u64) -> Self {
        fs::create_dir(&path).expect("a temporary folder");
        let size = format!("size={bytes},mode=0700");
        mount(Some("none"), &path, Some("tmpfs"), MsFlags::empty(), Some(size.as_str())).expect("root may mount");
        Self(path)
    }

    pub fn read_only(&self) {
        let flags = MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(None::<&str>, &self.0, None::<&str>, flags, None::<&str>).expect("root may remount");
    }

    pub fn writable(&self) {
        mount(None::<&str>, &self.0, None::<&str>, MsFlags::MS_REMOUNT, None::<&str>).expect("root may remount");
    }

    /// Fills the disk except for `left_free` bytes.
    pub fn fill(&self, left_free: u64) -> Filler {
        let path = self.0.join(format!("filler-{}", fs::read_dir(&self.0).map_or(0, Iterator::count)));
        let file = File::create(&path).expect("room for a name");
        loop {
            let stat = nix::sys::statvfs::statvfs(&self.0).expect("a mounted disk");
            let left = (stat.blocks_available() * stat.fragment_size()).saturating_sub(left_free);
            if left == 0 {
                return Filler(path);
            }
            match nix::fcntl::posix_fallocate(&file, 0, left.try_into().expect("a small disk")) {
                Ok(()) => return Filler(path),
                // Another process has used some of the space meanwhile.
                Err(nix::errno::Errno::ENOSPC) => {}
                Err(error) => panic!("{}: {error}", path.display()),
            }
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = umount2(&self.0, MntFlags::MNT_DETACH) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

/// A file that fills a disk.
pub struct Filler(PathBuf);

impl Filler {
    pub fn remove(self) {
        fs::remove_file(&self.0).expect("a file of ours");
    }
}
