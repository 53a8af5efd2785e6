//! Whether a failed launch can succeed at the next attempt.

use bellows_agent_core::input::LaunchFailure;
use bellows_runtime::handle::Error;
use bellows_types::error_chain;
use nix::errno::Errno;

use crate::images::ImageError;

pub(super) fn of_image(error: &ImageError) -> LaunchFailure {
    match error.is_transient() {
        true => LaunchFailure::Transient(error_chain(error)),
        false => LaunchFailure::Permanent(error_chain(error)),
    }
}

pub(super) fn of_launch(error: &Error) -> LaunchFailure {
    let permanent = match error {
        Error::Spec(_) => true,
        // A further attempt would be the same replica without its files.
        Error::Restart(_) => true,
        Error::Step { failure, .. } => is_not_executable(&failure.step, failure.errno),
        _ => false,
    };
    match permanent {
        true => LaunchFailure::Permanent(error_chain(error)),
        false => LaunchFailure::Transient(error_chain(error)),
    }
}

/// Returns whether the image has no such program, or a file that cannot be executed.
fn is_not_executable(step: &str, errno: Option<i32>) -> bool {
    let errno = errno.map(Errno::from_raw);
    step.starts_with("execute ")
        && matches!(errno, Some(Errno::ENOENT | Errno::EACCES | Errno::ENOEXEC | Errno::ENOTDIR))
}
