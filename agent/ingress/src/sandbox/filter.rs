//! The system calls of the two processes. Others fail with ENOSYS, so that libraries use their fallbacks: `clone` for `clone3`, for example.

use std::collections::BTreeMap;

use libc::{c_int, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

use super::Confined;

/// Memory, locks, signal handlers, the clock, messages and the end.
const BASIC: &[c_long] = &[
    libc::SYS_brk,
    libc::SYS_munmap,
    libc::SYS_mremap,
    libc::SYS_madvise,
    libc::SYS_futex,
    libc::SYS_sigaltstack,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_restart_syscall,
    libc::SYS_clock_gettime,
    libc::SYS_gettimeofday,
    libc::SYS_getrandom,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_sendmsg,
    libc::SYS_shutdown,
    libc::SYS_close,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

/// Threads, event loops and connections. Nothing here opens a file, starts a program or listens on a port.
const INGRESS: &[c_long] = &[
    libc::SYS_set_robust_list,
    libc::SYS_rseq,
    libc::SYS_sched_yield,
    libc::SYS_sched_getaffinity,
    libc::SYS_clock_nanosleep,
    libc::SYS_epoll_create1,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_eventfd2,
    libc::SYS_ppoll,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_poll,
    libc::SYS_accept4,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_getsockname,
    libc::SYS_getpeername,
    libc::SYS_getsockopt,
    libc::SYS_setsockopt,
    libc::SYS_readv,
    libc::SYS_writev,
    libc::SYS_sendto,
    libc::SYS_pipe2,
    libc::SYS_splice,
    libc::SYS_fstat,
];

/// The bits of a socket's type, without its flags.
const SOCKET_TYPE: c_int = 0xf;
const ALL_BITS: c_int = -1;

/// The argument with this index has this value in the bits of this mask.
struct Argument {
    index: u8,
    mask: c_int,
    value: c_int,
}

fn is(index: u8, value: c_int) -> Argument {
    Argument { index, mask: ALL_BITS, value }
}

/// A call, and what all its arguments must be. A call may have several entries.
type Allowed = (c_long, Vec<Argument>);

fn socket(call: c_long, family: c_int, kind: c_int, protocol: c_int) -> Allowed {
    (call, vec![is(0, family), Argument { index: 1, mask: SOCKET_TYPE, value: kind }, is(2, protocol)])
}

fn limited_calls(process: Confined) -> Vec<Allowed> {
    let not_executable = || vec![Argument { index: 2, mask: libc::PROT_EXEC, value: 0 }];
    let mut calls = vec![
        (libc::SYS_mmap, not_executable()),
        (libc::SYS_mprotect, not_executable()),
        // For `abort`.
        (libc::SYS_tgkill, vec![is(0, std::process::id().cast_signed())]),
        (libc::SYS_fcntl, vec![is(1, libc::F_GETFD)]),
    ];
    match process {
        Confined::Ingress => calls.extend(limited_calls_of_ingress()),
        Confined::SocketHelper => calls.extend([
            (libc::SYS_setns, vec![is(1, libc::CLONE_NEWNET)]),
            socket(libc::SYS_socket, libc::AF_INET, libc::SOCK_STREAM, 0),
            socket(libc::SYS_socket, libc::AF_INET, libc::SOCK_RAW, libc::IPPROTO_UDP),
        ]),
    }
    calls
}

fn limited_calls_of_ingress() -> Vec<Allowed> {
    let mut calls = vec![
        (libc::SYS_clone, vec![Argument { index: 0, mask: libc::CLONE_THREAD, value: libc::CLONE_THREAD }]),
        (libc::SYS_prctl, vec![is(0, libc::PR_SET_NAME)]),
        (libc::SYS_ioctl, vec![is(1, libc::FIONBIO as c_int)]),
        // Tokio's signal handling needs a pair. Its sockets cannot be connected to anything else.
        socket(libc::SYS_socketpair, libc::AF_UNIX, libc::SOCK_STREAM, 0),
    ];
    let commands = [libc::F_SETFD, libc::F_GETFL, libc::F_SETFL, libc::F_DUPFD_CLOEXEC];
    calls.extend(commands.map(|command| (libc::SYS_fcntl, vec![is(1, command)])));
    for family in [libc::AF_INET, libc::AF_INET6] {
        for (kind, protocol) in [(libc::SOCK_STREAM, libc::IPPROTO_TCP), (libc::SOCK_DGRAM, libc::IPPROTO_UDP)] {
            calls.extend([0, protocol].map(|protocol| socket(libc::SYS_socket, family, kind, protocol)));
        }
    }
    calls
}

fn rule(arguments: Vec<Argument>) -> Result<SeccompRule, BackendError> {
    let condition = |Argument { index, mask, value }| {
        let comparison = SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, comparison, value.cast_unsigned().into())
    };
    SeccompRule::new(arguments.into_iter().map(condition).collect::<Result<_, _>>()?)
}

fn compile(process: Confined) -> Result<BpfProgram, BackendError> {
    let own = if process == Confined::Ingress { INGRESS } else { &[] };
    let mut rules: BTreeMap<_, _> = BASIC.iter().chain(own).map(|call| (*call, Vec::new())).collect();
    for (call, arguments) in limited_calls(process) {
        rules.entry(call).or_default().push(rule(arguments)?);
    }
    let otherwise = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    SeccompFilter::new(rules, otherwise, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?.try_into()
}

/// Filters the calling thread and those that it starts, and sets `no_new_privs`.
pub(super) fn apply(process: Confined) -> Result<(), seccompiler::Error> {
    seccompiler::apply_filter(&compile(process)?)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::os::unix::net::UnixDatagram;

    use super::*;

    fn is_refused<T>(result: std::io::Result<T>) -> bool {
        result.is_err_and(|error| error.raw_os_error() == Some(libc::ENOSYS))
    }

    #[test]
    fn the_ingress_has_threads_and_internet_sockets_and_nothing_else() {
        let filtered = std::thread::spawn(|| {
            apply(Confined::Ingress).expect("a filter");
            UdpSocket::bind("127.0.0.1:0").expect("name servers can be asked");
            assert_eq!(std::thread::spawn(|| 1).join().expect("a thread"), 1);
            assert!(is_refused(std::fs::File::open("/dev/null")));
            assert!(is_refused(std::fs::metadata("/")));
            assert!(is_refused(TcpListener::bind("127.0.0.1:0")));
            assert!(is_refused(UnixDatagram::unbound()) && is_refused(UnixDatagram::pair()));
            assert!(is_refused(std::process::Command::new("/bin/true").spawn()));
            assert!(is_refused(rustix::process::test_kill_process(rustix::process::getpid()).map_err(Into::into)));
        });
        filtered.join().expect("all checks pass");
    }

    #[test]
    fn the_helper_cannot_use_the_sockets_that_it_creates() {
        let filtered = std::thread::spawn(|| {
            apply(Confined::SocketHelper).expect("a filter");
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
            let address = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
            assert!(is_refused(socket.bind(&address.into())));
            assert!(is_refused(UdpSocket::bind(address)) && is_refused(std::fs::File::open("/dev/null")));
        });
        filtered.join().expect("all checks pass");
    }
}
