//! Log stream of an app. It continues at each node's position when the connection breaks or the leader changes.

use std::time::Duration;

use bellows_proto::operator::{AppLogRequest, AppLogResponse};
use bellows_proto::types::LogLine;
use tonic::{Status, Streaming};

use crate::connection::{self, Connection};
use crate::failure::{Failure, FailureKind};
use crate::log_stream::is_transient;
use crate::output;

/// Delay before each reconnect. Each attempt retries for some seconds by itself.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

pub struct AppLogStream {
    connection: Connection,
    request: AppLogRequest,
    stream: Streaming<AppLogResponse>,
    /// A node with lines of the app could not be read.
    pub is_incomplete: bool,
}

impl AppLogStream {
    pub async fn open(mut connection: Connection, request: AppLogRequest) -> Result<Self, Failure> {
        let stream = connection.call(async |client| client.app_log(request.clone()).await).await?;
        Ok(Self { connection, request, stream, is_incomplete: false })
    }

    /// Returns the next lines, which may be none, or nothing at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<LogLine>>, Failure> {
        loop {
            match self.stream.message().await {
                Ok(response) => return Ok(response.map(|response| self.accept(response))),
                Err(status) if is_transient(&status) => self.resume(&status).await?,
                Err(status) => return Err(connection::failure(&status)),
            }
        }
    }

    fn accept(&mut self, response: AppLogResponse) -> Vec<LogLine> {
        let AppLogResponse { lines, cursor, notices, incomplete } = response;
        notices.iter().for_each(|notice| output::message!("warning: {notice}"));
        self.is_incomplete |= incomplete;
        if let Some(changed) = cursor {
            let from = self.request.from.get_or_insert_default();
            from.began_unix_ms = changed.began_unix_ms;
            from.positions.extend(changed.positions);
        }
        lines
    }

    /// With `--follow`, retries until a controller answers.
    async fn resume(&mut self, cause: &Status) -> Result<(), Failure> {
        let mut has_warned = false;
        loop {
            tokio::time::sleep(RECONNECT_DELAY).await;
            match self.connection.call(async |client| client.app_log(self.request.clone()).await).await {
                Ok(stream) => {
                    self.stream = stream;
                    return Ok(());
                }
                Err(failure) if failure.kind() != FailureKind::Unreachable || !self.request.follow => {
                    return Err(failure);
                }
                Err(_) if std::mem::replace(&mut has_warned, true) => {}
                Err(_) => {
                    output::message!("warning: lost the log stream ({}); waiting for a controller", cause.message())
                }
            }
        }
    }
}
