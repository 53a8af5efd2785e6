//! Sends short and long requests, streams and WebSocket messages at the same time, and counts the results.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bellows_cli::failure::Failure;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::http_client::{HttpClient, converse};

#[derive(Debug, Clone, Copy)]
pub struct TrafficKind {
    pub name: &'static str,
    /// Number of concurrent clients.
    pub clients: usize,
    pub path: &'static str,
    /// Expected size of the body.
    pub bytes: Option<usize>,
    /// Number of messages for each WebSocket; 0 for HTTP.
    pub messages: u32,
    pub pause: Duration,
}

#[derive(Debug, Default)]
pub struct LoadCounts {
    pub served: AtomicU64,
    pub failed: AtomicU64,
    /// The first error messages.
    pub why: std::sync::Mutex<Vec<String>>,
}

pub struct BackgroundLoad {
    stop: watch::Sender<bool>,
    clients: Vec<JoinHandle<()>>,
    tallies: Vec<(&'static str, Arc<LoadCounts>)>,
}

const PAUSE: Duration = Duration::from_millis(100);

/// Number of errors that are reported in full.
const MAX_ERRORS: usize = 5;

impl BackgroundLoad {
    /// Starts all clients, distributed over the ingresses.
    pub fn begin(kinds: &[TrafficKind], ingresses: &[SocketAddr], host: &'static str) -> Self {
        let (stop, stopped) = watch::channel(false);
        let (mut clients, mut tallies) = (Vec::new(), Vec::new());
        for kind in kinds {
            let counts = Arc::<LoadCounts>::default();
            tallies.push((kind.name, counts.clone()));
            for number in 0..kind.clients {
                let ingress = ingresses[number % ingresses.len()];
                let (kind, counts, stopped) = (*kind, counts.clone(), stopped.clone());
                clients.push(tokio::spawn(send_repeatedly(kind, ingress, host, counts, stopped)));
            }
        }
        Self { stop, clients, tallies }
    }

    /// Finishes pending requests and returns the successes and failures of each kind.
    pub async fn end(self) -> Result<Vec<(&'static str, u64, u64)>, Failure> {
        self.stop.send_replace(true);
        for client in self.clients {
            client.await.map_err(|error| Failure::from_error(&error))?;
        }
        let counted = self.tallies.iter().map(|(name, counts)| {
            let why = counts.why.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            why.iter().for_each(|why| eprintln!("note: {name}: {why}"));
            (*name, counts.served.load(Ordering::Relaxed), counts.failed.load(Ordering::Relaxed))
        });
        Ok(counted.collect())
    }
}

async fn send_repeatedly(
    kind: TrafficKind,
    ingress: SocketAddr,
    host: &'static str,
    counts: Arc<LoadCounts>,
    stopped: watch::Receiver<bool>,
) {
    let mut asker = HttpClient::new(ingress, host);
    while !*stopped.borrow() {
        let got = match kind.messages {
            0 => asker.get(kind.path).await,
            messages => converse(ingress, host, kind.path, messages, PAUSE).await,
        };
        let whole = got.and_then(|count| match kind.bytes {
            Some(bytes) if count != bytes => Err(format!("got {count} bytes instead of {bytes}")),
            _ => Ok(()),
        });
        match whole {
            Ok(()) => counts.served.fetch_add(1, Ordering::Relaxed),
            Err(why) => {
                let mut reported = counts.why.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                if reported.len() < MAX_ERRORS {
                    reported.push(why);
                }
                counts.failed.fetch_add(1, Ordering::Relaxed)
            }
        };
        if !kind.pause.is_zero() {
            tokio::time::sleep(kind.pause).await;
        }
    }
}
