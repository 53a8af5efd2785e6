//! Refuses every system call in turn: of launches, kills, reaping and forgetting, of a runtime's start, and of programs executed in containers.
//! Each time the error must name the step and carry the kernel's error number, everything must be undone, and the next attempt must work.

#[cfg(target_arch = "x86_64")]
mod fault_run;
#[cfg(target_arch = "x86_64")]
#[cfg(target_arch = "x86_64")]
mod tracer;

#[cfg(target_arch = "x86_64")]
mod launches;

#[cfg(target_arch = "x86_64")]
mod entries;

#[cfg(target_arch = "x86_64")]
mod executions;
