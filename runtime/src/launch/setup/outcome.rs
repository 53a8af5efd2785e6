//! Waits for the child and determines whether and when the program was started.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;

use rustix::event::{PollFd, PollFlags, poll};

use crate::launch::child::{self, ChildContext};
use crate::launch::phases::LaunchPhase;
use crate::launch::wire::StepFailure;
use crate::launch::{describe, exec_error};
use crate::steps::{ChildStep, LaunchPlan, ProgramStep};

/// A container whose program has been executed.
#[derive(Debug)]
pub struct StartedContainer {
    /// Process id of its init.
    pub pid: u32,
    pub pidfd: OwnedFd,
    pub mount_namespace: OwnedFd,
    /// By the system clock.
    pub started_unix_ms: u64,
    /// By the monotonic clock.
    pub phases_ns: Vec<(LaunchPhase, u64)>,
}

/// Adds the child's phases to those of the launcher, and computes when the program was started.
pub fn started(
    pid: u32,
    pidfd: OwnedFd,
    mount_namespace: OwnedFd,
    mut phases_ns: Vec<(LaunchPhase, u64)>,
    shared: &ChildContext<'_>,
    plan: &LaunchPlan,
) -> StartedContainer {
    for (step, at) in plan.child.iter().zip(&shared.step_ends_ns) {
        let (phase, at) = (step.phase(), at.load(Ordering::Relaxed));
        match phases_ns.last_mut() {
            _ if at == 0 => {}
            // Of several steps in a phase only the last one counts.
            Some(last) if last.0 == phase => last.1 = at,
            _ => phases_ns.push((phase, at)),
        }
    }
    // Read the clocks in this order: time may pass between the calls, and a start must not be later than its end.
    let now_unix_ns = clock_ns(libc::CLOCK_REALTIME);
    let since_ns = now_ns().saturating_sub(program_began_ns(shared, plan));
    let started_unix_ms = now_unix_ns.saturating_sub(since_ns) / 1_000_000;
    StartedContainer { pid, pidfd, mount_namespace, started_unix_ms, phases_ns }
}

/// Returns when everything was ready for the program. It may have ended before this process reads the clock again.
fn program_began_ns(shared: &ChildContext<'_>, plan: &LaunchPlan) -> u64 {
    let steps = plan.child.iter().take_while(|step| {
        !matches!(step, ChildStep::StartProgram | ChildStep::StartProgramAsInit | ChildStep::SkipProgram)
    });
    steps.zip(&shared.step_ends_ns).last().map_or_else(now_ns, |(_, at)| at.load(Ordering::Relaxed))
}

/// Waits until the program has been executed or has failed, and returns whether it was executed.
pub fn await_started(shared: &ChildContext<'_>) -> bool {
    while shared.state.load(Ordering::Acquire) == child::WAITING && shared.alive.load(Ordering::Acquire) != 0 {
        child::wait_while(&shared.state, child::WAITING);
    }
    shared.state.load(Ordering::Acquire) == child::RELEASED && shared.failed_in_program.load(Ordering::Acquire) == 0
}

/// Waits until the child has executed the init or ended: then no other process uses the launcher's memory.
pub fn await_release(shared: &ChildContext<'_>) {
    loop {
        match shared.alive.load(Ordering::Acquire) {
            0 => return,
            value => child::wait_while(&shared.alive, value),
        }
    }
}

pub fn await_end(pidfd: BorrowedFd<'_>) {
    let mut polls = [PollFd::new(&pidfd, PollFlags::IN)];
    while poll(&mut polls, None).is_err_and(|error| error == rustix::io::Errno::INTR) {}
}

/// Describes the step at which the child failed. `root` is the container's root directory.
pub fn child_failure(shared: &ChildContext<'_>, plan: &LaunchPlan, root: Option<BorrowedFd<'_>>) -> StepFailure {
    let number = shared.failed_step.load(Ordering::Acquire) as usize;
    let errno = shared.failed_errno.load(Ordering::Acquire);
    let error = io::Error::from_raw_os_error(errno);
    let in_program = shared.failed_in_program.load(Ordering::Acquire) != 0;
    let program_step = plan.program.get(number).filter(|_| in_program);
    let child_step = plan.child.get(number).filter(|_| !in_program);
    match (program_step, child_step) {
        (Some(step), _) => program_failure(step, plan, root, &error),
        (None, Some(step)) => failure(describe::child(step), &error),
        (None, None) => StepFailure {
            step: "set up the container".to_owned(),
            cause: "its first process was killed".to_owned(),
            errno: None,
            undo: None,
        },
    }
}

/// Describes a failed step of the program's process, with the reason why the program cannot be executed.
pub fn program_failure(
    step: &ProgramStep,
    plan: &LaunchPlan,
    root: Option<BorrowedFd<'_>>,
    error: &io::Error,
) -> StepFailure {
    let mut failure = failure(describe::program(step), error);
    if let (ProgramStep::Execute { candidates, .. }, Some(root), Some(errno)) = (step, root, error.raw_os_error())
        && let Some(reason) = exec_error::explain(root, plan.working_dir(), candidates, errno)
    {
        failure.cause = format!("{error}: {reason}");
    }
    failure
}

/// Describes a failed step by the kernel's error.
pub fn failure(step: String, error: &io::Error) -> StepFailure {
    StepFailure { step, cause: error.to_string(), errno: error.raw_os_error(), undo: None }
}

/// Returns the monotonic time, which is the same for all processes.
pub fn now_ns() -> u64 {
    clock_ns(libc::CLOCK_MONOTONIC)
}

/// Reads one of the clocks that every Linux has.
pub fn clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is ours.
    unsafe { libc::clock_gettime(clock, &mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
