//! Log stream of one replica. Every chunk has a position, from which the stream resumes when the connection breaks.

use std::time::{Duration, Instant};

use bellows_proto::operator::{LogChunk, LogsRequest};
use tonic::{Code, Status, Streaming};

use crate::connection::{self, Connection};
use crate::failure::{Failure, FailureKind};
use crate::output::{self, escape::StreamEscaper};

/// Delay between reconnects. Each attempt retries for some seconds by itself.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// How long a replica may be unknown after a reconnect: a restarted controller knows it only after its node's first report.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(60);

pub struct LogStream {
    connection: Connection,
    request: LogsRequest,
    stream: Streaming<LogChunk>,
    /// Whether the last chunk had a position to resume from.
    resumable: bool,
    /// The node has dropped output before it was read.
    pub has_gap: bool,
}

impl LogStream {
    pub async fn open(mut connection: Connection, request: LogsRequest) -> Result<Self, Failure> {
        let stream = connection.call(async |client| client.logs(request).await).await?;
        Ok(Self { connection, request, stream, resumable: true, has_gap: false })
    }

    /// Returns the next bytes, or nothing at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        loop {
            match self.stream.message().await {
                Ok(Some(chunk)) => return Ok(Some(self.accept(chunk))),
                Ok(None) => return Ok(None),
                Err(status) if self.resumable && is_transient(&status) => self.resume(&status).await?,
                Err(status) => return Err(connection::failure(&status)),
            }
        }
    }

    fn accept(&mut self, chunk: LogChunk) -> Vec<u8> {
        let LogChunk { data, position, notice } = chunk;
        if !notice.is_empty() {
            output::message!("warning: {notice}");
            self.has_gap = true;
        }
        if !data.is_empty() {
            self.resumable = position.is_some();
        }
        self.request.from = position.or(self.request.from);
        data
    }

    /// Reconnects after the last position. With `--follow`, retries until a controller answers.
    async fn resume(&mut self, cause: &Status) -> Result<(), Failure> {
        let started = Instant::now();
        let mut warned = false;
        loop {
            let request = self.request;
            let failure = match self.connection.call(async |client| client.logs(request).await).await {
                Ok(stream) => {
                    self.stream = stream;
                    return Ok(());
                }
                Err(failure) => failure,
            };
            let retry = match failure.kind() {
                FailureKind::Unreachable => request.follow,
                FailureKind::NotFound => request.follow && started.elapsed() < UNKNOWN_TIMEOUT,
                _ => false,
            };
            if !retry {
                return Err(failure);
            }
            if !warned {
                output::message!("warning: lost the log stream ({}); waiting for a controller", cause.message());
                warned = true;
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }
}

/// Prints the output of apps: exactly into a pipe or a file, and with control characters as text on a terminal.
pub struct LogPrinter(Option<StreamEscaper>);

impl Default for LogPrinter {
    fn default() -> Self {
        Self(output::is_terminal().then(StreamEscaper::default))
    }
}

#[expect(clippy::disallowed_methods, reason = "escapes logs for a terminal, and keeps them exact in pipes and files")]
impl LogPrinter {
    /// Writes in another thread, so that the connection and its timers go on while a pager does not read.
    pub async fn print(&mut self, bytes: Vec<u8>) -> Result<(), Failure> {
        if bytes.is_empty() {
            return Ok(());
        }
        let bytes = match &mut self.0 {
            Some(escaper) => escaper.push(&bytes).into_bytes(),
            None => bytes,
        };
        tokio::task::spawn_blocking(move || output::bytes(&bytes)).await.map_err(|error| Failure::from_error(&error))?
    }

    pub fn finish(self) -> Result<(), Failure> {
        self.0.map_or(Ok(()), |mut escaper| output::bytes(escaper.finish().as_bytes()))
    }
}

/// Whether the connection failed, not the request.
pub(crate) fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled | Code::Aborted | Code::DeadlineExceeded
    )
}
