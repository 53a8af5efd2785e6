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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reading_thread_is_active_and_a_missing_process_is_not() {
        assert!(has_active_thread(std::process::id()).expect("readable"));
        assert!(!has_active_thread(i32::MAX as u32).expect("no error"));
    }
}
