//! The test's side of `support/command_server.rs`: controls a runtime in its own process.
#![allow(dead_code, reason = "each of the test programs uses some of it")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use std::sync::mpsc::SyncSender;
use std::time::Duration;

use crate::support::TestNode;

/// A runtime that executes the test's commands.
pub struct RemoteRuntime {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// Cancels the time limit when it is dropped.
    over: RefCell<Option<SyncSender<()>>>,
}

/// Number of open descriptors of each kind.
pub type Descriptors = BTreeMap<String, usize>;

/// The reply to a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Ok(String),
    Failed { kind: String, errno: i32, text: String },
}

impl RemoteRuntime {
    pub fn start(node: &TestNode) -> Self {
        Self::spawn(Command::new(env!("CARGO_BIN_EXE_bellows-launcher")), node)
    }

    /// Uses a command that starts the same program in another environment.
    pub fn spawn(command: Command, node: &TestNode) -> Self {
        Self::spawn_without(&[], command, node)
    }

    /// `without` names protections that the launchers lack.
    pub fn spawn_without(without: &[&str], mut command: Command, node: &TestNode) -> Self {
        let config = node.config();
        command.arg("serve").arg(&config.state).arg(&config.cgroup_parent).arg(config.subnet.to_string());
        command
            .arg(config.uid_base.to_string())
            .arg(node.image())
            .args(without)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().expect("a process");
        let (input, output) = (process.stdin.take().expect("piped"), process.stdout.take().expect("piped"));
        Self { process, input, output: BufReader::new(output), over: RefCell::default() }
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    pub fn tell(&mut self, order: &str) {
        // One write, so that the runtime needs one read.
        self.input.write_all(format!("{order}\n").as_bytes()).expect("it reads");
    }

    pub fn answer(&mut self) -> Answer {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("it answers");
        let words: Vec<&str> = line.trim_end().splitn(4, ' ').collect();
        match words[..] {
            ["ok", ..] => Answer::Ok(words[1..].join(" ")),
            ["failed", kind, errno, text] => {
                Answer::Failed { kind: kind.into(), errno: errno.parse().expect("a number"), text: text.into() }
            }
            _ => panic!("not an answer: {line:?}"),
        }
    }

    /// Sends a command that must succeed and returns the reply.
    pub fn ask(&mut self, order: &str) -> String {
        self.tell(order);
        match self.answer() {
            Answer::Ok(message) => message,
            failed => panic!("{order}: {failed:?}"),
        }
    }

    pub fn descriptors(&self) -> Descriptors {
        descriptors(self.pid())
    }

    /// Kills the process, like a crash. Further calls do nothing.
    pub fn end(&mut self) {
        // The tracer may have reaped it already.
        let _ended = self.process.kill().and_then(|()| self.process.wait());
    }

    /// Kills the process if the test takes longer than `test_timeout`.
    pub fn end_later(&self, test_timeout: Duration) {
        let pid = nix::unistd::Pid::from_raw(self.pid().cast_signed());
        let (over, is_over) = std::sync::mpsc::sync_channel::<()>(1);
        *self.over.borrow_mut() = Some(over);
        std::thread::spawn(move || {
            if is_over.recv_timeout(test_timeout) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                println!("the test took longer than {test_timeout:?}: killing the runtime");
                let _ended = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
            }
        });
    }
}

/// Counts the open descriptors of a process by kind: sockets, pipes, pidfds, namespaces, detached mounts (`/`), files by their directory.
pub fn descriptors(pid: u32) -> Descriptors {
    let mut kinds = BTreeMap::new();
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").flatten() {
        let Ok(target) = std::fs::read_link(entry.path()) else { continue };
        let target = target.to_string_lossy().into_owned();
        let kind = match target.split_once(':') {
            // `anon_inode:[pidfd]`, `anon_inode:[eventfd]`.
            Some(("anon_inode", name)) => name.trim_matches(['[', ']']).to_owned(),
            Some((kind, _)) if !target.starts_with('/') => kind.to_owned(),
            _ if target.contains("/containers/") => "container's file".to_owned(),
            _ if target.starts_with("/sys/fs/cgroup") => "cgroup".to_owned(),
            _ => target,
        };
        *kinds.entry(kind).or_default() += 1;
    }
    kinds
}
