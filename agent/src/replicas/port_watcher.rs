//! Detects when an app listens on its port. The kernel has no event for this, so one thread polls: every millisecond while an app starts,
//! because a poll costs about a microsecond and the first request waits for it, and once a second afterwards.
//!
//! A list of all ports costs far more. Its polls slow down with the replica's age, from the same first interval to the same last one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bellows_agent_core::docker::ListeningPorts;
use bellows_agent_core::{Input, ReplicaId};
use bellows_runtime::ContainerId;
use bellows_runtime::handle::Error as RuntimeError;
use tokio::sync::mpsc;

use super::containers::{ContainerRuntime, container_id};
use crate::event::DriverEvent;
use crate::failure_signal::FailureSignal;

const STARTING_INTERVAL: Duration = Duration::from_millis(1);
/// After this long without a listener, the app is polled less often: one that never listens must cost nothing.
const STARTING_PERIOD: Duration = Duration::from_secs(5);
const SLOW_START_INTERVAL: Duration = Duration::from_millis(20);
const LISTENING_INTERVAL: Duration = Duration::from_secs(1);
/// A port that stays closed is reported after this time, and examined again at this interval.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(2);
const MAX_NAMED_PORTS: usize = 5;
/// The pause between two lists of all ports is the age of the watch divided by this.
const AGE_DIVISOR: u32 = 32;

enum PortWatch {
    One(WatchedPort),
    All(WatchedListeners),
}

struct WatchedListeners {
    replica: ReplicaId,
    attempt: u32,
    id: ContainerId,
    /// What the core was told last.
    listeners: ListeningPorts,
    since: Instant,
    next_poll: Instant,
}

struct WatchedPort {
    replica: ReplicaId,
    attempt: u32,
    id: ContainerId,
    port: u16,
    listening: bool,
    changed_at: Instant,
    next_poll: Instant,
    diagnosed_at: Instant,
}

#[derive(Default)]
pub(crate) struct PortWatcher {
    state: Mutex<WatcherState>,
    changed: Condvar,
}

#[derive(Default)]
struct WatcherState {
    added: Vec<PortWatch>,
    closed: bool,
}

impl PortWatcher {
    /// Polls at once, and sends an event if the app's state differs from `listening`.
    pub(crate) fn add(&self, replica: ReplicaId, attempt: u32, port: u16, listening: bool) {
        let now = Instant::now();
        let id = container_id(replica, attempt);
        let watched =
            WatchedPort { replica, attempt, id, port, listening, changed_at: now, next_poll: now, diagnosed_at: now };
        self.push(PortWatch::One(watched));
    }

    /// Sends an event whenever the app has opened or closed a port.
    pub(crate) fn add_all_ports(&self, replica: ReplicaId, attempt: u32) {
        let now = Instant::now();
        let id = container_id(replica, attempt);
        let listeners = ListeningPorts::default();
        self.push(PortWatch::All(WatchedListeners { replica, attempt, id, listeners, since: now, next_poll: now }));
    }

    fn push(&self, watch: PortWatch) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).added.push(watch);
        self.changed.notify_one();
    }

    pub(crate) fn close(&self) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).closed = true;
        self.changed.notify_one();
    }

    /// Waits until `until` or until a port is added. Returns the added ports, or `None` once the watcher is closed.
    fn wait(&self, until: Option<Instant>) -> Option<Vec<PortWatch>> {
        let unchanged = |state: &mut WatcherState| state.added.is_empty() && !state.closed;
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = match until {
            None => self.changed.wait_while(state, unchanged).unwrap_or_else(PoisonError::into_inner),
            Some(until) => {
                let timeout = until.saturating_duration_since(Instant::now());
                self.changed.wait_timeout_while(state, timeout, unchanged).unwrap_or_else(PoisonError::into_inner).0
            }
        };
        (!state.closed).then(|| std::mem::take(&mut state.added))
    }
}

pub(crate) fn start(
    watcher: Arc<PortWatcher>,
    containers: Arc<dyn ContainerRuntime>,
    events: mpsc::Sender<DriverEvent>,
    failure: &FailureSignal,
) -> std::io::Result<JoinHandle<()>> {
    let run = move || {
        let mut watches: Vec<PortWatch> = Vec::new();
        while let Some(added) = watcher.wait(watches.iter().map(PortWatch::next_poll).min()) {
            watches.extend(added);
            let now = Instant::now();
            watches.retain_mut(|watch| match watch {
                _ if watch.next_poll() > now => true,
                PortWatch::One(port) => port.poll(&*containers, &events),
                PortWatch::All(listeners) => listeners.poll(&*containers, &events),
            });
        }
    };
    failure.spawn_thread("readiness", run)
}

impl PortWatch {
    fn next_poll(&self) -> Instant {
        match self {
            Self::One(port) => port.next_poll,
            Self::All(listeners) => listeners.next_poll,
        }
    }
}

impl WatchedListeners {
    /// Returns false when the container has exited.
    fn poll(&mut self, containers: &dyn ContainerRuntime, events: &mpsc::Sender<DriverEvent>) -> bool {
        let now = Instant::now();
        self.next_poll = now + ((now - self.since) / AGE_DIVISOR).clamp(STARTING_INTERVAL, LISTENING_INTERVAL);
        let addresses = match containers.listeners(&self.id) {
            Ok(addresses) => addresses,
            Err(RuntimeError::HasEnded(_) | RuntimeError::NoSuchContainer(_)) => return false,
            // Connections to a port are refused until the agent reports it as open, so the next poll retries.
            Err(error) => {
                tracing::debug!(id = %self.id, %error, "cannot list the ports of a replica");
                return true;
            }
        };
        let (private, reachable): (Vec<_>, Vec<_>) = addresses.iter().partition(|address| address.ip().is_loopback());
        let ports = |addresses: Vec<&SocketAddr>| addresses.into_iter().map(SocketAddr::port).collect();
        let listeners = ListeningPorts { reachable: ports(reachable), private: ports(private) };
        if listeners == self.listeners {
            return true;
        }
        self.listeners.clone_from(&listeners);
        let input = Input::ListenersChanged { replica: self.replica, attempt: self.attempt, listeners };
        events.blocking_send(DriverEvent::Core(input)).is_ok()
    }
}

impl WatchedPort {
    /// Returns false when the port need not be watched any more.
    fn poll(&mut self, containers: &dyn ContainerRuntime, events: &mpsc::Sender<DriverEvent>) -> bool {
        let Ok(listening) = containers.listening(&self.id, self.port) else {
            return false; // the container has exited, which its pidfd reports
        };
        let now = Instant::now();
        if listening != self.listening {
            (self.listening, self.changed_at) = (listening, now);
            let input = Input::Listening { replica: self.replica, attempt: self.attempt, listening };
            if events.blocking_send(DriverEvent::Core(input)).is_err() {
                return false;
            }
        }
        self.next_poll = now + self.interval(now);
        if listening || now < self.changed_at.max(self.diagnosed_at) + DIAGNOSIS_INTERVAL {
            return true;
        }
        self.diagnosed_at = now;
        // The closed port is worth reporting even if the open ones cannot be listed.
        let message = describe_closed_port(self.port, &containers.listeners(&self.id).unwrap_or_default());
        let input = Input::PortClosed { replica: self.replica, attempt: self.attempt, message };
        events.blocking_send(DriverEvent::Core(input)).is_ok()
    }

    fn interval(&self, now: Instant) -> Duration {
        match (self.listening, now - self.changed_at < STARTING_PERIOD) {
            (true, _) => LISTENING_INTERVAL,
            (false, true) => STARTING_INTERVAL,
            (false, false) => SLOW_START_INTERVAL,
        }
    }
}

fn describe_closed_port(port: u16, listeners: &[SocketAddr]) -> String {
    if let Some(address) = listeners.iter().find(|address| address.port() == port) {
        return format!("the app listens only on {address}; make it listen on 0.0.0.0:{port}");
    }
    let ports: BTreeSet<u16> = listeners.iter().map(SocketAddr::port).collect();
    let ports: Vec<String> = ports.iter().take(MAX_NAMED_PORTS).map(u16::to_string).collect();
    match ports.is_empty() {
        true => format!("nothing listens on port {port}"),
        false => format!("nothing listens on port {port}; the app listens on {}", ports.join(", ")),
    }
}
