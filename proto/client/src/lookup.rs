//! Name lookups that do not use up the time for connecting.
//!
//! Each silent name server adds 5 s to a lookup, which is all the time that most connections get. Libraries count the
//! lookup towards their timeouts. So a lookup outlives the attempt that has started it, [`HostResolver`] remembers a
//! slow result, and [`retry_after_slow_lookup`] gives the caller another attempt.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// A faster result is not remembered, so that a changed address is used at once.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);
const REMEMBER_FOR: Duration = Duration::from_secs(300);
/// Twice what two silent name servers take. A command still gets the error before its own timeout.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// A lookup blocks its thread, also after its callers have timed out.
const MAX_THREADS: usize = 128;
/// Redirects can lead one attempt to several hosts.
const MAX_RETRIES: usize = 3;

tokio::task_local! {
    /// The lookups for which the current attempt has waited.
    static AWAITED: RefCell<Vec<RunningLookup>>;
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum LookupError {
    #[error("cannot look up {host}")]
    Failed {
        host: String,
        #[source]
        source: Arc<io::Error>,
    },
    #[error("cannot look up {0}: no name server has answered within {LOOKUP_TIMEOUT:?}; check /etc/resolv.conf")]
    TimedOut(String),
}

/// Blocks until the addresses of a host are known. Their port is 0.
type HostQuery = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Asks the system's resolver. Clones share their results and their limit of threads.
#[derive(Clone)]
pub struct HostResolver {
    query: Arc<HostQuery>,
    /// A lookup that takes this long is slow.
    slow_after: Duration,
    hosts: Arc<Mutex<KnownHosts>>,
    threads: Arc<Semaphore>,
}

#[derive(Default)]
struct KnownHosts {
    /// At most one lookup runs for a host, however many callers wait.
    running: BTreeMap<String, RunningLookup>,
    /// The addresses that slow lookups have found, and when.
    remembered: BTreeMap<String, (Instant, Vec<SocketAddr>)>,
}

#[derive(Clone)]
struct RunningLookup {
    host: String,
    started: Instant,
    /// `None` until the lookup has finished.
    outcome: watch::Receiver<Option<LookupOutcome>>,
}

#[derive(Clone)]
struct LookupOutcome {
    addresses: Result<Vec<SocketAddr>, LookupError>,
    is_slow: bool,
}

impl Default for HostResolver {
    fn default() -> Self {
        Self::new(Arc::new(|host: &str| Ok((host, 0).to_socket_addrs()?.collect())), SLOW_LOOKUP)
    }
}

impl HostResolver {
    fn new(query: Arc<HostQuery>, slow_after: Duration) -> Self {
        Self { query, slow_after, hosts: Arc::default(), threads: Arc::new(Semaphore::new(MAX_THREADS)) }
    }

    /// Returns this process's resolver for controllers. Other hosts need another one, or they could occupy its threads.
    pub(crate) fn for_controllers() -> &'static Self {
        static RESOLVER: LazyLock<HostResolver> = LazyLock::new(HostResolver::default);
        &RESOLVER
    }

    /// Returns the addresses of a host, with port 0. A remembered result is returned at once, and renewed meanwhile.
    pub async fn look_up(&self, host: &str) -> Result<Vec<SocketAddr>, LookupError> {
        if let Some(addresses) = self.remembered(host, Instant::now()) {
            // If all threads are busy, a later call renews the result.
            if let Ok(permit) = self.threads.clone().try_acquire_owned() {
                self.start(host, permit)?;
            }
            return Ok(addresses);
        }

        let permit = self.threads.clone().acquire_owned().await.expect("the semaphore is never closed");
        let lookup = self.start(host, permit)?;
        // The list exists only within `retry_after_slow_lookup`.
        AWAITED.try_with(|awaited| awaited.borrow_mut().push(lookup.clone())).unwrap_or_default();
        lookup.finished().await.addresses
    }

    fn remembered(&self, host: &str, now: Instant) -> Option<Vec<SocketAddr>> {
        let remembered = &mut self.hosts().remembered;
        remembered.retain(|_, (found, _)| now.duration_since(*found) < REMEMBER_FOR);
        remembered.get(host).map(|(_, addresses)| addresses.clone())
    }

    /// Starts a lookup, unless one is running.
    fn start(&self, host: &str, permit: OwnedSemaphorePermit) -> Result<RunningLookup, LookupError> {
        let mut hosts = self.hosts();
        if let Some(running) = hosts.running.get(host) {
            return Ok(running.clone());
        }

        let (sender, outcome) = watch::channel(None);
        let lookup = RunningLookup { host: host.to_owned(), started: Instant::now(), outcome };
        let (resolver, own) = (self.clone(), lookup.clone());
        // A blocking task would delay the exit of the process until the name servers have answered.
        let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            sender.send_replace(Some(resolver.run(&own)));
            drop(permit);
        });
        thread.map_err(|error| lookup.failure(error))?;
        hosts.running.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }

    fn run(&self, lookup: &RunningLookup) -> LookupOutcome {
        let addresses = (self.query)(&lookup.host).map_err(|error| lookup.failure(error));
        let is_slow = lookup.started.elapsed() >= self.slow_after;

        let mut hosts = self.hosts();
        hosts.running.remove(&lookup.host);
        match &addresses {
            Ok(found) if is_slow => hosts.remembered.insert(lookup.host.clone(), (Instant::now(), found.clone())),
            _ => hosts.remembered.remove(&lookup.host),
        };
        LookupOutcome { addresses, is_slow }
    }

    fn hosts(&self) -> MutexGuard<'_, KnownHosts> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RunningLookup {
    async fn finished(mut self) -> LookupOutcome {
        let deadline = self.started + LOOKUP_TIMEOUT;
        let finished = tokio::time::timeout_at(deadline.into(), self.outcome.wait_for(Option::is_some)).await;
        let outcome = finished.ok().and_then(|outcome| outcome.ok()?.clone());
        outcome.unwrap_or(LookupOutcome { addresses: Err(LookupError::TimedOut(self.host)), is_slow: true })
    }

    fn failure(&self, error: io::Error) -> LookupError {
        LookupError::Failed { host: self.host.clone(), source: Arc::new(error) }
    }
}

/// Runs an attempt that has a timeout. Repeats an attempt that has failed after waiting for a slow lookup.
///
/// The outer error is that of a slow lookup, which the attempt itself would report as its timeout.
/// Only lookups of a [`HostResolver`] in the attempt's own task count.
pub async fn retry_after_slow_lookup<T, E, F>(mut attempt: impl FnMut() -> F) -> Result<Result<T, E>, LookupError>
where
    F: Future<Output = Result<T, E>>,
{
    for _ in 0..MAX_RETRIES {
        let recorded = async { (attempt().await, AWAITED.with(RefCell::take)) };
        let (result, lookups) = AWAITED.scope(RefCell::default(), recorded).await;
        if result.is_ok() || !has_slow_result(lookups).await? {
            return Ok(result);
        }
    }
    Ok(attempt().await)
}

/// Waits until the lookups have finished.
async fn has_slow_result(lookups: Vec<RunningLookup>) -> Result<bool, LookupError> {
    let mut found = false;
    for lookup in lookups {
        let outcome = lookup.finished().await;
        if outcome.is_slow {
            outcome.addresses?;
            found = true;
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
