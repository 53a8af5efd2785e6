//! The capabilities, system calls, ulimits and sysctls that an app file can name. The parser and the runtime share
//! them.
//!
//! An app can drop default capabilities and deny default system calls. An administrator can allow "grantable" ones.

pub mod capabilities;
pub mod syscalls;

/// Names of resource limits, as in `docker run --ulimit`, with their numbers in `asm-generic/resource.h`.
pub const ULIMITS: [(&str, u32); 15] = [
    ("core", 4),
    ("cpu", 0),
    ("data", 2),
    ("fsize", 1),
    ("locks", 10),
    ("memlock", 8),
    ("msgqueue", 12),
    ("nice", 13),
    ("nofile", 7),
    ("nproc", 6),
    ("rss", 5),
    ("rtprio", 14),
    ("rttime", 15),
    ("sigpending", 11),
    ("stack", 3),
];

/// Returns whether a sysctl belongs to a namespace that each container has for itself.
pub fn is_container_sysctl(name: &str) -> bool {
    const PREFIXES: [&str; 4] = ["net.", "kernel.shm", "kernel.msg", "fs.mqueue."];
    let is_path = name.split('.').all(|part| !part.is_empty() && !part.contains('/'));
    is_path && (name == "kernel.sem" || PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}
