//! Creates the container's network namespace in a thread, because it is the slowest part of a launch.

use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicI32, Ordering};

use super::OciError;
use super::helper_thread::{self, HelperThread};
use crate::launch::bundle::pass;
use crate::launch::child::{at, call};

const WHAT: &str = "make the container's network namespace";

/// A network namespace that is being created.
#[derive(Debug)]
pub struct Network {
    /// First field, so that the thread has exited before the others are dropped.
    thread: HelperThread,
    making: &'static NamespaceCreation,
    _ours: UnixStream,
}

#[derive(Debug)]
struct NamespaceCreation {
    /// 0, or the negated errno.
    made: AtomicI32,
    /// The namespace is sent here.
    socket: i32,
    /// A descriptor to close afterwards.
    then_closes: Option<i32>,
}

impl Network {
    /// Starts the thread. The namespace belongs to this process's user namespace and arrives as a descriptor on the returned socket. Afterwards the
    /// thread closes `then_closes`, which is slow too.
    pub fn begin(then_closes: Option<OwnedFd>) -> Result<(Self, OwnedFd), OciError> {
        let (ours, theirs) = UnixStream::pair().map_err(OciError::kernel(WHAT))?;
        let closes = then_closes.as_ref().map(AsRawFd::as_raw_fd);
        let making = NamespaceCreation { made: AtomicI32::new(0), socket: ours.as_raw_fd(), then_closes: closes };
        let making: &'static NamespaceCreation = Box::leak(Box::new(making));
        // SAFETY: `make` keeps the rules and `making` is leaked. The socket outlives the thread.
        let thread = unsafe { HelperThread::begin(make, making as *const NamespaceCreation as usize) }
            .map_err(OciError::kernel(WHAT))?;
        // The thread closes it.
        let _ = then_closes.map(IntoRawFd::into_raw_fd);
        Ok((Self { thread, making, _ours: ours }, theirs.into()))
    }

    /// Waits until the thread has exited.
    pub fn settle(&self) {
        self.thread.join();
    }

    /// Waits until the namespace has been sent. Returns the error if it could not be created.
    pub fn finish(self) -> Result<(), OciError> {
        self.settle();
        match self.making.made.load(Ordering::Acquire) {
            0 => Ok(()),
            error => Err(OciError::kernel(WHAT)(std::io::Error::from_raw_os_error(-error))),
        }
    }
}

/// Changes the network namespace of this thread only, which then exits.
///
/// # Safety
/// `making` is the address of a leaked [`NamespaceCreation`].
unsafe extern "C" fn make(making: usize) -> ! {
    // SAFETY: guaranteed by the caller. Only its atomic changes.
    let making = unsafe { &*(making as *const NamespaceCreation) };
    let mut made = call(libc::SYS_unshare, [libc::CLONE_NEWNET as usize, 0, 0, 0, 0, 0]);
    if made >= 0 {
        let (here, flags) = (libc::AT_FDCWD as isize as usize, (libc::O_RDONLY | libc::O_CLOEXEC) as usize);
        made = call(libc::SYS_openat, [here, at(c"/proc/thread-self/ns/net"), flags, 0, 0, 0]);
    }
    let sent = match pass::send(making.socket, made as i32, c"network") {
        // The receiver has exited and reports its own error.
        gone if gone == -(libc::EPIPE as isize) => 0,
        sent => sent,
    };
    if made >= 0 {
        call(libc::SYS_close, [made as usize, 0, 0, 0, 0, 0]);
    }
    making.made.store(made.min(sent).min(0) as i32, Ordering::Release);
    if let Some(other) = making.then_closes {
        call(libc::SYS_close, [other as usize, 0, 0, 0, 0, 0]);
    }
    helper_thread::end()
}
