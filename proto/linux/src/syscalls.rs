//! Names of system calls. The default filter is Docker's allow-list (moby/profiles, seccomp/default.json) without the
//! calls that need an extra capability.

/// System calls that x86-64 and aarch64 both have.
pub const COMMON: &str = "
    accept accept4 adjtimex bind brk cachestat capget capset chdir chroot clock_adjtime clock_getres clock_gettime
    clock_nanosleep close close_range connect copy_file_range dup dup3 epoll_create1 epoll_ctl epoll_pwait
    epoll_pwait2 eventfd2 execve execveat exit exit_group faccessat faccessat2 fadvise64 fallocate fanotify_mark
    fchdir fchmod fchmodat fchmodat2 fchown fchownat fcntl fdatasync fgetxattr flistxattr flock fremovexattr
    fsetxattr fstat fstatfs fsync ftruncate futex futex_requeue futex_wait futex_waitv futex_wake get_robust_list
    getcpu getcwd getdents64 getegid geteuid getgid getgroups getitimer getpeername getpgid getpid getppid
    getpriority getrandom getresgid getresuid getrlimit getrusage getsid getsockname getsockopt gettid gettimeofday
    getuid getxattr getxattrat inotify_add_watch inotify_init1 inotify_rm_watch io_cancel io_destroy io_getevents
    io_pgetevents io_setup io_submit ioctl ioprio_get ioprio_set kill landlock_add_rule landlock_create_ruleset
    landlock_restrict_self lgetxattr linkat listen listmount listxattr listxattrat llistxattr lremovexattr lseek
    lsetxattr madvise map_shadow_stack membarrier memfd_create memfd_secret mincore mkdirat mknodat mlock mlock2
    mlockall mmap mprotect mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedsend mq_unlink mremap mseal
    msgctl msgget msgrcv msgsnd msync munlock munlockall munmap name_to_handle_at nanosleep newfstatat openat
    openat2 pidfd_open pidfd_send_signal pipe2 pkey_alloc pkey_free pkey_mprotect ppoll prctl pread64 preadv preadv2
    prlimit64 process_mrelease process_vm_readv process_vm_writev pselect6 ptrace pwrite64 pwritev pwritev2 read
    readahead readlinkat readv recvfrom recvmmsg recvmsg remap_file_pages removexattr removexattrat renameat
    renameat2 restart_syscall rseq rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn
    rt_sigsuspend rt_sigtimedwait rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min sched_getaffinity
    sched_getattr sched_getparam sched_getscheduler sched_rr_get_interval sched_setaffinity sched_setattr
    sched_setparam sched_setscheduler sched_yield seccomp semctl semget semop semtimedop sendfile sendmmsg sendmsg
    sendto set_robust_list set_tid_address setfsgid setfsuid setgid setgroups setitimer setpgid setpriority setregid
    setresgid setresuid setreuid setrlimit setsid setsockopt setuid setxattr setxattrat shmat shmctl shmdt shmget
    shutdown sigaltstack signalfd4 socketpair splice statfs statmount statx symlinkat sync sync_file_range syncfs
    sysinfo tee tgkill timer_create timer_delete timer_getoverrun timer_gettime timer_settime timerfd_create
    timerfd_gettime timerfd_settime times tkill truncate umask uname unlinkat utimensat vmsplice wait4 waitid write
    writev
";

/// System calls that aarch64 lacks. Most have a successor in [`COMMON`].
///
/// The kernel makes a program call `uretprobe` when a debugger probes the returns of its functions. A refusal would crash that program.
pub const X86_64_ONLY: &str = "
    access alarm arch_prctl chmod chown creat dup2 epoll_create epoll_ctl_old epoll_wait epoll_wait_old eventfd fork
    futimesat get_thread_area getdents getpgrp inotify_init lchown link lstat mkdir mknod modify_ldt open pause pipe
    poll readlink rename rmdir select set_thread_area signalfd stat symlink time unlink uretprobe utime utimes vfork
";

/// Allowed with some arguments only.
pub const CONDITIONAL: &str = "clone socket personality";

/// System calls that an administrator can allow beyond the default. Excluded for good: those that mount, load modules
/// or programs into the kernel, boot another kernel, open files by handle or create namespaces.
pub const GRANTABLE: [&str; 15] = [
    "add_key",
    "fanotify_init",
    "get_mempolicy",
    "io_uring_enter",
    "io_uring_register",
    "io_uring_setup",
    "kcmp",
    "keyctl",
    "mbind",
    "migrate_pages",
    "move_pages",
    "perf_event_open",
    "request_key",
    "set_mempolicy",
    "userfaultfd",
];

/// System calls that cannot be denied. Without them the init process would never exit, or loop, and its launcher would
/// wait for it.
pub const REQUIRED: [&str; 9] =
    ["dup3", "execveat", "exit", "exit_group", "fcntl", "ppoll", "pwrite64", "signalfd4", "wait4"];

/// Returns the calls that the default filter allows on any architecture.
pub fn allowed() -> impl Iterator<Item = &'static str> {
    [COMMON, X86_64_ONLY, CONDITIONAL].into_iter().flat_map(str::split_whitespace)
}

pub fn deniable() -> impl Iterator<Item = &'static str> {
    allowed().filter(|name| !REQUIRED.contains(name))
}
