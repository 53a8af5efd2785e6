//! The rule for kernel features that have a fallback.
//!
//! Such a feature is used only if trying it succeeds. The error does not matter: kernels that lack a feature answer
//! with different errors, and so do security modules and system call filters. A cause that is no missing feature, such
//! as a lack of memory, makes the fallback fail too, and is reported there.
//!
//! A feature that isolates containers has no fallback, and must not pass through here.

use std::fmt::Display;

/// Returns the result of trying `feature`, or `None` if the caller must use its fallback.
pub fn if_it_works<T, E: Display>(feature: &str, tried: Result<T, E>) -> Option<T> {
    tried
        .inspect_err(|error| tracing::debug!(feature, %error, "using the fallback for an optional kernel feature"))
        .ok()
}
