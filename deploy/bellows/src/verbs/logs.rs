//! `bellows logs`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bellows_cli::log_stream::LogStream;
use bellows_proto::operator::{ListReplicasRequest, LogsRequest, Replica};
use bellows_proto::types;
use bellows_types::ReplicaId;
use clap::Args;
use tokio::sync::mpsc;
use tokio::task::LocalSet;

use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output::{self, views};
use crate::units;

const AFTER: &str = "\
Examples:
  bellows logs 1-2-57                    one replica, also one that ended recently
  bellows logs web --tail 20             all replicas of an app, each line prefixed with the replica's id
  bellows logs web --since 10m           the last ten minutes
  bellows logs web -f                    continue with new lines, until Ctrl-C
  bellows logs 1-2-57 --previous         the attempt before the current one: why it crashed

With -f, output continues across log rotations, restarts of the app, and restarts of the controller or an agent, without lost or \
repeated lines. If the app writes faster than the output is read, a warning on stderr says how many bytes were rotated away.

The output is exactly what the app wrote, also with --output json.";

/// Chunks waiting to be printed. When stdout blocks, the streams wait.
const MAX_QUEUED_CHUNKS: usize = 64;

/// How long a node may take to send the next part of a log that is complete.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Show the logs of a replica or of all replicas of an app
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct LogsArgs {
    /// Replica id or app name
    #[arg(value_name = "REPLICA|APP", required = true)]
    subjects: Vec<String>,

    /// Continue with new lines
    #[arg(short, long)]
    follow: bool,

    /// Start with the last lines of each replica
    #[arg(long, value_name = "LINES")]
    tail: Option<u32>,

    /// Only lines that are newer than this
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    since: Option<u64>,

    /// Show the attempt before the current one
    #[arg(short, long, conflicts_with = "follow")]
    previous: bool,
}

pub async fn run(arguments: LogsArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let mut sources = Vec::new();
    for subject in &arguments.subjects {
        sources.extend(sources_of(&mut connection, subject, globals).await?);
    }
    match <[LogSource; 1]>::try_from(sources) {
        Ok([source]) => {
            let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
            print(vec![(source, sender)], chunks, connection, &arguments, |_, rest| std::mem::take(rest)).await
        }
        Err(sources) => {
            let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
            let sources = sources.into_iter().map(|source| (source, sender.clone())).collect();
            drop(sender);
            print(sources, chunks, connection, &arguments, views::take_lines).await
        }
    }
}

/// A replica whose log is read.
struct LogSource {
    id: types::ReplicaId,
    /// Empty if the replica was given by its id.
    node: String,
    /// Whether its process ran before.
    restarted: bool,
}

/// Returns the replica with this id, or the replicas of the app with this name.
async fn sources_of(connection: &mut Connection, subject: &str, globals: &Globals) -> Result<Vec<LogSource>, Failure> {
    if let Ok(id) = subject.parse::<ReplicaId>() {
        return Ok(vec![LogSource { id: views::wire_replica_id(id), node: String::new(), restarted: false }]);
    }
    let app = subject.to_owned();
    let request =
        ListReplicasRequest { tenant: globals.tenant.clone(), app: app.clone(), ended: true, only_tenant: false };
    let response = connection.call(async |client| client.list_replicas(request.clone()).await).await?;
    let running = views::replicas_for_logs(response.replicas);
    if running.is_empty() {
        return Err(Failure::not_found(format!("app \"{app}\" has no replicas"))
            .hint(format!("`bellows explain {app}` shows why")));
    }
    let source =
        |replica: Replica| Some(LogSource { id: replica.id?, node: replica.node, restarted: replica.attempt > 1 });
    Ok(running.into_iter().filter_map(source).collect())
}

fn request(replica: types::ReplicaId, arguments: &LogsArgs) -> LogsRequest {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let now = u64::try_from(now).unwrap_or(u64::MAX);
    LogsRequest {
        replica: Some(replica),
        follow: arguments.follow,
        tail_lines: arguments.tail,
        from: None,
        since_unix_ms: arguments.since.map_or(0, |since| now.saturating_sub(since)),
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
        while let Some(chunk) = chunks.recv().await {
            output::bytes(&chunk)?;
        }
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
        Ok(false) if source.restarted && !request.follow && !request.previous => {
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
        "" => failure,
        node => failure.context(&format!("cannot read the log of replica {id} on node \"{node}\"")),
    }
}
