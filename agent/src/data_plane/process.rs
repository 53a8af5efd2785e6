//! The connection with one ingress process. That process parses what strangers send, so its messages are checked like theirs.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bellows_agent_core::traffic::IngressId;
use bellows_ingress::ListenerRole;
use bellows_ingress::protocol::{MessageSocket, Received, call_sockets, listener_from_wire};
use bellows_proto::ingress::from_ingress::Body as Report;
use bellows_proto::ingress::{
    AppDemand, AttemptCounts, Count, FromIngress, Hello, RouteCertificates, RouteUpdate, ToIngress, to_ingress::Body,
};
use bellows_proto::node::AppRoutes;
use bellows_runtime::InheritedCallSockets;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::ANSWER_TIMEOUT;
use super::inbox::Inbox;

/// A process that neither reads nor greets for this long is killed.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a process may need to end, after its deadline or after SIGKILL.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer lines of the log are split.
const MAX_LOG_LINE: u64 = 16 << 10;

/// What a process has said and returned at the beginning of the connection.
#[derive(Default)]
pub(super) struct Greeting {
    pub(super) hello: Hello,
    pub(super) log: Option<OwnedFd>,
    pub(super) routes: Option<RouteUpdate>,
    pub(super) backends: Vec<AppRoutes>,
    pub(super) route_certificates: Option<RouteCertificates>,
    pub(super) listeners: BTreeMap<ListenerRole, Vec<TcpListener>>,
    pub(super) call_sockets: InheritedCallSockets,
    pub(super) demand: Vec<AppDemand>,
}

/// Processes that this agent has started. Dropping it kills them.
#[derive(Default)]
pub(super) struct OwnChildren(Vec<Child>);

impl OwnChildren {
    pub(super) fn add(&mut self, child: Child) -> Pid {
        let pid = Pid::from_child(&child);
        self.0.push(child);
        pid
    }
}

impl Drop for OwnChildren {
    fn drop(&mut self) {
        for child in &mut self.0 {
            match child.kill().and_then(|()| child.wait()) {
                Ok(status) => tracing::debug!(pid = child.id(), %status, "a process of the ingress has exited"),
                Err(error) => tracing::warn!(pid = child.id(), %error, "cannot stop a process of the ingress"),
            }
        }
    }
}

#[derive(Clone)]
pub(super) struct IngressHandle(Arc<IngressConnection>);

struct IngressConnection {
    socket: MessageSocket,
    path: PathBuf,
    pid: Pid,
    pidfd: OwnedFd,
    children: Mutex<OwnChildren>,
    /// Oldest first. `None` once the process has ended.
    questions: Mutex<Option<VecDeque<OpenQuestion>>>,
    is_stopping: AtomicBool,
    is_detached: AtomicBool,
}

struct OpenQuestion {
    since: Instant,
    /// How often [`IngressHandle::check_answers`] has found it open.
    checks: u64,
    answer: SyncSender<Vec<AttemptCounts>>,
}

pub(super) struct PendingAnswer(Receiver<Vec<AttemptCounts>>);

impl PendingAnswer {
    /// Returns `None` at the deadline. A process that has ended has nothing to count.
    pub(super) fn wait(self, deadline: Instant) -> Option<Vec<AttemptCounts>> {
        match self.0.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(counts) => Some(counts),
            Err(RecvTimeoutError::Disconnected) => Some(Vec::new()),
            Err(RecvTimeoutError::Timeout) => None,
        }
    }
}

impl IngressHandle {
    pub(super) fn new(socket: UnixStream, path: PathBuf, pid: Pid, children: OwnChildren) -> io::Result<Self> {
        socket.set_write_timeout(Some(STALL_TIMEOUT))?;
        Ok(Self(Arc::new(IngressConnection {
            socket: MessageSocket::new(socket),
            path,
            pid,
            pidfd: pidfd_open(pid, PidfdFlags::empty())?,
            children: Mutex::new(children),
            questions: Mutex::new(Some(VecDeque::new())),
            is_stopping: AtomicBool::new(false),
            is_detached: AtomicBool::new(false),
        })))
    }

    /// Takes over the process of an earlier agent. Kills it if it does not greet.
    pub(super) fn adopt(socket: UnixStream, path: PathBuf) -> io::Result<(Self, Greeting)> {
        let pid = rustix::net::sockopt::socket_peercred(&socket)?.pid;
        let process = Self::new(socket, path, pid, OwnChildren::default())?;
        let greeting = process.greeting().inspect_err(|_| process.kill())?;
        Ok((process, greeting))
    }

    pub(super) fn pid(&self) -> i32 {
        self.0.pid.as_raw_pid()
    }

    pub(super) fn greeting(&self) -> io::Result<Greeting> {
        let mut greeting = Greeting::default();
        self.0.socket.socket().set_read_timeout(Some(STALL_TIMEOUT))?;
        loop {
            let ended = || io::Error::new(io::ErrorKind::UnexpectedEof, "it has closed its socket");
            let Received { message, descriptors, .. } = self.0.socket.receive::<FromIngress>()?.ok_or_else(ended)?;
            match message.body {
                Some(Report::Hello(hello)) => (greeting.hello, greeting.log) = (hello, descriptors.into_iter().next()),
                // Closes listeners of an unknown kind.
                Some(Report::Listener(listener)) => greeting.listeners.extend(
                    listener_from_wire(listener).map(|role| (role, descriptors.into_iter().map(Into::into).collect())),
                ),
                Some(Report::CallSockets(calls)) => {
                    let sockets = call_sockets(&calls.call_range, descriptors.into_iter()).map_err(io::Error::other)?;
                    greeting.call_sockets.insert(calls.namespace, sockets);
                }
                Some(Report::Routes(routes)) => greeting.routes = Some(routes),
                Some(Report::Backends(routes)) => greeting.backends.push(routes),
                Some(Report::RouteCertificates(all)) => greeting.route_certificates = Some(all),
                Some(Report::Demand(report)) => greeting.demand.extend(report.apps),
                Some(Report::Counts(_)) => break,
                Some(Report::Statistics(_) | Report::Stopping(_) | Report::Access(_)) | None => {}
            }
        }
        self.0.socket.socket().set_read_timeout(None)?;
        Ok(greeting)
    }

    /// Starts the threads that read the process's messages and its log.
    pub(super) fn watch(&self, id: IngressId, greeting: Greeting, inbox: Arc<Inbox>) -> io::Result<()> {
        let Greeting { log, demand, .. } = greeting;
        if let Some(log) = log {
            std::thread::Builder::new().name("ingress-log".to_owned()).spawn(|| copy_log(log))?;
        }
        let process = self.clone();
        let read = move || {
            inbox.begin(id, demand);
            let result = process.read_reports(id, &inbox);
            if process.0.is_detached.load(Ordering::Acquire) {
                return;
            }
            if let Err(error) = result {
                tracing::error!(pid = process.pid(), %error, "the connection with an ingress failed");
            }
            process.kill();
            inbox.end(id);
        };
        std::thread::Builder::new().name("ingress-reports".to_owned()).spawn(read).map(drop)
    }

    fn read_reports(&self, id: IngressId, inbox: &Inbox) -> io::Result<()> {
        while let Some(Received { message, .. }) = self.0.socket.receive::<FromIngress>()? {
            match message.body {
                Some(Report::Demand(report)) => inbox.add_demand(id, report.apps),
                Some(Report::Statistics(statistics)) => inbox.add_statistics(statistics.apps),
                Some(Report::Access(records)) => inbox.app_logs.add_requests(records),
                Some(Report::Counts(counts)) => {
                    let question = self.questions().as_mut().and_then(VecDeque::pop_front);
                    // The caller may have stopped waiting.
                    drop(question.map(|question| question.answer.try_send(counts.attempts)));
                }
                Some(Report::Stopping(reason)) => {
                    tracing::warn!(pid = self.pid(), ?reason, "the ingress stops");
                    self.0.is_stopping.store(true, Ordering::Release);
                    inbox.wake_supervisor();
                }
                Some(
                    Report::Hello(_)
                    | Report::Listener(_)
                    | Report::CallSockets(_)
                    | Report::Routes(_)
                    | Report::Backends(_)
                    | Report::RouteCertificates(_),
                )
                | None => {}
            }
        }
        Ok(())
    }

    /// A process that misses a message is replaced: its socket is closed, which the reading thread notices.
    pub(super) fn send(&self, body: Body, descriptors: &[BorrowedFd<'_>]) {
        let Err(error) = self.0.socket.send(&ToIngress { body: Some(body) }, descriptors) else { return };
        self.0.socket.close();
        if error.kind() != io::ErrorKind::BrokenPipe {
            tracing::error!(pid = self.pid(), %error, "cannot send a message to an ingress");
        }
    }

    /// Returns `None` while an earlier answer is overdue, so that a stalled process delays the caller only once.
    /// Callers must not ask at the same time, because answers are matched by their order.
    pub(super) fn ask(&self, question: &Count) -> Option<PendingAnswer> {
        let (answer, pending) = sync_channel(1);
        match &mut *self.questions() {
            None => return Some(PendingAnswer(pending)),
            Some(open) if open.front().is_some_and(|oldest| oldest.since.elapsed() > ANSWER_TIMEOUT) => return None,
            Some(open) => open.push_back(OpenQuestion { since: Instant::now(), checks: 0, answer }),
        }
        self.send(Body::Count(question.clone()), &[]);
        Some(PendingAnswer(pending))
    }

    /// Called every second. Kills a process that has stopped answering. It counts calls instead of time, which also passes while the whole
    /// server is paused.
    pub(super) fn check_answers(&self) {
        let check = |oldest: &mut OpenQuestion| {
            oldest.checks += 1;
            oldest.checks
        };
        let checks = self.questions().as_mut().and_then(VecDeque::front_mut).map(check);
        match checks {
            None => drop(self.ask(&Count::default())),
            Some(checks) if checks >= STALL_TIMEOUT.as_secs() => {
                tracing::error!(pid = self.pid(), "an ingress has not answered for {checks} seconds; it is killed");
                self.0.socket.close();
            }
            Some(_) => {}
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.questions().is_none()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.0.is_stopping.load(Ordering::Acquire)
    }

    /// Lets the process run on without this agent.
    pub(super) fn detach(&self) {
        self.0.is_detached.store(true, Ordering::Release);
        self.0.children.lock().unwrap_or_else(PoisonError::into_inner).0.clear();
        self.0.socket.close();
    }

    /// Returns when the process has ended, and with it all its requests.
    pub(super) fn kill(&self) {
        match pidfd_send_signal(&self.0.pidfd, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => tracing::error!(pid = self.pid(), %error, "cannot kill an ingress"),
        }
        if !self.wait_for_exit(Instant::now() + EXIT_TIMEOUT) {
            tracing::error!(pid = self.pid(), "an ingress does not exit after SIGKILL");
        }
        *self.questions() = None;
        // Holds the lock, so that a second caller also returns only when the helper has ended.
        *self.0.children.lock().unwrap_or_else(PoisonError::into_inner) = OwnChildren::default();
        remove_socket(&self.0.path);
    }

    fn wait_for_exit(&self, deadline: Instant) -> bool {
        let wait = || {
            let left = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
            poll(&mut [PollFd::new(&self.0.pidfd, PollFlags::IN)], Some(&left))
        };
        rustix::io::retry_on_intr(wait) == Ok(1)
    }

    fn questions(&self) -> MutexGuard<'_, Option<VecDeque<OpenQuestion>>> {
        self.0.questions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Blocks until the processes have ended. Their requests may continue for `within`.
pub(super) fn stop_all(processes: &[IngressHandle], within: Duration) {
    let deadline = Instant::now() + within + EXIT_TIMEOUT;
    let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
    processes.iter().for_each(|process| process.send(Body::StopWithinMs(within_ms), &[]));
    for process in processes {
        process.wait_for_exit(deadline);
        process.kill();
    }
}

pub(super) fn remove_socket(path: &Path) {
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove the socket of an ingress that has exited");
    }
}

/// Writes the lines of an ingress to this agent's standard error, until both of its processes have ended.
pub(super) fn copy_log(log: OwnedFd) {
    let mut log = BufReader::new(std::fs::File::from(log));
    let mut line = Vec::new();
    while log.by_ref().take(MAX_LOG_LINE).read_until(b'\n', &mut line).is_ok_and(|count| count > 0) {
        // There is no other place to report that standard error fails.
        drop(io::stderr().write_all(&line));
        line.clear();
    }
}
