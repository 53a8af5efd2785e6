//! Reads the own log files of replicas. They have each byte as it was written.

use std::time::Duration;

use bellows_cli::log_stream::{LogPrinter, LogStream};
use bellows_proto::operator::{LogsRequest, Replica};
use bellows_proto::types;
use bellows_types::ReplicaId;
use tokio::sync::mpsc;
use tokio::task::LocalSet;

use super::{LogsArgs, known_replicas};
use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output::views;

/// Chunks waiting to be printed. When stdout blocks, the streams wait.
const MAX_QUEUED_CHUNKS: usize = 64;

/// How long a node may take to send the next part of a log that is complete.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn print_logs(
    mut connection: Connection,
    arguments: &LogsArgs,
    globals: &Globals,
) -> Result<(), Failure> {
    let mut sources = Vec::new();
    for subject in &arguments.subjects {
        let found = sources_of(&mut connection, subject, globals).await?;
        sources.extend(if arguments.previous { with_previous_attempt(found, subject)? } else { found });
    }
    let format: Format = match sources.len() {
        1 => |_, rest| std::mem::take(rest),
        _ if arguments.no_prefix => |_, rest| views::take_complete_lines(rest),
        _ => views::take_lines,
    };
    let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let sources = sources.into_iter().map(|source| (source, sender.clone())).collect();
    drop(sender);
    print(sources, chunks, connection, arguments, format).await
}

/// A replica whose log is read.
struct LogSource {
    id: types::ReplicaId,
    /// Empty if the replica was given by its id.
    node: String,
    /// Whether its process ran before. Only its agent knows that if the replica has stopped, or was given by its id.
    restarted: Option<bool>,
}

/// Returns the replica with this id, or the replicas of the app with this name.
async fn sources_of(connection: &mut Connection, subject: &str, globals: &Globals) -> Result<Vec<LogSource>, Failure> {
    if let Ok(id) = subject.parse::<ReplicaId>() {
        return Ok(vec![LogSource { id: views::wire_replica_id(id), node: String::new(), restarted: None }]);
    }
    let running = views::replicas_for_log_files(known_replicas(connection, subject, globals).await?);
    if running.is_empty() {
        return Err(Failure::not_found(format!("app \"{subject}\" has no replicas")).hint(format!(
            "`bellows explain {subject}` shows why, and `bellows logs {subject} --all` what earlier ones wrote"
        )));
    }
    let source = |replica: Replica| {
        let restarted = replica.ended.is_none().then_some(replica.attempt > 1);
        Some(LogSource { id: replica.id?, node: replica.node, restarted })
    };
    Ok(running.into_iter().filter_map(source).collect())
}

/// Leaves out an app's replicas that have never restarted, such as the old ones during a failing rollout.
fn with_previous_attempt(mut sources: Vec<LogSource>, subject: &str) -> Result<Vec<LogSource>, Failure> {
    sources.retain(|source| source.restarted != Some(false));
    if sources.is_empty() {
        return Err(Failure::failed(format!("no current replica of app \"{subject}\" has been restarted"))
            .hint(format!("`bellows logs {subject} --all` also shows replicas that were replaced")));
    }
    Ok(sources)
}

fn request(replica: types::ReplicaId, arguments: &LogsArgs) -> LogsRequest {
    LogsRequest {
        replica: Some(replica),
        follow: arguments.follow,
        tail_lines: arguments.tail,
        from: None,
        since_unix_ms: arguments.since_unix_ms(),
        previous: arguments.previous,
    }
}

/// Takes from the buffer what can be printed. The rest waits for more.
type Format = fn(&str, &mut Vec<u8>) -> Vec<u8>;

/// Prints all logs as they arrive. A node that does not answer delays no other.
async fn print(
    sources: Vec<(LogSource, mpsc::Sender<Vec<u8>>)>,
    mut chunks: mpsc::Receiver<Vec<u8>>,
    connection: Connection,
    arguments: &LogsArgs,
    format: Format,
) -> Result<(), Failure> {
    // Futures of `Connection::call` are not `Send`.
    let tasks = LocalSet::new();
    let mut reads = Vec::new();
    for (source, sender) in sources {
        let request = request(source.id, arguments);
        reads.push(tasks.spawn_local(read(source, request, connection.clone(), sender, format)));
    }
    let print = async {
        let mut printer = LogPrinter::default();
        while let Some(chunk) = chunks.recv().await {
            printer.print(chunk).await?;
        }
        printer.finish()?;
        let mut result = Ok(());
        for read in reads {
            let read = read.await.unwrap_or_else(|_| Err(Failure::failed("a task that reads a log panicked")));
            result = result.and(read);
        }
        result
    };
    tasks.run_until(print).await
}

async fn read(
    source: LogSource,
    request: LogsRequest,
    connection: Connection,
    sender: mpsc::Sender<Vec<u8>>,
    format: Format,
) -> Result<(), Failure> {
    let result = copy_log(&source, request, connection.clone(), &sender, format).await;
    match result {
        // The new attempt has written nothing yet: show why the last one ended.
        Ok(false) if source.restarted == Some(true) && !request.follow && !request.previous => {
            let request = LogsRequest { previous: true, ..request };
            copy_log(&source, request, connection, &sender, format).await.map(drop)
        }
        result => result.map(drop),
    }
}

/// Returns whether the replica had written anything.
async fn copy_log(
    source: &LogSource,
    request: LogsRequest,
    connection: Connection,
    sender: &mpsc::Sender<Vec<u8>>,
    format: Format,
) -> Result<bool, Failure> {
    let id = views::replica_id(&source.id);
    let mut rest = Vec::new();
    let mut has_output = false;
    let timeout = if request.follow { Duration::MAX } else { SILENCE_TIMEOUT };
    let mut stream = LogStream::open(connection, request).await.map_err(|failure| unreadable(source, &id, failure))?;
    loop {
        let next = tokio::time::timeout(timeout, stream.next()).await;
        let next = next.unwrap_or_else(|_| Err(Failure::new(FailureKind::Unreachable, "the node does not answer")));
        match next.map_err(|failure| unreadable(source, &id, failure))? {
            Some(data) => rest.extend_from_slice(&data),
            None if rest.is_empty() => return Ok(has_output),
            None => rest.push(b'\n'),
        }
        has_output = true;
        // The channel closes when printing has failed.
        if sender.send(format(&id, &mut rest)).await.is_err() {
            return Ok(true);
        }
    }
}

/// Names the replica and its node, which the controller's message may lack.
fn unreadable(source: &LogSource, id: &str, failure: Failure) -> Failure {
    match source.node.as_str() {
        "" if failure.kind() == FailureKind::NotFound => {
            failure.hint(format!("if the replica stopped longer ago, use `bellows logs APP --replica {id}`"))
        }
        "" => failure,
        node => failure.context(&format!("cannot read the log of replica {id} on node \"{node}\"")),
    }
}
