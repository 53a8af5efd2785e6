//! File descriptors kept open for cleaning up when the process has none left: undoing a launch opens files.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::{Mode, OFlags, open};

/// Cleaning up opens one file at a time. The others are a margin, because other threads may clean up too, or take some of the freed ones.
const RESERVED: usize = 8;

#[derive(Debug)]
pub struct FdReserve(Mutex<Reserve>);

#[derive(Debug)]
struct Reserve {
    descriptors: Vec<OwnedFd>,
    /// The threads for which they are closed.
    users: usize,
}

impl FdReserve {
    pub fn new() -> io::Result<Self> {
        let mut descriptors = Vec::with_capacity(RESERVED);
        fill(&mut descriptors)?;
        Ok(Self(Mutex::new(Reserve { descriptors, users: 0 })))
    }

    /// Closes the reserved descriptors while `work` runs. It holds no lock meanwhile, so `work` and the caller may hold any.
    pub fn with_free_fds<T>(&self, work: impl FnOnce() -> T) -> T {
        let mut reserve = self.lock();
        reserve.users += 1;
        reserve.descriptors.clear();
        drop(reserve);

        let result = work();

        let mut reserve = self.lock();
        reserve.users -= 1;
        if reserve.users == 0
            && let Err(error) = fill(&mut reserve.descriptors)
        {
            tracing::debug!(%error, "cannot refill the reserve of file descriptors");
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, Reserve> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn fill(reserved: &mut Vec<OwnedFd>) -> io::Result<()> {
    while reserved.len() < RESERVED {
        reserved.push(open("/dev/null", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_can_wait_for_another_thread_that_needs_the_reserve() {
        let reserve = FdReserve::new().expect("descriptors are free");
        reserve.with_free_fds(|| {
            std::thread::scope(|scope| drop(scope.spawn(|| reserve.with_free_fds(|| ()))));
            assert!(reserve.lock().descriptors.is_empty());
        });
        assert_eq!(reserve.lock().descriptors.len(), RESERVED);
    }
}
