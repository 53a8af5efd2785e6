//! Data that the child refers to by pointers, computed before the clone.

use std::ffi::{CString, c_char};

use crate::kernel::seccomp::{self, Instruction};
use crate::launch::context::LauncherContext;
use crate::spec::ContainerSpec;
use crate::steps::{LaunchPlan, ProgramStep};

pub struct ExecData {
    /// Pointers to the program's arguments, with a null pointer at the end.
    pub argv: Vec<*const c_char>,
    /// Pointers to its environment, with a null pointer at the end.
    pub envp: Vec<*const c_char>,
    /// Maximum size of one log file, as the init's argument.
    pub log_file_bytes: CString,
    /// The init's argument in an idle container.
    pub idle: Option<CString>,
    /// `None` for the default filter.
    own_filter: Option<Vec<Instruction>>,
}

impl ExecData {
    /// The result points into `plan`, which must outlive the launch.
    pub fn new(plan: &LaunchPlan, spec: &ContainerSpec) -> Self {
        let pointers = |strings: &[CString]| strings.iter().map(|s| s.as_ptr()).chain([std::ptr::null()]).collect();
        let (argv, envp) = match plan.program.last() {
            Some(ProgramStep::Execute { args, env, .. }) => (pointers(args), pointers(env)),
            _ => (pointers(&[]), pointers(&[])),
        };
        let log_file_bytes = CString::new((spec.limits.log_bytes / 2).to_string()).unwrap_or_default();
        let has_own_filter = !spec.deny_calls.is_empty() || !spec.add_calls.is_empty();
        let own_filter = has_own_filter.then(|| seccomp::filter(&spec.deny_calls, &spec.add_calls));
        let idle = spec.idle.then(|| CString::new(format!("-{}", spec.stop_signal)).unwrap_or_default());
        Self { argv, envp, log_file_bytes, idle, own_filter }
    }

    /// Returns the container's own filter, or the default one.
    pub fn filter<'a>(&'a self, context: &'a LauncherContext) -> &'a [Instruction] {
        self.own_filter.as_deref().unwrap_or(&context.filter)
    }
}
