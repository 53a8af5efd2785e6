//! What the runtime knows of SELinux. It has no policy of its own, and runs in the domain that the host gives it.

use std::path::Path;
use std::{fs, io};

const ENFORCE_FILE: &str = "/sys/fs/selinux/enforce";

/// Returns `true` in permissive mode too.
pub fn is_enabled() -> bool {
    Path::new(ENFORCE_FILE).exists()
}

pub fn is_enforcing() -> bool {
    fs::read(ENFORCE_FILE).is_ok_and(|state| state.starts_with(b"1"))
}

/// Makes the programs that the calling thread starts run in its own domain, whatever the policy says for their files.
pub fn keep_domain_for_programs() -> io::Result<()> {
    fs::write("/proc/thread-self/attr/exec", fs::read("/proc/thread-self/attr/current")?)
}
