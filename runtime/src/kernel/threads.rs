//! The scheduling states of a process's threads.

use std::fs;
use std::io;

use super::process::{ProcStat, is_process_gone};

/// Returns whether a thread of the process is runnable, or waits for a page or a disk. False for a process that has ended.
pub fn has_active_thread(pid: u32) -> io::Result<bool> {
    let is_active = |thread: io::Result<fs::DirEntry>| {
        let stat = ProcStat::read(format_args!("{pid}/task/{}", thread?.file_name().display()))?;
        Ok(matches!(stat.field(3)?, "R" | "D"))
    };
    let unless_gone = |result: io::Result<bool>| match result {
        Err(error) if is_process_gone(&error) => Ok(false),
        other => other,
    };
    unless_gone(fs::read_dir(format!("/proc/{pid}/task")).and_then(|threads| {
        let mut states = threads.map(|thread| unless_gone(is_active(thread)));
        states.find(|state| !matches!(state, Ok(false))).unwrap_or(Ok(false))
    }))
}

/// What the main thread of a program does at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MainThreadState {
    /// It runs, or waits for a CPU or a page.
    Running,
    WaitingForChild,
    /// It sleeps in another system call.
    Sleeping,
}

/// Returns the state of the program behind an init, which is its first child. `None` if that has ended.
pub fn program_state(init: u32) -> io::Result<Option<MainThreadState>> {
    let read = || {
        let children = fs::read_to_string(format!("/proc/{init}/task/{init}/children"))?;
        children.split_whitespace().next().map(|pid| fs::read_to_string(format!("/proc/{pid}/syscall"))).transpose()
    };
    let line = match read() {
        Err(error) if is_process_gone(&error) => None,
        line => line?,
    };
    // The line is "running", or starts with the call's number. That is -1 outside of a call.
    Ok(line.map(|line| match line.split_whitespace().next().and_then(|number| number.parse().ok()) {
        Some(libc::SYS_wait4 | libc::SYS_waitid) => MainThreadState::WaitingForChild,
        Some(0..) => MainThreadState::Sleeping,
        _ => MainThreadState::Running,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reading_thread_is_active_and_a_missing_process_is_not() {
        assert!(has_active_thread(std::process::id()).expect("readable"));
        assert!(!has_active_thread(i32::MAX as u32).expect("no error"));
    }
}
