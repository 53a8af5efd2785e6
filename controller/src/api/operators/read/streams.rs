//! Response streams that follow the driver's changes. Each has a task that ends when its client disconnects.

use std::time::Duration;

use bellows_core::model::grant::{AccessAction, AccessTarget, Grant};
use bellows_proto::access::{AuditRecord, ReadAuditRequest};
use bellows_proto::operator as wire;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::driver::{Handle, Query};
use crate::history::History;
use crate::services::Services;
use crate::status::ResponseStream;

/// Messages that can wait for a slow client. When the queue is full, the task waits and skips intermediate states.
const QUEUE: usize = 64;

/// Minimum time between two progress messages. The last one is sent at once.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// Streams progress until the app has settled. Ends with an error if the app does not exist.
pub(crate) fn await_settled(driver: Handle, request: wire::AwaitRequest) -> ResponseStream<wire::AwaitProgress> {
    stream_of(|sender| async move { follow_settled(&driver, &request, &sender).await })
}

/// Runs a task that sends the messages of a stream. Its error ends the stream.
fn stream_of<T: Send + 'static, F: Future<Output = Result<(), Status>> + Send + 'static>(
    send: impl FnOnce(mpsc::Sender<Result<T, Status>>) -> F,
) -> ResponseStream<T> {
    let (sender, receiver) = mpsc::channel(QUEUE);
    let sending = send(sender.clone());
    tokio::spawn(async move {
        if let Err(status) = sending.await {
            // The client may have disconnected.
            let _ = sender.send(Err(status)).await;
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

type Progress = mpsc::Sender<Result<wire::AwaitProgress, Status>>;

async fn follow_settled(driver: &Handle, request: &wire::AwaitRequest, sender: &Progress) -> Result<(), Status> {
    let mut changes = driver.changes();
    let mut reporter = ProgressReporter::default();
    while reporter.wait(&mut changes, sender).await {
        let progress = match progress(driver, request).await {
            // A removed app has settled when it is no longer known, because all of its replicas have ended.
            Err(status) if status.code() == Code::NotFound && reporter.last.is_some() => {
                wire::AwaitProgress { settled: true, ..Default::default() }
            }
            progress => progress?,
        };
        let settled = progress.settled;
        if reporter.is_due(&progress, Instant::now()) && (sender.send(Ok(progress)).await.is_err() || settled) {
            return Ok(());
        }
    }
    Ok(())
}

/// Decides when a client gets a progress message.
#[derive(Default)]
struct ProgressReporter {
    /// The last message and its time.
    last: Option<(wire::AwaitProgress, Instant)>,
    /// Time at which a delayed message must be sent.
    due: Option<Instant>,
}

impl ProgressReporter {
    /// Waits for a change or until a delayed message is due. Returns false when the client has disconnected.
    async fn wait(&self, changes: &mut watch::Receiver<u64>, sender: &Progress) -> bool {
        let change = next_change(changes, sender);
        match self.due {
            Some(due) => tokio::time::timeout_at(due, change).await.unwrap_or(true),
            None => change.await,
        }
    }

    /// Returns whether to send this progress now, and records it as sent.
    fn is_due(&mut self, progress: &wire::AwaitProgress, now: Instant) -> bool {
        let is_new = self.last.as_ref().is_none_or(|(last, _)| last != progress);
        let next = self.last.as_ref().map(|(_, at)| *at + PROGRESS_INTERVAL);
        let is_early = !progress.settled && next.is_some_and(|next| now < next);
        self.due = next.filter(|_| is_new && is_early);
        let is_due = is_new && !is_early;
        if is_due {
            self.last = Some((progress.clone(), now));
        }
        is_due
    }
}

async fn progress(driver: &Handle, request: &wire::AwaitRequest) -> Result<wire::AwaitProgress, Status> {
    driver.query(|reply| Query::Settled { request: request.clone(), reply }).await
}

/// Streams events after a sequence. With `follow`, it continues with new ones.
pub(crate) fn events(services: Services, grant: Grant, request: wire::EventsRequest) -> ResponseStream<wire::Event> {
    stream_of(|sender| async move {
        let mut changes = services.history.changes();
        let mut after = request.after;
        loop {
            let (events, newest) = services.history.events_with(grant.tenant.as_deref().unwrap_or_default(), after);
            after = newest;
            for event in events.into_iter().filter(|event| may_read(&grant, event) && is_selected(&request, event)) {
                if sender.send(Ok(event)).await.is_err() {
                    return Ok(());
                }
            }
            if !request.follow || !next_record(&services, &mut changes, &sender).await? {
                return Ok(());
            }
        }
    })
}

/// Events without an app concern the whole cluster.
pub(crate) fn may_read(grant: &Grant, event: &wire::Event) -> bool {
    grant.permits(AccessAction::Read, AccessTarget::App(&event.tenant, &event.app))
}

/// `None` selects all tenants.
pub(crate) fn audit_records(
    services: Services,
    tenant: Option<String>,
    request: ReadAuditRequest,
) -> ResponseStream<AuditRecord> {
    stream_of(|sender| async move {
        let mut changes = services.history.changes();
        let mut after = request.after.max(History::audit_position(request.since_unix_ms));
        loop {
            let page = services.history.audit_page(after);
            for record in page.iter().filter_map(|stored| AuditRecord::decode(&*stored.data).ok()) {
                if tenant.as_ref().is_none_or(|tenant| *tenant == record.tenant)
                    && sender.send(Ok(record)).await.is_err()
                {
                    return Ok(());
                }
            }
            match page.last() {
                Some(last) => after = last.key,
                None if request.follow && next_record(&services, &mut changes, &sender).await? => {}
                None => return Ok(()),
            }
            tokio::task::yield_now().await;
        }
    })
}

/// Waits for a change of the history. Returns false when the client has disconnected.
async fn next_record<T>(
    services: &Services,
    changes: &mut watch::Receiver<()>,
    sender: &mpsc::Sender<T>,
) -> Result<bool, Status> {
    let mut leader = services.driver.leader();
    tokio::select! {
        () = sender.closed() => Ok(false),
        _ = changes.changed() => Ok(true),
        _ = leader.wait_for(|leader| !leader.is_some_and(|leader| leader.is_own)) => {
            Err(Status::unavailable("the leader has stopped or changed; repeat the request at any controller that runs"))
        }
    }
}

fn is_selected(request: &wire::EventsRequest, event: &wire::Event) -> bool {
    (request.app.is_empty() || request.app == event.app)
        && (request.node.is_empty() || request.node == event.node)
        && (request.kinds.is_empty() || request.kinds.contains(&event.kind))
        && request.since_unix_ms <= event.at_unix_ms
}

/// Returns false when the client has disconnected. If the driver has stopped, the next query fails.
async fn next_change<T>(changes: &mut watch::Receiver<u64>, sender: &mpsc::Sender<T>) -> bool {
    tokio::select! {
        () = sender.closed() => false,
        _ = changes.changed() => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(ready: u32) -> wire::AwaitProgress {
        wire::AwaitProgress { wanted: 9, ready, ..Default::default() }
    }

    #[tokio::test]
    async fn only_intermediate_progress_is_delayed() {
        let (mut reporter, now) = (ProgressReporter::default(), Instant::now());
        assert!(reporter.is_due(&ready(0), now), "the first message");
        assert!(!reporter.is_due(&ready(0), now) && reporter.due.is_none(), "no change");
        assert!(!reporter.is_due(&ready(1), now), "too early");
        let due = reporter.due.expect("a time");
        assert!(!reporter.is_due(&ready(0), now) && reporter.due.is_none(), "back to the last message");
        assert!(!reporter.is_due(&ready(2), now) && reporter.due == Some(due));
        let (changed, mut changes) = watch::channel(0);
        let (sender, _receiver) = mpsc::channel(1);
        changes.mark_unchanged();
        assert!(reporter.wait(&mut changes, &sender).await, "the delayed message is due");
        assert!(Instant::now() >= due && reporter.is_due(&ready(2), due));
        assert!(reporter.is_due(&wire::AwaitProgress { settled: true, ..ready(9) }, due), "settled");
        drop(changed);
    }
}
