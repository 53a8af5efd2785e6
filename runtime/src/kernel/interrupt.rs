//! Interrupts a thread's system calls. With cgroup v1, only a signal ends a reclaim before the cgroup is empty.

use std::io;
use std::time::Duration;

/// Processes ignore it by default, so a handler that does nothing changes little.
const SIGNAL: i32 = libc::SIGURG;

/// A timer that sends signals to one thread. They repeat, because one that arrives just before a system call does not interrupt it.
#[derive(Debug)]
pub struct InterruptTimer {
    id: libc::c_int,
}

extern "C" fn do_nothing(_signal: libc::c_int) {}

impl InterruptTimer {
    /// Creates a stopped timer for the calling thread.
    pub fn for_this_thread() -> io::Result<Self> {
        use nix::sys::signal::{SaFlags, SigAction, SigEvent, SigHandler, SigSet, SigevNotify, Signal, sigaction};
        let signal = Signal::try_from(SIGNAL)?;
        let action = SigAction::new(SigHandler::Handler(do_nothing), SaFlags::SA_RESTART, SigSet::empty());
        // SAFETY: the handler does nothing.
        unsafe { sigaction(signal, &action) }?;
        SigSet::from(signal).thread_unblock()?;
        let mut event = SigEvent::new(SigevNotify::SigevSignal { signal, si_value: 0 }).sigevent();
        event.sigev_notify = libc::SIGEV_THREAD_ID;
        event.sigev_notify_thread_id = rustix::thread::gettid().as_raw_pid();
        let mut id: libc::c_int = 0;
        // SAFETY: both pointers refer to locals of the types that the kernel expects.
        check(unsafe { libc::syscall(libc::SYS_timer_create, libc::CLOCK_MONOTONIC, &raw const event, &raw mut id) })?;
        Ok(Self { id })
    }

    /// Sends a signal after each `period` from now on. Any thread may call it.
    pub fn repeat(&self, period: Duration) -> io::Result<()> {
        let period = libc::timespec { tv_sec: period.as_secs().cast_signed(), tv_nsec: period.subsec_nanos().into() };
        let times = libc::itimerspec { it_interval: period, it_value: period };
        // SAFETY: passes our own timer and a pointer to a local.
        check(unsafe { libc::syscall(libc::SYS_timer_settime, self.id, 0, &raw const times, 0_usize) })
    }
}

impl Drop for InterruptTimer {
    fn drop(&mut self) {
        // SAFETY: passes our own timer.
        if let Err(error) = check(unsafe { libc::syscall(libc::SYS_timer_delete, self.id) }) {
            tracing::warn!(%error, "cannot delete a timer");
        }
    }
}

fn check(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_call_is_interrupted() {
        let timer = InterruptTimer::for_this_thread().expect("a timer");
        timer.repeat(Duration::from_millis(1)).expect("started");
        assert_eq!(rustix::event::poll(&mut [], None), Err(rustix::io::Errno::INTR));
    }
}
