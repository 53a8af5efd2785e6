//! Holds the network namespace of a host and moves processes into it.
//!
//! `bellows local-host CLUSTER HOST` creates the namespace and then sleeps, so that the host exists independently of its agent.
//! Its command line and cgroup identify it; no other record is needed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use nix::sched::{CloneFlags, setns, unshare};

use crate::cgroup;
use crate::names::{ClusterName, HostName, SWITCH};
use crate::processes::{self, Pid};

/// Hidden command that holds a namespace.
pub const HOLD: &str = "local-host";
/// Hidden command that moves into a host and executes another program there.
pub const ENTER: &str = "local-enter";
/// Printed when the namespace exists.
pub const READY: &str = "ready";

/// Cgroup of a host's own processes, beside those of its replicas: with v2, a cgroup that distributes resources cannot
/// contain processes.
const SYSTEM: &str = "system";

/// Disables IPv6, whose background traffic would disturb observations.
const SYSCTLS: [&str; 2] = ["/proc/sys/net/ipv6/conf/all/disable_ipv6", "/proc/sys/net/ipv6/conf/default/disable_ipv6"];

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("host {host} of local cluster {cluster} is not running; check with `bellows local status`")]
    NotHeld { cluster: ClusterName, host: HostName },
    #[error("cannot open the namespace {path}")]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot {what} a network namespace")]
    Namespace {
        /// `create` or `enter`.
        what: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Cgroup(#[from] cgroup::Error),
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
    #[error("this command is for internal use: {0}")]
    Usage(&'static str),
    #[error("cannot execute {program}")]
    Execute {
        program: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot report that the namespace is ready")]
    Say(#[source] io::Error),
}

pub fn holders_cgroup(cluster: &ClusterName) -> String {
    format!("{}/{SWITCH}", cluster.cgroup())
}

pub fn system_cgroup(cluster: &ClusterName, host: &HostName) -> String {
    format!("{}/{host}/{SYSTEM}", cluster.cgroup())
}

/// Returns the processes that hold a cluster's namespaces, by host name.
pub fn holders(cluster: &ClusterName) -> Vec<(String, Pid)> {
    let pids: BTreeSet<Pid> = cgroup::members(&holders_cgroup(cluster));
    let named = |pid: Pid| match &processes::command(pid)[..] {
        [_, verb, _, host] if verb == HOLD => Some((host.clone(), pid)),
        _ => None,
    };
    pids.into_iter().filter_map(named).collect()
}

/// Opens the network namespace of a host or of the switch.
pub fn namespace(cluster: &ClusterName, host: &HostName) -> Result<File, Error> {
    let held = holders(cluster).into_iter().find(|(name, _)| name == host.as_str());
    let not_held = || Error::NotHeld { cluster: cluster.clone(), host: host.clone() };
    let (_, pid) = held.ok_or_else(not_held)?;
    open(&format!("/proc/{pid}/ns/net"))
}

/// Opens the namespace of this thread.
pub fn own_namespace() -> Result<File, Error> {
    open("/proc/thread-self/ns/net")
}

fn open(path: &str) -> Result<File, Error> {
    File::open(path).map_err(|source| Error::Open { path: path.into(), source })
}

/// Runs `work` on a new thread inside the namespace.
pub fn inside<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> Result<T, Error> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("in a host".to_owned()).spawn_scoped(scope, || {
            enter_namespace(namespace)?;
            Ok(work())
        });
        let joined = thread.map_err(Error::Thread)?.join();
        joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn enter_namespace(namespace: &File) -> Result<(), Error> {
    let failed = |errno: nix::Error| Error::Namespace { what: "enter", source: errno.into() };
    setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET).map_err(failed)
}

/// Moves this process into a host's network namespace and cgroup.
pub fn enter(cluster: &ClusterName, host: &HostName) -> Result<(), Error> {
    let namespace = namespace(cluster, host)?;
    cgroup::join(&system_cgroup(cluster, host))?;
    enter_namespace(&namespace)
}

/// Executes another program. Returns only if that fails.
pub fn become_program(words: &[OsString]) -> Error {
    let Some((program, arguments)) = words.split_first() else { return Error::Usage("a program is missing") };
    let source = Command::new(program).args(arguments).exec();
    Error::Execute { program: program.to_string_lossy().into_owned(), source }
}

/// `local-host CLUSTER HOST`: creates a namespace, reports it, and holds it until the process is killed. Must be
/// single-threaded.
pub fn hold_main() -> ExitCode {
    report(hold())
}

fn hold() -> Result<(), Error> {
    let words: Vec<String> = std::env::args().skip(2).collect();
    let [cluster, _host] = &words[..] else { return Err(Error::Usage("CLUSTER HOST")) };
    let cluster: ClusterName = cluster.parse().map_err(|_| Error::Usage("CLUSTER is not a valid name"))?;
    cgroup::join(&holders_cgroup(&cluster))?;
    leave_terminal();
    let failed = |errno: nix::Error| Error::Namespace { what: "create", source: errno.into() };
    unshare(CloneFlags::CLONE_NEWNET).map_err(failed)?;
    disable_ipv6();
    let mut out = io::stdout();
    writeln!(out, "{READY}").and_then(|()| out.flush()).map_err(Error::Say)?;
    loop {
        nix::unistd::pause();
    }
}

/// The files are missing when the kernel has no IPv6.
fn disable_ipv6() {
    for path in SYSCTLS {
        let _ = std::fs::write(path, "1");
    }
}

/// `local-enter CLUSTER HOST PROGRAM ARGUMENTS...` starts servers that outlive the terminal. Must be single-threaded.
pub fn enter_main() -> ExitCode {
    report(enter_and_become())
}

fn enter_and_become() -> Result<(), Error> {
    let words: Vec<OsString> = std::env::args_os().skip(2).collect();
    let [cluster, host, program @ ..] = &words[..] else { return Err(Error::Usage("CLUSTER HOST PROGRAM")) };
    let text = |word: &OsString| word.to_string_lossy().into_owned();
    let cluster: ClusterName = text(cluster).parse().map_err(|_| Error::Usage("CLUSTER is not a valid name"))?;
    let host: HostName = text(host).parse().map_err(|_| Error::Usage("HOST is not a valid name"))?;
    leave_terminal();
    enter(&cluster, &host)?;
    Err(become_program(program))
}

/// Keeps Ctrl-C and a closing terminal from ending this process. Fails only for a process group leader, which has left
/// the terminal already.
fn leave_terminal() {
    let _ = nix::unistd::setsid();
}

fn report(result: Result<(), Error>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let words: Vec<String> = causes.map(ToString::to_string).collect();
    eprintln!("{}", words.join(": "));
    ExitCode::FAILURE
}
