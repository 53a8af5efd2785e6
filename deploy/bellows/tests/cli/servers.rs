//! Starts controllers, agents and `dev` clusters as processes, and provides small disks.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bellows_local::loopback::{controller_arguments, dev_arguments};
use bellows_local::spawned_server::{Error, SpawnedServer, WhenDropped};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::executable::{Outcome, command};

/// Only reached when a test hangs.
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// A running server process. Stopped when dropped.
pub struct ServerProcess {
    process: SpawnedServer,
    /// The JSON line that it prints when it is ready.
    pub ready: Value,
    stderr: PathBuf,
    _folder: tempfile::TempDir,
}

/// Returns the outcome as an error if the process exits instead of becoming ready.
pub fn start(mut command: Command) -> Result<ServerProcess, Outcome> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let stderr = folder.path().join("stderr");
    // SIGTERM lets it stop its launchers and replicas.
    let process = SpawnedServer::spawn("the server", &mut command, Some(&stderr), WhenDropped::Stop(Signal::SIGTERM));
    let process = process.expect("the executable starts");
    let mut server = ServerProcess { process, ready: Value::Null, stderr, _folder: folder };
    match server.process.ready() {
        Ok(ready) => Ok(ServerProcess { ready, ..server }),
        Err(Error::Ended { .. }) => Err(server.wait()),
        Err(error) => panic!("{error}"),
    }
}

/// Starts a controller on free ports.
pub fn controller(state: &Path, more: &[&str]) -> Result<ServerProcess, Outcome> {
    let mut command = command(Path::new("/nonexistent"), &[]);
    command.args(controller_arguments(state)).args(more);
    start(command)
}

/// `bellows dev` with one node on free ports.
pub fn dev_command(state: &Path, range: &str) -> Command {
    let mut command = command(Path::new("/nonexistent"), &[]);
    command.args(dev_arguments(state, range)).args(["--nodes", "1"]);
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
        String::from_utf8_lossy(&fs::read(&self.stderr).expect("a temporary file")).into_owned()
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
        let status = self.process.wait(TIMEOUT).unwrap_or_else(|error| panic!("{error}"));
        Outcome { code: status.code().unwrap_or(-1), out: String::new(), err: self.stderr() }
    }

    /// Stops it with SIGTERM.
    pub fn stop(mut self) -> Outcome {
        self.process.signal(Signal::SIGTERM).expect("it is our child");
        self.wait()
    }

    /// Simulates a power failure.
    pub fn kill(mut self) {
        self.process.kill().expect("it is our child");
    }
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
