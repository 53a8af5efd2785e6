//! Streams logs. A problem after the first byte is reported in a line that begins with `bellows:`.

use std::time::Duration;

use bellows_proto::operator::{AppLogRequest, AppLogResponse, ListReplicasRequest, LogChunk, LogsRequest};
use bellows_proto::types::LogFilter;
use bellows_types::ReplicaId;
use bellows_views::{LinePrefix, LogWriter, log_note, replica_id, replicas_for_log_files, take_lines, wire_replica_id};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use schemars::JsonSchema;
use serde::Deserialize;
use tonic::{Status, Streaming};

use crate::bodies::TextStream;
use crate::client::{ApiClient, retried};
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;
use crate::runs;

const MAX_REPLICAS: usize = 50;
/// Among several logs, a longer line is split.
const MAX_LINE_BYTES: usize = 64 << 10;
/// How long a node may take to send the next part of a log that is complete.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct AppLogParameters {
    /// Only this replica. Among several, each line begins with its replica's id.
    replica: Option<String>,
    /// Continue with new lines until these replicas have exited.
    #[serde(default)]
    follow: bool,
    /// Start with this many last lines of each replica.
    tail: Option<u32>,
    /// Only lines from this time on.
    #[serde(default)]
    since_unix_ms: u64,
    /// Read the attempt before the current one.
    #[serde(default)]
    previous: bool,
    /// Read the app's whole log, with replicas that no longer run, and merged by time. `follow` then includes new replicas, and `tail` counts the
    /// lines of all together. The following parameters imply it.
    #[serde(default)]
    all: bool,
    /// Only lines that match this regular expression.
    grep: Option<String>,
    /// Begin each line with its time in UTC.
    #[serde(default)]
    timestamps: bool,
    /// Read the access log instead of the replicas' output.
    #[serde(default)]
    access: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RunLogParameters {
    /// Continue with new lines until the attempt has finished.
    #[serde(default)]
    follow: bool,
    /// Start with this many last lines.
    tail: Option<u32>,
}

pub(crate) async fn of_app(
    ApiRequest { client, path, query, .. }: ApiRequest<AppLogParameters>,
) -> ApiResult<TextStream> {
    if query.all || query.grep.is_some() || query.timestamps || query.access {
        return whole_log(&client, (path.tenant, path.app), query).await;
    }
    let AppLogParameters { replica, follow, tail, since_unix_ms, previous, .. } = query;
    let request = ListReplicasRequest { tenant: path.tenant, app: path.app, ended: true, only_tenant: true };
    let whole_list = || async {
        match client.operator().list_replicas(request.clone()).await? {
            list if list.get_ref().incomplete => {
                Err(Status::unavailable("not all nodes have reported to the new leader yet; retry in a moment"))
            }
            list => Ok(list),
        }
    };
    let mut replicas = retried(whole_list).await?.replicas;
    replicas.retain(|one| replica.is_none() || replica == one.id.as_ref().map(replica_id));
    let replicas = replicas_for_log_files(replicas);
    if replicas.is_empty() {
        let what = replica.map_or("replicas".to_owned(), |id| format!("replica {id:.80}"));
        return Err(ApiError::not_found(format!("app {} has no {what}", request.app)));
    }
    if replicas.len() > MAX_REPLICAS {
        return Err(ApiError::usage(format!(
            "app {} has more than {MAX_REPLICAS} replicas; choose one with ?replica=ID",
            request.app
        )));
    }
    let log = LogsRequest { follow, tail_lines: tail, since_unix_ms, previous, ..Default::default() };
    merge(&client, replicas.into_iter().map(|one| LogsRequest { replica: one.id, ..log }).collect()).await
}

async fn whole_log(
    client: &ApiClient,
    (tenant, app): (String, String),
    query: AppLogParameters,
) -> ApiResult<TextStream> {
    if query.previous {
        return Err(ApiError::usage("`previous` cannot be combined with `all`, `grep`, `timestamps` or `access`"));
    }
    let replica = query.replica.map(|id| id.parse::<ReplicaId>()).transpose();
    let replica = replica.map_err(|error| ApiError::usage(format!("{:.200}", error.to_string())))?;
    let filter = LogFilter {
        since_unix_ms: query.since_unix_ms,
        pattern: query.grep.unwrap_or_default(),
        replicas: replica.map(wire_replica_id).into_iter().collect(),
        with_new_replicas: false,
        access: query.access,
    };
    let request =
        AppLogRequest { tenant, app, filter: Some(filter), follow: query.follow, tail_lines: query.tail, from: None };
    let responses = retried(|| async { client.operator().app_log(request.clone()).await }).await?;
    let prefix = LinePrefix { time: query.timestamps, replica: true };
    let next = move |state: Option<(Streaming<AppLogResponse>, LogWriter)>| async move {
        let (mut responses, mut writer) = state?;
        match responses.message().await {
            Ok(Some(response)) => {
                add_response(&mut writer, &response, prefix);
                return Some((writer.take(), Some((responses, writer))));
            }
            Ok(None) => {}
            Err(status) => writer.add_notice(&format!("the log is incomplete: {}", status.message())),
        }
        Some((writer.finish(), None))
    };
    Ok(TextStream(stream::unfold(Some((responses, LogWriter::default())), next).boxed()))
}

fn add_response(writer: &mut LogWriter, response: &AppLogResponse, prefix: LinePrefix) {
    response.notices.iter().for_each(|notice| writer.add_notice(notice));
    for line in &response.lines {
        match log_note(line) {
            Some(note) => writer.add_notice(&note),
            None => writer.add(line, prefix),
        }
    }
}

pub(crate) async fn of_run(
    ApiRequest { client, path, query, .. }: ApiRequest<RunLogParameters>,
) -> ApiResult<TextStream> {
    let run = runs::find(&client, path).await?;
    if run.replica.is_none() {
        return Err(ApiError::not_found(format!(
            "run {} has not started a program ({}: {})",
            run.id, run.state, run.detail
        )));
    }
    merge(
        &client,
        vec![LogsRequest { replica: run.replica, follow: query.follow, tail_lines: query.tail, ..Default::default() }],
    )
    .await
}

/// Fails only if none of the logs can be read.
async fn merge(client: &ApiClient, requests: Vec<LogsRequest>) -> ApiResult<TextStream> {
    let open = |request: LogsRequest| retried(move || async move { client.operator().logs(request).await });
    let opened = futures_util::future::join_all(requests.clone().into_iter().map(open)).await;
    if let Some(Err(status)) = opened.first().filter(|_| opened.iter().all(Result::is_err)) {
        return Err(status.clone().into());
    }
    let logs = requests.iter().zip(opened).map(|(request, chunks)| {
        let prefix = request.replica.as_ref().filter(|_| requests.len() > 1).map(replica_id);
        let timeout = if request.follow { Duration::MAX } else { SILENCE_TIMEOUT };
        OpenLog { chunks, timeout, prefix, rest: Vec::new() }.into_stream()
    });
    Ok(TextStream(stream::select_all(logs).boxed()))
}

struct OpenLog {
    chunks: Result<Streaming<LogChunk>, Status>,
    timeout: Duration,
    prefix: Option<String>,
    /// The beginning of a line.
    rest: Vec<u8>,
}

impl OpenLog {
    fn into_stream(self) -> BoxStream<'static, Vec<u8>> {
        let next = |log: Option<Self>| async move {
            let mut log = log?;
            let has_ended = log.receive().await.unwrap_or_else(|status| {
                log.add_notice(&format!("the log is incomplete: {}", status.message()));
                true
            });
            Some((log.take(has_ended), (!has_ended).then_some(log)))
        };
        stream::unfold(Some(self), next).boxed()
    }

    /// Returns whether the log has ended.
    async fn receive(&mut self) -> Result<bool, Status> {
        let chunks = self.chunks.as_mut().map_err(|status| status.clone())?;
        let next = tokio::time::timeout(self.timeout, chunks.message()).await;
        let Some(chunk) = next.map_err(|_| Status::unavailable("the node does not answer"))?? else { return Ok(true) };
        if !chunk.notice.is_empty() {
            self.add_notice(&chunk.notice);
        }
        self.rest.extend(chunk.data);
        Ok(false)
    }

    fn add_notice(&mut self, text: &str) {
        self.rest.extend(format!("\nbellows: {text}\n").bytes());
    }

    fn take(&mut self, has_ended: bool) -> Vec<u8> {
        let Some(prefix) = &self.prefix else { return std::mem::take(&mut self.rest) };
        let mut lines = take_lines(prefix, &mut self.rest);
        if self.rest.len() > MAX_LINE_BYTES || (has_ended && !self.rest.is_empty()) {
            self.rest.push(b'\n');
            lines.extend(take_lines(prefix, &mut self.rest));
        }
        lines
    }
}
