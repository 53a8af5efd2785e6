//! `bellows logs`: sends the log of one attempt after another.

use std::sync::Arc;

use bellows_agent_core::ReplicaId;
use bellows_proto::node::{CallReply, LogsCall, call_reply};
use bellows_proto::types::LogPosition;
use tokio::sync::{mpsc, watch};

use super::{CallError, CallServer, ReplySender};
use crate::replicas::containers::container_id;
use crate::replicas::log_attempts::LogAttempt;
use crate::replicas::logs::{AttemptLog, LogChunk, LogError, LogGrowth, LogStart, lost_output};
use crate::wire::convert;

impl CallServer {
    /// Falls back on the app's log, unless a part was sent already.
    pub(super) async fn logs(&self, call: LogsCall, replies: ReplySender) -> Result<(), CallError> {
        let replica = convert::replica(call.replica).map_err(LogError::InvalidMessage)?;
        let (error, attempt) = match self.first_attempt(replica, &call) {
            Ok(first) => {
                let first_number = first.attempt;
                match self.send_attempts(replica, first, &call, &replies).await {
                    Err(error @ LogError::Deleted { attempt, .. }) if attempt == first_number => (error, Some(attempt)),
                    result => return Ok(result?),
                }
            }
            Err(error @ LogError::Unknown(_)) => (error, None),
            Err(error) => return Err(error.into()),
        };
        match call.from.is_none() && self.deleted_log(&call, (replica, attempt), &replies).await? {
            true => Ok(()),
            false => Err(error.into()),
        }
    }

    async fn send_attempts(
        &self,
        replica: ReplicaId,
        FirstAttempt { mut attempt, mut start, must_exist }: FirstAttempt,
        call: &LogsCall,
        ReplySender { id, replies, .. }: &ReplySender,
    ) -> Result<(), LogError> {
        let id = *id;
        let mut changes = self.attempts.changes();
        let mut may_be_missing = !must_exist;
        loop {
            match self.open(replica, attempt, start, call.since_unix_ms).await? {
                Some((log, growth)) => {
                    let sender = LogSender { calls: self, id, replica, attempt, replies };
                    let has_next = sender.send_log(log, growth, &mut changes, call.follow).await?;
                    if sender.send_loss().await.is_err() || !has_next {
                        return Ok(());
                    }
                }
                None if may_be_missing => {
                    let notice = format!("the log of attempt {attempt} of replica {replica} was deleted");
                    if replies.send(CallReply { id, notice, ..CallReply::default() }).await.is_err() {
                        return Ok(());
                    }
                }
                None => return Err(LogError::Deleted { replica, attempt, latest: self.attempt(replica)?.number }),
            }
            attempt += 1;
            start = LogStart::Position(0);
            may_be_missing = attempt < self.attempt(replica)?.number;
        }
    }

    fn first_attempt(&self, replica: ReplicaId, call: &LogsCall) -> Result<FirstAttempt, LogError> {
        let latest = self.attempt(replica)?.number;
        let start = call.tail_lines.map_or(LogStart::Position(0), LogStart::Tail);
        match (call.from, call.previous) {
            (Some(from), _) if from.attempt <= latest => {
                let start = LogStart::Position(from.bytes);
                Ok(FirstAttempt { attempt: from.attempt, start, must_exist: from.attempt == latest })
            }
            (Some(_), _) => Err(LogError::Unknown(replica)),
            (None, true) if latest < 2 => Err(LogError::NoPrevious(replica)),
            (None, true) => Ok(FirstAttempt { attempt: latest - 1, start, must_exist: true }),
            (None, false) => Ok(FirstAttempt { attempt: latest, start, must_exist: true }),
        }
    }

    async fn open(
        &self,
        replica: ReplicaId,
        attempt: u32,
        start: LogStart,
        since_unix_ms: u64,
    ) -> Result<Option<(AttemptLog, LogGrowth)>, LogError> {
        let (containers, id) = (Arc::clone(&self.containers), container_id(replica, attempt));
        // The inotify descriptor is registered with the async runtime, which threads of `spawn_blocking` can access.
        let work = move || AttemptLog::open(&containers, id, start, since_unix_ms);
        tokio::task::spawn_blocking(work).await.map_err(|_| LogError::Interrupted)?
    }

    fn attempt(&self, replica: ReplicaId) -> Result<LogAttempt, LogError> {
        self.attempts.find(replica).ok_or(LogError::Unknown(replica))
    }
}

/// Where a call starts to read.
struct FirstAttempt {
    attempt: u32,
    start: LogStart,
    /// Without this log the call fails; otherwise it goes on with the next attempt.
    must_exist: bool,
}

/// Sends one attempt's log to one caller.
struct LogSender<'a> {
    calls: &'a CallServer,
    id: u64,
    replica: ReplicaId,
    attempt: u32,
    replies: &'a mpsc::Sender<CallReply>,
}

impl LogSender<'_> {
    /// Sends the log, and waits for more if `follow` is set. Returns whether another attempt follows.
    async fn send_log(
        &self,
        mut log: AttemptLog,
        mut growth: LogGrowth,
        changes: &mut watch::Receiver<()>,
        follow: bool,
    ) -> Result<bool, LogError> {
        loop {
            // Read before the log: an attempt that had exited by then has nothing more to write.
            changes.mark_unchanged();
            let latest = self.calls.attempt(self.replica)?;
            loop {
                let (chunk, returned) = next_chunk(log).await?;
                log = returned;
                let Some(chunk) = chunk else { break };
                if self.send(chunk).await.is_err() {
                    return Ok(false);
                }
            }
            if !follow {
                return Ok(false);
            }
            if latest.number > self.attempt {
                return Ok(true);
            }
            if latest.replica_ended && !latest.running {
                return Ok(false);
            }
            tokio::select! {
                () = growth.wait() => {}
                _ = changes.changed() => {}
                () = self.replies.closed() => return Ok(false),
            }
        }
    }

    /// Says so if the attempt's init could not write all output. The app's log has that note if the files are deleted by now.
    async fn send_loss(&self) -> Result<(), ()> {
        let (containers, id) = (Arc::clone(&self.calls.containers), container_id(self.replica, self.attempt));
        let read = move || containers.log(&id).map_or(0, |files| files.lost_bytes);
        let notice = match tokio::task::spawn_blocking(read).await.map_err(|_| ())? {
            0 => return Ok(()),
            bytes => format!("replica {}: {}", self.replica, lost_output(bytes)),
        };
        self.replies.send(CallReply { id: self.id, notice, ..CallReply::default() }).await.map_err(|_| ())
    }

    async fn send(&self, chunk: LogChunk) -> Result<(), ()> {
        let notice = match chunk.rotated_bytes {
            0 => String::new(),
            bytes => {
                format!("{bytes} bytes of the log of replica {} were rotated away before they were read", self.replica)
            }
        };
        let reply = CallReply {
            id: self.id,
            body: Some(call_reply::Body::Data(chunk.text)),
            position: Some(LogPosition { attempt: self.attempt, bytes: chunk.position }),
            notice,
        };
        self.replies.send(reply).await.map_err(|_| ())
    }
}

async fn next_chunk(mut log: AttemptLog) -> Result<(Option<LogChunk>, AttemptLog), LogError> {
    let work = move || log.next().map(|chunk| (chunk, log));
    tokio::task::spawn_blocking(work).await.map_err(|_| LogError::Interrupted)?
}
