//! The launcher's main loop: answers one request at a time until the runtime closes its end of the socket.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::context::LauncherContext;
use super::exec_supervisor;
use super::protections::Protections;
use super::setup::{self, LaunchFds, StartedContainer};
use super::wire::{self, EnterRequest, LaunchRequest, LauncherReply, LauncherRequest, StepFailure};

/// Runs a launcher and returns its exit code when the runtime's socket closes. Called by the hidden subcommand of `bellows`.
pub fn launcher_main() -> i32 {
    if std::env::var_os(super::HOLDER_VARIABLE).is_some() {
        hold_standard_input();
    }
    run(Protections::default())
}

fn hold_standard_input() -> ! {
    close_from(super::SOCKET_FD);
    loop {
        std::thread::park();
    }
}

pub fn run(protections: Protections) -> i32 {
    // SAFETY: the runtime passes the socket at this descriptor. If it is missing, the first use fails and the launcher ends.
    let socket = unsafe { OwnedFd::from_raw_fd(super::SOCKET_FD) };
    match serve(socket.as_fd(), protections) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("bellows launcher: {error}");
            1
        }
    }
}

fn serve(socket: BorrowedFd<'_>, protections: Protections) -> io::Result<()> {
    close_from(super::SOCKET_FD + 1);
    let context = match LauncherContext::new(protections) {
        Ok(context) => context,
        Err((step, error)) => return reply_failure(socket, setup::failure(step, &error)),
    };
    wire::send(socket, &LauncherReply::Ready, &[])?;
    let mut buffer = Vec::new();
    while let Some((request, fds)) = wire::receive::<LauncherRequest>(socket, &mut buffer)? {
        match request {
            LauncherRequest::Launch(request) => {
                launch(&context, socket, &request, fds)?;
                if !request.spec.scratch_on_disk && !has_next_request(socket) {
                    context.writable_layers.refill(request.spec.limits.scratch_bytes);
                }
            }
            LauncherRequest::Enter(request) => enter(&context, socket, &request, fds)?,
        }
    }
    Ok(())
}

/// Returns whether the next request has already arrived.
fn has_next_request(socket: BorrowedFd<'_>) -> bool {
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::from_borrowed_fd(socket, PollFlags::IN)], Some(&at_once)).is_ok_and(|ready| ready > 0)
}

fn launch(
    context: &LauncherContext,
    socket: BorrowedFd<'_>,
    request: &LaunchRequest,
    fds: Vec<OwnedFd>,
) -> io::Result<()> {
    let Some(fds) = LaunchFds::sort(fds, request) else {
        let cause = "descriptors are missing".to_owned();
        let failure = StepFailure { step: "read the request".to_owned(), cause, errno: None, undo: None };
        return reply_failure(socket, failure);
    };
    let mut replied = Ok(());
    let launched = setup::launch(context, request, fds, |started| replied = reply_started(socket, started));
    match launched {
        Ok(()) => replied,
        Err(failure) => reply_failure(socket, failure),
    }
}

fn reply_started(socket: BorrowedFd<'_>, started: StartedContainer) -> io::Result<()> {
    let StartedContainer { pid, pidfd, mount_namespace, started_unix_ms, phases_ns } = started;
    let reply = LauncherReply::Started { pid, started_unix_ms, phases_ns };
    let replied = wire::send(socket, &reply, &[pidfd.as_fd(), mount_namespace.as_fd()]);
    // The runtime died in the meantime: no process knows this container.
    if replied.is_err()
        && let Err(error) = rustix::process::pidfd_send_signal(&pidfd, rustix::process::Signal::KILL)
    {
        eprintln!("bellows launcher: cannot kill process {pid} after its runtime ended: {error}");
    }
    replied
}

fn reply_failure(socket: BorrowedFd<'_>, failure: StepFailure) -> io::Result<()> {
    wire::send(socket, &LauncherReply::Failed(failure), &[])
}

fn enter(
    context: &LauncherContext,
    socket: BorrowedFd<'_>,
    request: &EnterRequest,
    fds: Vec<OwnedFd>,
) -> io::Result<()> {
    match exec_supervisor::start(context, request, fds) {
        Ok(pidfd) => wire::send(socket, &LauncherReply::Entered, &[pidfd.as_fd()]),
        Err(failure) => reply_failure(socket, failure),
    }
}

/// Closes what the parent left open, so that it cannot leak into containers.
fn close_from(first: i32) {
    // SAFETY: the first call of this process, when none of these descriptors is in use.
    unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) };
}
