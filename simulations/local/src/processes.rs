//! Finds processes by their command line, and ends them.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

pub type Pid = u32;

/// Hidden command of the runtime's launchers.
const LAUNCHER: &str = "runtime-launcher";
/// Hidden command of an ingress.
const INGRESS: &str = "ingress-process";

/// Selects processes of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessSelector {
    Agent,
    Controller,
    Launchers,
    Ingress,
    /// Including replicas, as in a power failure.
    All,
}

impl ProcessSelector {
    fn matches(self, pid: Pid) -> bool {
        let verb = match self {
            Self::All => return true,
            Self::Agent => "agent",
            Self::Controller => "controller",
            Self::Launchers => LAUNCHER,
            Self::Ingress => INGRESS,
        };
        command(pid).get(1).is_some_and(|word| word == verb)
    }

    pub fn select(self, pids: &BTreeSet<Pid>) -> BTreeSet<Pid> {
        pids.iter().copied().filter(|pid| self.matches(*pid)).collect()
    }
}

/// Returns the words of the command line, or nothing when the process has ended.
pub fn command(pid: Pid) -> Vec<String> {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words = bytes.split(|byte| *byte == 0).filter(|word| !word.is_empty());
    words.map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// Sends a signal, waits, and returns how many processes have not ended within `timeout`.
pub fn signal_and_wait(pids: &BTreeSet<Pid>, signal: Signal, timeout: Duration) -> usize {
    wait(&mut send_signal(pids, signal), timeout)
}

/// Returns the pidfds of the processes that exist.
pub fn send_signal(pids: &BTreeSet<Pid>, signal: Signal) -> Vec<OwnedFd> {
    let held: Vec<OwnedFd> = pids.iter().filter_map(|pid| hold(*pid)).collect();
    for process in &held {
        // Fails only for processes that have ended already.
        let _ = pidfd_send_signal(process, signal);
    }
    held
}

pub fn kill_and_wait(pids: &BTreeSet<Pid>, timeout: Duration) -> usize {
    signal_and_wait(pids, Signal::KILL, timeout)
}

/// Returns whether the process has ended within `timeout`.
pub fn exits_within(pid: Pid, timeout: Duration) -> bool {
    wait(&mut hold(pid).into_iter().collect(), timeout) == 0
}

fn hold(pid: Pid) -> Option<OwnedFd> {
    let pid = rustix::process::Pid::from_raw(pid.cast_signed())?;
    pidfd_open(pid, PidfdFlags::empty()).ok()
}

/// Removes processes that have ended, and returns how many are left after `timeout`.
pub fn wait(held: &mut Vec<OwnedFd>, timeout: Duration) -> usize {
    let deadline = Instant::now() + timeout;
    while let Some(first) = held.last() {
        let left = deadline.saturating_duration_since(Instant::now());
        let mut watched = [PollFd::from_borrowed_fd(first.as_fd(), PollFlags::IN)];
        let until = Timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() };
        match poll(&mut watched, Some(&until)) {
            Ok(0) => return held.len(),
            Ok(_) => drop(held.pop()),
            Err(rustix::io::Errno::INTR) => {}
            Err(_) => return held.len(),
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_process_is_known_by_its_words_and_ends_when_told() {
        let mut child = Command::new("sleep").args(["100000"]).spawn().expect("sleep is installed");
        let pids = BTreeSet::from([child.id()]);
        assert_eq!(kill_and_wait(&pids, Duration::from_secs(30)), 0);
        child.wait().expect("it is our child");
        assert_eq!(command(child.id()), [""; 0]);
        assert_eq!(kill_and_wait(&pids, Duration::ZERO), 0, "ended processes are not waited for");
    }

    #[test]
    fn who_does_not_end_is_counted() {
        let mut child = Command::new("sleep").args(["100000"]).spawn().expect("sleep is installed");
        let pids = BTreeSet::from([child.id()]);
        assert_eq!(signal_and_wait(&pids, Signal::CONT, Duration::from_millis(1)), 1);
        assert_eq!(ProcessSelector::Launchers.select(&pids), BTreeSet::new());
        child.kill().and_then(|()| child.wait()).expect("it is our child");
    }
}
