//! Reads an app's log for the controller, and tells it which apps have one here.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_agent_core::ReplicaId;
use bellows_proto::node::call_reply::Body;
use bellows_proto::node::{AppLogCall, CallReply, LogIndex, LogLines, LogsCall};
use bellows_proto::types::{LogFilter, LogLine};
use bellows_types::log_pattern;
use bellows_types::wire::convert_all;
use prost::Message;
use tokio::sync::mpsc;

use super::{CallError, CallServer, ReplySender};
use crate::app_logs::{AppKey, AppLogs, LineSelection, LogSearch, ROUND_INTERVAL, wall_clock};
use crate::replicas::logs::LogError;

/// How long a reader waits for the copy after a burst of output.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends all apps with a log, and then each change. The first message also opens the stream of calls.
pub(super) async fn report_index(logs: Arc<AppLogs>, replies: mpsc::Sender<CallReply>) {
    let (mut index, mut reported) = (logs.index(), BTreeSet::new());
    loop {
        let current: BTreeSet<AppKey> = index.borrow_and_update().keys().cloned().collect();
        let added = current.difference(&reported).map(AppKey::to_wire).collect();
        let removed = reported.difference(&current).map(AppKey::to_wire).collect();
        reported = current;
        let reply = CallReply { body: Some(Body::LogIndex(LogIndex { added, removed })), ..CallReply::default() };
        if replies.send(reply).await.is_err() || index.changed().await.is_err() {
            return;
        }
    }
}

impl CallServer {
    pub(super) async fn app_log(&self, call: AppLogCall, replies: ReplySender) -> Result<(), CallError> {
        let Some(app) = AppKey::from_wire(call.app.as_ref()) else { return Ok(()) };
        let filter = call.filter.unwrap_or_default();
        self.catch_up(&app, if call.follow || filter.access { Duration::ZERO } else { CATCH_UP_TIMEOUT }, &replies)
            .await?;
        let Some(readers) = self.app_logs.readers(&app) else { return Ok(()) };
        let series = if filter.access { readers.access } else { readers.output };
        let mut files = series.files.clone();
        let end = series.end();
        let search = Arc::new(LogSearch { series, selection: selection(filter, call.began_unix_ms)? });
        let (mut position, tail_lines) = match (call.from, call.tail_lines) {
            // A position after the end is from a log that a power cut or an operator has shortened.
            (Some(from), _) => (from.min(end), 0),
            (None, Some(count)) => start_of_tail(&search, end, count, Some(&replies)).await?,
            (None, None) => (0, 0),
        };
        let first =
            LogLines { position: Some(position), tail_lines, caught_up: position >= end, ..LogLines::default() };
        replies.send_data(Body::Lines(first)).await?;
        while call.follow || position < end {
            files.mark_unchanged();
            let Some(block) = blocking(&search, move |search| search.after(position)).await? else {
                if position < end {
                    position = end;
                    let emptied =
                        LogLines { position: Some(end), caught_up: true, has_gap: true, ..LogLines::default() };
                    replies.send_data(Body::Lines(emptied)).await?;
                } else if files.changed().await.is_err() {
                    break;
                }
                continue;
            };
            position = if call.follow { block.position } else { block.position.min(end) };
            let lines = block.lines.into_iter().take_while(|line| line.position <= position).collect();
            let whole = LogLines {
                lines,
                position: Some(position),
                caught_up: position >= end,
                tail_lines: 0,
                has_gap: block.has_gap,
            };
            for batch in batches(whole, call.batch_bytes as usize) {
                replies.send_data(Body::Lines(batch)).await?;
            }
        }
        Ok(())
    }

    /// Waits until the output so far is copied. Empty replies keep the controller from taking the node for silent.
    async fn catch_up(&self, app: &AppKey, timeout: Duration, replies: &ReplySender) -> Result<(), CallError> {
        let asked_at = wall_clock();
        let deadline = Instant::now() + timeout;
        while self.app_logs.flush(app).await.is_some_and(|uncopied| uncopied <= asked_at) && Instant::now() < deadline {
            replies.send_data(Body::Lines(LogLines::default())).await?;
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends an attempt's output from the app's log, after the attempt's own files were deleted. Returns false if it has none.
    ///
    /// Without `attempt`, the latest one that has written anything counts as the replica's last.
    pub(super) async fn deleted_log(
        &self,
        call: &LogsCall,
        (replica, attempt): (ReplicaId, Option<u32>),
        replies: &ReplySender,
    ) -> Result<bool, CallError> {
        let Some(app) = AppKey::from_wire(call.app.as_ref()) else { return Ok(false) };
        self.app_logs.flush(&app).await;
        let Some(readers) = self.app_logs.readers(&app) else { return Ok(false) };
        let end = readers.output.end();
        let search = |selection| Arc::new(LogSearch { series: readers.output.clone(), selection });
        let mut selection = LineSelection { replicas: [replica].into(), ..LineSelection::default() };
        let Some(latest) = last_line(&search(selection.clone()), end).await? else { return Ok(false) };
        selection.attempt = Some(attempt.unwrap_or(latest.attempt.saturating_sub(call.previous.into())));
        let Some(last) = last_line(&search(selection.clone()), latest.position).await? else { return Ok(false) };
        let search = search(LineSelection { since_unix_ms: call.since_unix_ms, ..selection });
        let mut position = match call.tail_lines {
            Some(count) => start_of_tail(&search, last.position, count, None).await?.0,
            None => 0,
        };
        while position < last.position
            && let Some(block) = blocking(&search, move |search| search.after(position)).await?
        {
            position = block.position;
            send_text(block.lines, replies).await?;
        }
        Ok(true)
    }
}

async fn send_text(lines: Vec<LogLine>, replies: &ReplySender) -> Result<(), CallError> {
    let mut text = Vec::new();
    for line in lines {
        if matches!(line.stream.as_str(), "stdout" | "stderr") {
            text.extend(line.text);
            text.extend((!line.partial).then_some(b'\n'));
        } else {
            replies.send_notice(String::from_utf8_lossy(&line.text).into_owned()).await?;
        }
    }
    if !text.is_empty() {
        replies.send_data(Body::Data(text)).await?;
    }
    Ok(())
}

fn selection(filter: LogFilter, began_unix_ms: u64) -> Result<LineSelection, LogError> {
    let replicas: Vec<ReplicaId> =
        convert_all("filter.replicas", filter.replicas).map_err(|error| LogError::InvalidMessage(error.into()))?;
    Ok(LineSelection {
        since_unix_ms: filter.since_unix_ms,
        pattern: log_pattern::compile(&filter.pattern)?,
        replicas: replicas.into_iter().collect(),
        all_replicas_from_ms: filter.with_new_replicas.then_some(began_unix_ms),
        attempt: None,
    })
}

/// Returns the position of the first of the last `count` lines before `end`, and how many there are.
///
/// A long search sends empty replies to `progress`, so that the controller does not take the node for silent.
async fn start_of_tail(
    search: &Arc<LogSearch>,
    end: u64,
    count: u32,
    progress: Option<&ReplySender>,
) -> Result<(u64, u32), CallError> {
    let (mut position, mut start, mut found) = (end, end, 0);
    while found < count
        && let Some(block) = blocking(search, move |search| search.before(position)).await?
    {
        for (line_start, _) in block.lines.iter().take((count - found) as usize) {
            (start, found) = (*line_start, found + 1);
        }
        position = block.position;
        if let Some(replies) = progress.filter(|_| found < count) {
            replies.send_data(Body::Lines(LogLines::default())).await?;
        }
    }
    Ok((start, found))
}

async fn last_line(search: &Arc<LogSearch>, mut position: u64) -> Result<Option<LogLine>, LogError> {
    while let Some(block) = blocking(search, move |search| search.before(position)).await? {
        if let Some((_, line)) = block.lines.into_iter().next() {
            return Ok(Some(line));
        }
        position = block.position;
    }
    Ok(None)
}

/// Splits a reply. Its gap goes with the first part, and its position with the last.
fn batches(mut whole: LogLines, max_bytes: usize) -> Vec<LogLines> {
    let (mut parts, mut bytes) = (Vec::new(), 0);
    for line in std::mem::take(&mut whole.lines) {
        if bytes > 0 && bytes >= max_bytes {
            let lines = std::mem::take(&mut whole.lines);
            let position = lines.last().map(|last| last.position);
            parts.push(LogLines {
                lines,
                position,
                has_gap: std::mem::take(&mut whole.has_gap),
                ..LogLines::default()
            });
            bytes = 0;
        }
        bytes += line.encoded_len();
        whole.lines.push(line);
    }
    parts.push(whole);
    parts
}

async fn blocking<T: Send + 'static>(
    search: &Arc<LogSearch>,
    read: impl FnOnce(&LogSearch) -> io::Result<T> + Send + 'static,
) -> Result<T, LogError> {
    let search = search.clone();
    let work =
        move || read(&search).map_err(|source| LogError::Search { folder: search.series.folder.clone(), source });
    tokio::task::spawn_blocking(work).await.map_err(|_| LogError::Interrupted)?
}
