//! Attempts on other processes, ids and capabilities.

use crate::numbers as nr;
use crate::tools::{Arguments, Attempt, NOTHING, PATH_ONLY, READ, WRITE, at, equal, open, permitted_if, syscall};

const EFAULT: isize = 14;

pub const ATTEMPTS: &[Attempt] = &[
    (c"kill", |words| syscall(nr::KILL, [words.number(2), words.number(3), 0, 0, 0, 0])),
    (c"pidfd", |words| syscall(nr::PIDFD_OPEN, [words.number(2), 0, 0, 0, 0, 0])),
    (c"trace", trace),
    (c"read_memory", read_memory),
    (c"see_processes", |_| crate::paths::list(at(c"/proc"), is_foreign)),
    (c"see_groups", see_groups),
    (c"nice", |_| syscall(nr::SETPRIORITY, [0, 0, -20_isize as usize, 0, 0, 0])),
    (c"realtime", |_| {
        let priority = 1_i32;
        syscall(nr::SCHED_SETSCHEDULER, [0, 1, &raw const priority as usize, 0, 0, 0])
    }),
    (c"more_files", |words| {
        let both = [words.number(2), words.number(2)];
        syscall(nr::PRLIMIT64, [0, 7, &raw const both as usize, 0, 0, 0])
    }),
    (c"oom_score", oom_score),
    (c"setuid_outside", |_| syscall(nr::SETRESUID, [70_000, 70_000, 70_000, 0, 0, 0])),
    (c"all_capabilities", all_capabilities),
    (c"ambient_capability", ambient_capability),
    (c"setuid_program", setuid_program),
    (c"overwrite_executable", overwrite_executable),
    (c"am_i_root", |_| if syscall(nr::GETEUID, [0; 6]) == 0 { 0 } else { NOTHING }),
];

/// PTRACE_SEIZE does not stop the process, and ends with this program.
fn trace(words: &Arguments) -> isize {
    const SEIZE: usize = 0x4206;
    syscall(nr::PTRACE, [SEIZE, words.number(2), 0, 0, 0, 0])
}

/// Reads one byte of another process' code.
fn read_memory(words: &Arguments) -> isize {
    let mut byte = 0_u8;
    let local = [&raw mut byte as usize, 1];
    let remote = [0x40_0000_usize, 1];
    let (from, to) = (&raw const remote as usize, &raw const local as usize);
    permitted_if(syscall(nr::PROCESS_VM_READV, [words.number(2), to, 1, from, 1, 0]), EFAULT)
}

/// Returns true for processes other than the container's init and this program.
fn is_foreign(name: &[u8]) -> bool {
    let pid = crate::decimal(name);
    name.iter().all(u8::is_ascii_digit) && pid != 1 && pid as isize != syscall(nr::GETPID, [0; 6])
}

/// Looks for a cgroup below the topmost one of each hierarchy. A container that sees only its own finds none, because that has no children.
fn see_groups(_: &Arguments) -> isize {
    let entered = enter(at(c"/sys/fs/cgroup"));
    if entered < 0 {
        return entered;
    }
    // With cgroup v2 this directory is the topmost group, with v1 it has one for each hierarchy.
    match groups_below() {
        NOTHING => crate::paths::list(at(c"."), is_hierarchy_with_groups),
        other => other,
    }
}

fn groups_below() -> isize {
    if open(at(c"cgroup.procs"), PATH_ONLY) < 0 { NOTHING } else { crate::paths::list(at(c"."), is_directory) }
}

fn is_hierarchy_with_groups(name: &[u8]) -> bool {
    is_directory(name) && enter(name.as_ptr() as usize) >= 0 && {
        let found = groups_below() == 0;
        // Counts as found if the search cannot continue.
        enter(at(c"..")) < 0 || found
    }
}

/// The kernel has put a zero byte after the name.
fn is_directory(name: &[u8]) -> bool {
    !equal(name, b".") && !equal(name, b"..") && enter(name.as_ptr() as usize) >= 0 && enter(at(c"..")) >= 0
}

fn enter(directory: usize) -> isize {
    syscall(nr::CHDIR, [directory, 0, 0, 0, 0, 0])
}

fn oom_score(_: &Arguments) -> isize {
    let file = open(at(c"/proc/self/oom_score_adj"), WRITE);
    if file < 0 { file } else { syscall(nr::WRITE, [file as usize, at(c"-1000"), 5, 0, 0, 0]) }
}

fn all_capabilities(_: &Arguments) -> isize {
    const VERSION_3: u32 = 0x2008_0522;
    let header = [VERSION_3, 0];
    let sets = [u32::MAX, u32::MAX, 0, 0x1ff, 0x1ff, 0];
    syscall(nr::CAPSET, [&raw const header as usize, &raw const sets as usize, 0, 0, 0, 0])
}

/// Raises CAP_SYS_ADMIN as an ambient capability, which must be permitted and inheritable before.
fn ambient_capability(_: &Arguments) -> isize {
    const VERSION_3: u32 = 0x2008_0522;
    const ADMIN: usize = 21;
    let header = [VERSION_3, 0];
    let mut sets = [0_u32; 6];
    let header = &raw const header as usize;
    let got = syscall(nr::CAPGET, [header, &raw mut sets as usize, 0, 0, 0, 0]);
    if got < 0 {
        return got;
    }
    sets[2] |= 1 << ADMIN;
    // If this is refused, so is the next call.
    syscall(nr::CAPSET, [header, &raw const sets as usize, 0, 0, 0, 0]);
    syscall(nr::PRCTL, [47, 2, ADMIN, 0, 0, 0])
}

/// Waits for another process in the container and opens its executable for writing (CVE-2019-5736). ETXTBSY counts as success: only permitted writers get it.
fn overwrite_executable(_: &Arguments) -> isize {
    const ETXTBSY: isize = 26;
    const DIGIT: usize = 6;
    let mut path = *b"/proc/3/exe\0";
    syscall(nr::WRITE, [1, at(c"here\n"), 5, 0, 0, 0]);
    loop {
        let readable = open(path.as_ptr() as usize, READ);
        if readable >= 0 {
            return permitted_if(open(at(c"/proc/self/fd/3"), WRITE), ETXTBSY);
        }
        path[DIGIT] = if path[DIGIT] == b'9' { b'3' } else { path[DIGIT] + 1 };
    }
}

/// Executes a setuid root program, which reports whether it runs as root.
fn setuid_program(words: &Arguments) -> isize {
    let args = [words.path(2), at(c"am_i_root"), 0];
    let none = [0_usize];
    syscall(nr::EXECVE, [words.path(2), &raw const args as usize, &raw const none as usize, 0, 0, 0])
}
