//! `/live`, for programs: server-sent events. `state` carries a snapshot, `events` the events since the last message.
//!
//! One task creates the snapshots for all open pages, only after changes, and at most four per second.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::PageState;
use super::data::{self, Snapshot};
use super::page::{render, view_request};
use super::sessions::Visitor;
use crate::source::PageHost;

const MIN_INTERVAL: Duration = Duration::from_millis(250);

/// Limit of open pages.
const MAX_PAGES: usize = 64;

/// Events that a new page gets.
const RECENT_EVENTS: usize = 200;

/// Messages that can wait for a slow page.
const QUEUE: usize = 4;

/// The latest snapshot for all pages.
#[derive(Clone)]
pub(super) struct Feed {
    snapshots: Arc<watch::Sender<Arc<str>>>,
    /// Requests a snapshot for a new page.
    request: mpsc::Sender<()>,
}

impl Feed {
    /// Starts the task that creates snapshots. It ends with the controller or with the last clone of the feed.
    pub(super) fn start(host: Arc<dyn PageHost>, with_logs: bool) -> Self {
        let snapshots = Arc::new(watch::Sender::new(Arc::from("")));
        let (request, requests) = mpsc::channel(1);
        let publish = snapshots.clone();
        tokio::spawn(async move { publish_all(&*host, with_logs, &publish, requests).await });
        Self { snapshots, request }
    }
}

async fn publish_all(
    host: &dyn PageHost,
    with_logs: bool,
    publish: &watch::Sender<Arc<str>>,
    mut requests: mpsc::Receiver<()>,
) {
    let mut changes = host.changes();
    loop {
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            request = requests.recv() => if request.is_none() { return },
        }
        if publish.receiver_count() > 0 {
            match host.overview(with_logs).await {
                Ok(overview) => {
                    let text = serde_json::to_string(&Snapshot::new(overview));
                    publish.send_replace(Arc::from(text.expect("strings and numbers can be serialized")));
                }
                // The next change brings another attempt.
                Err(status) => tracing::debug!(status = status.message(), "a live update was skipped"),
            }
            tokio::time::sleep(MIN_INTERVAL).await;
        }
    }
}

pub(super) async fn live(State(state): State<PageState>, visitor: Visitor) -> Response {
    let (code, _) = render(&state, &visitor, view_request(&state, &visitor, "/live", "")).await;
    if code != StatusCode::OK {
        return (code, "/live needs a leader, and a log-in or a token for all tenants\n").into_response();
    }
    if state.live.snapshots.receiver_count() >= MAX_PAGES {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many dashboard tabs are open; close some of them\n")
            .into_response();
    }
    let (sender, receiver) = mpsc::channel(QUEUE);
    let reader = Reader {
        snapshots: state.live.snapshots.subscribe(),
        host: state.host,
        sender,
        sent: Arc::from(""),
        after: None,
    };
    // A full channel already has a request. A closed one means that the controller has stopped, which ends the reader.
    let _ = state.live.request.try_send(());
    tokio::spawn(reader.run(visitor));
    Sse::new(ReceiverStream::new(receiver)).keep_alive(KeepAlive::default()).into_response()
}

/// Sends updates to one open page.
struct Reader {
    snapshots: watch::Receiver<Arc<str>>,
    host: Arc<dyn PageHost>,
    sender: mpsc::Sender<Result<Event, Infallible>>,
    /// The last snapshot that was sent.
    sent: Arc<str>,
    /// Sequence of the last event that was sent.
    after: Option<u64>,
}

impl Reader {
    async fn run(mut self, visitor: Visitor) {
        let host = self.host.clone();
        // The page reconnects by itself when the stream ends.
        tokio::select! {
            () = host.stopped() => {}
            () = host.access_ended(visitor.account()) => {}
            () = async { while self.update().await.is_some() {} } => {}
        }
    }

    async fn update(&mut self) -> Option<()> {
        tokio::select! {
            () = self.sender.closed() => return None,
            changed = self.snapshots.changed() => changed.ok()?,
        }
        let snapshot = self.snapshots.borrow_and_update().clone();
        if snapshot != self.sent {
            self.send("state", &snapshot).await?;
            self.sent = snapshot;
        }
        let events = self.new_events().await?;
        if !events.is_empty() {
            let text = serde_json::to_string(&events).expect("strings and numbers can be serialized");
            self.send("events", &text).await?;
        }
        Some(())
    }

    async fn new_events(&mut self) -> Option<Vec<data::PageEvent>> {
        let after = self.after.unwrap_or(0);
        let mut events = self.host.events_after(after);
        if self.after.is_none() {
            events.drain(..events.len().saturating_sub(RECENT_EVENTS));
        }
        self.after = Some(events.last().map_or(after, |last| last.sequence));
        Some(events.into_iter().map(data::PageEvent::new).collect())
    }

    async fn send(&self, kind: &str, text: &str) -> Option<()> {
        self.sender.send(Ok(Event::default().event(kind).data(text))).await.ok()
    }
}
