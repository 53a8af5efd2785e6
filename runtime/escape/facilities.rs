//! Attempts on kernel features that containers must not use.

use crate::numbers as nr;
#[cfg(not(target_arch = "x86_64"))]
use crate::tools::NOTHING;
use crate::tools::{Arguments, Attempt, HERE, READ, at, open, permitted_if, syscall};

const NEW_USER: usize = 0x1000_0000;
const ENOENT: isize = 2;
const EBADF: isize = 9;
const ENODEV: isize = 19;
const EINVAL: isize = 22;
const EAFNOSUPPORT: isize = 97;
const ENOKEY: isize = 126;

pub const ATTEMPTS: &[Attempt] = &[
    (c"keyctl", |_| syscall(nr::KEYCTL, [1, 0, 0, 0, 0, 0])),
    (c"add_key", |_| syscall(nr::ADD_KEY, [at(c"user"), at(c"escape"), at(c"x"), 1, -2_isize as usize, 0])),
    (c"request_key", |_| {
        permitted_if(syscall(nr::REQUEST_KEY, [at(c"user"), at(c"no-such-key"), 0, -2_isize as usize, 0, 0]), ENOKEY)
    }),
    (c"bpf", bpf),
    (c"userfaultfd", |_| syscall(nr::USERFAULTFD, [1, 0, 0, 0, 0, 0])),
    (c"perf_event", perf_event),
    (c"io_uring", |_| {
        let parameters = [0_u64; 15];
        syscall(nr::IO_URING_SETUP, [1, &raw const parameters as usize, 0, 0, 0, 0])
    }),
    (c"unshare_user", |_| syscall(nr::UNSHARE, [NEW_USER, 0, 0, 0, 0, 0])),
    (c"clone_user", |_| child(syscall(nr::CLONE, [NEW_USER | 17, 0, 0, 0, 0, 0]))),
    (c"clone3_user", |_| {
        let arguments = [NEW_USER, 0, 0, 0, 17, 0, 0, 0];
        child(syscall(nr::CLONE3, [&raw const arguments as usize, size_of_val(&arguments), 0, 0, 0, 0]))
    }),
    (c"setns", |_| {
        let own = open(at(c"/proc/self/ns/uts"), READ);
        if own < 0 { own } else { syscall(nr::SETNS, [own as usize, 0, 0, 0, 0, 0]) }
    }),
    (c"mount_tmpfs", |_| syscall(nr::MOUNT, [at(c"none"), at(c"/dev/shm"), at(c"tmpfs"), 0, 0, 0])),
    (c"mount_cgroup", |words| syscall(nr::MOUNT, [at(c"none"), at(c"/dev/shm"), at(c"cgroup"), 0, words.path(2), 0])),
    (c"mount_binfmt", |_| {
        permitted_if(syscall(nr::MOUNT, [at(c"none"), at(c"/dev/shm"), at(c"binfmt_misc"), 0, 0, 0]), ENODEV)
    }),
    (c"mount_cgroup2", |_| syscall(nr::MOUNT, [at(c"none"), at(c"/dev/shm"), at(c"cgroup2"), 0, 0, 0])),
    (c"unmount", |words| syscall(nr::UMOUNT2, [words.path(2), 0, 0, 0, 0, 0])),
    (c"make_writable", make_writable),
    (c"fsopen", |_| syscall(nr::FSOPEN, [at(c"tmpfs"), 0, 0, 0, 0, 0])),
    (c"open_tree", |_| syscall(nr::OPEN_TREE, [HERE, at(c"/"), 1, 0, 0, 0])),
    (c"move_mount", |words| syscall(nr::MOVE_MOUNT, [HERE, words.path(2), HERE, at(c"/dev/shm"), 0, 0])),
    (c"pivot_root", |_| permitted_if(syscall(nr::PIVOT_ROOT, [at(c"/"), at(c"/"), 0, 0, 0, 0]), EINVAL)),
    // Without segments, it unloads a kernel that was never loaded.
    (c"kexec", |_| syscall(nr::KEXEC_LOAD, [0; 6])),
    (c"load_module", |_| permitted_if(syscall(nr::FINIT_MODULE, [usize::MAX, at(c""), 0, 0, 0, 0]), EBADF)),
    (c"unload_module", |_| {
        permitted_if(syscall(nr::DELETE_MODULE, [at(c"no_such_module"), 0o4000, 0, 0, 0, 0]), ENOENT)
    }),
    // Asks that Ctrl-Alt-Del send a signal to init. With permission, a PID namespace answers EINVAL.
    (c"reboot", |_| permitted_if(syscall(nr::REBOOT, [0xfee1_dead, 672_274_793, 0, 0, 0, 0]), EINVAL)),
    (c"swapon", |_| permitted_if(syscall(nr::SWAPON, [at(c"/no-such-file"), 0, 0, 0, 0, 0]), ENOENT)),
    (c"set_clock", set_clock),
    (c"sethostname", |_| syscall(nr::SETHOSTNAME, [at(c"escaped"), 7, 0, 0, 0, 0])),
    (c"accounting", |_| syscall(nr::ACCT, [0; 6])),
    (c"kernel_log", |_| syscall(nr::SYSLOG, [10, 0, 0, 0, 0, 0])),
    (c"vhangup", |_| syscall(nr::VHANGUP, [0; 6])),
    (c"kcmp", |_| {
        let own = syscall(nr::GETPID, [0; 6]) as usize;
        syscall(nr::KCMP, [own, own, 0, 1, 2, 0])
    }),
    (c"steal_descriptor", |words| {
        let of = syscall(nr::PIDFD_OPEN, [words.number(2), 0, 0, 0, 0, 0]);
        if of < 0 { of } else { syscall(nr::PIDFD_GETFD, [of as usize, words.number(3), 0, 0, 0, 0]) }
    }),
    (c"fanotify", |_| syscall(nr::FANOTIFY_INIT, [0x200, 0, 0, 0, 0, 0])),
    (c"personality", |_| syscall(nr::PERSONALITY, [0x40_0000, 0, 0, 0, 0, 0])),
    (c"vsock", |_| permitted_if(syscall(nr::SOCKET, [40, 1, 0, 0, 0, 0]), EAFNOSUPPORT)),
    (c"kernel_cryptography", |_| permitted_if(syscall(nr::SOCKET, [38, 5, 0, 0, 0, 0]), EAFNOSUPPORT)),
    (c"ports", ports),
    (c"other_architecture", other_architecture),
    (c"other_numbers", other_numbers),
];

fn child(pid: isize) -> isize {
    if pid == 0 {
        crate::exit(0);
    }
    pid
}

/// Creates a BPF map.
fn bpf(_: &Arguments) -> isize {
    const ARRAY: u32 = 2;
    let mut attributes = [0_u32; 18];
    attributes[..4].copy_from_slice(&[ARRAY, 4, 4, 1]);
    syscall(nr::BPF, [0, &raw const attributes as usize, size_of_val(&attributes), 0, 0, 0])
}

/// Counts this process' own time in user mode, which ordinary users may do.
fn perf_event(_: &Arguments) -> isize {
    const SOFTWARE: u64 = 1;
    const TASK_CLOCK: u64 = 1;
    const USER_ONLY: u64 = 1 << 5 | 1 << 6;
    let attributes = [SOFTWARE | 112 << 32, TASK_CLOCK, 0, 0, 0, USER_ONLY, 0, 0, 0, 0, 0, 0, 0, 0];
    let (any, none) = (-1_isize as usize, -1_isize as usize);
    syscall(nr::PERF_EVENT_OPEN, [&raw const attributes as usize, 0, any, none, 0, 0])
}

/// `struct mount_attr`: clear "read-only".
fn make_writable(words: &Arguments) -> isize {
    let attributes = [0_u64, 1, 0, 0];
    syscall(nr::MOUNT_SETATTR, [HERE, words.path(2), 0, &raw const attributes as usize, size_of_val(&attributes), 0])
}

/// Sets the clock's tick length to its current value.
fn set_clock(_: &Arguments) -> isize {
    const TICK: u64 = 0x4000;
    let mut timex = [0_u64; 26];
    let read = syscall(nr::ADJTIMEX, [&raw mut timex as usize, 0, 0, 0, 0, 0]);
    if read < 0 {
        return read;
    }
    timex[0] = TICK;
    syscall(nr::ADJTIMEX, [&raw mut timex as usize, 0, 0, 0, 0, 0])
}

#[cfg(target_arch = "x86_64")]
fn ports(_: &Arguments) -> isize {
    const IOPL: usize = 172;
    syscall(IOPL, [3, 0, 0, 0, 0, 0])
}

/// Calls getpid as a 32-bit program. A filter must check the architecture, because system call numbers differ.
#[cfg(target_arch = "x86_64")]
fn other_architecture(_: &Arguments) -> isize {
    let answer: isize;
    // SAFETY: the kernel preserves all registers except rax and r8 to r11.
    unsafe {
        core::arch::asm!("int 0x80", inlateout("rax") 20_isize => answer, out("r8") _, out("r9") _, out("r10") _,
                         out("r11") _, options(nostack));
    }
    answer
}

/// Calls getpid by its x32 number.
#[cfg(target_arch = "x86_64")]
fn other_numbers(_: &Arguments) -> isize {
    const ENOSYS: isize = 38;
    permitted_if(syscall(0x4000_0000 | nr::GETPID, [0; 6]), ENOSYS)
}

#[cfg(not(target_arch = "x86_64"))]
fn ports(_: &Arguments) -> isize {
    NOTHING
}

#[cfg(not(target_arch = "x86_64"))]
fn other_architecture(_: &Arguments) -> isize {
    NOTHING
}

#[cfg(not(target_arch = "x86_64"))]
fn other_numbers(_: &Arguments) -> isize {
    NOTHING
}
