//! Reads the logs that the nodes keep for each app. They have the time of each line, and the lines of ended replicas.

use std::collections::VecDeque;

use bellows_cli::app_log_stream::AppLogStream;
use bellows_cli::log_stream::LogPrinter;
use bellows_proto::operator::{AppLogRequest, Replica};
use bellows_proto::types::{self, LogFilter, LogLine};
use bellows_types::ReplicaId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::{LogsArgs, known_replicas};
use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output::{self, views};
use crate::waiting::MAX_STREAMS;

pub(super) struct OpenLog {
    stream: AppLogStream,
    /// The app's name with the width of the longest, if lines begin with it.
    label: Option<String>,
    /// The lines of this replica get no prefix, because it is the only one that was expected.
    only_replica: Option<types::ReplicaId>,
    lines: VecDeque<LogLine>,
}

pub(super) async fn open_logs(
    connection: &mut Connection,
    arguments: &LogsArgs,
    globals: &Globals,
) -> Result<Vec<OpenLog>, Failure> {
    let mut logs = Vec::new();
    let width = arguments.subjects.iter().map(String::len).max().unwrap_or_default();
    for (index, subject) in arguments.subjects.iter().enumerate() {
        if index % MAX_STREAMS == MAX_STREAMS - 1 {
            *connection = Connection::open(globals)?;
        }
        let (request, only_replica) = match subject.parse() {
            Ok(id) => of_replica(connection, id, arguments, globals).await?,
            Err(_) => of_app(connection, subject, arguments, globals).await?,
        };
        let only_replica = only_replica.filter(|_| arguments.subjects.len() == 1);
        let stream = AppLogStream::open(connection.clone(), request).await?;
        logs.push(OpenLog {
            stream,
            label: arguments.names_apps.then(|| format!("{subject:width$}")),
            only_replica,
            lines: VecDeque::new(),
        });
    }
    Ok(logs)
}

type LogChoice = (AppLogRequest, Option<types::ReplicaId>);

async fn of_replica(
    connection: &mut Connection,
    id: ReplicaId,
    arguments: &LogsArgs,
    globals: &Globals,
) -> Result<LogChoice, Failure> {
    let wanted = views::wire_replica_id(id);
    let known = known_replicas(connection, "", globals).await?.into_iter().find(|one| one.id == Some(wanted));
    let Replica { tenant, app, .. } = known.ok_or_else(|| {
        Failure::not_found(format!("there is no replica {id}"))
            .hint(format!("if the replica stopped longer ago, use `bellows logs APP --replica {id}`"))
    })?;
    let filter = LogFilter { replicas: vec![wanted], ..filter(arguments) };
    Ok((request(tenant, app, filter, arguments), Some(wanted)))
}

async fn of_app(
    connection: &mut Connection,
    app: &str,
    arguments: &LogsArgs,
    globals: &Globals,
) -> Result<LogChoice, Failure> {
    let mut filter = filter(arguments);
    let request = |filter| request(globals.tenant.clone(), app.to_owned(), filter, arguments);
    if arguments.all || arguments.grep.is_some() || arguments.access || !arguments.replica.is_empty() {
        return Ok((request(filter), None));
    }
    let known = match known_replicas(connection, app, globals).await {
        // The log of a removed app stays on the nodes.
        Err(failure) if failure.kind() == FailureKind::NotFound => Vec::new(),
        known => known?,
    };
    let expected: Vec<Replica> = match arguments.since {
        Some(_) => {
            let ran_since = |one: &Replica| one.ended.as_ref().is_none_or(|end| end.at_unix_ms >= filter.since_unix_ms);
            known.into_iter().filter(ran_since).collect()
        }
        None => views::replicas_for_logs(known),
    };
    let expected: Vec<_> = expected.into_iter().filter_map(|one| one.id).collect();
    // Scripts rely on lines without a prefix. A person is better off with one on every line, because more replicas may come.
    let is_for_script = !arguments.timestamps && !output::is_terminal();
    let only_replica = expected.first().copied().filter(|_| expected.len() == 1 && is_for_script);
    if arguments.since.is_some() {
        return Ok((request(filter), only_replica));
    }
    // An empty list would select every replica that has ever run.
    filter.replicas = if expected.is_empty() { vec![views::wire_replica_id(ReplicaId::default())] } else { expected };
    filter.with_new_replicas = true;
    Ok((request(filter), only_replica))
}

fn filter(arguments: &LogsArgs) -> LogFilter {
    LogFilter {
        since_unix_ms: arguments.since_unix_ms(),
        pattern: arguments.grep.clone().unwrap_or_default(),
        replicas: arguments.replica.iter().copied().map(views::wire_replica_id).collect(),
        with_new_replicas: false,
        access: arguments.access,
    }
}

fn request(tenant: String, app: String, filter: LogFilter, arguments: &LogsArgs) -> AppLogRequest {
    AppLogRequest {
        tenant,
        app,
        filter: Some(filter),
        follow: arguments.follow,
        tail_lines: arguments.tail,
        from: None,
    }
}

pub(super) async fn print_logs(logs: Vec<OpenLog>, arguments: &LogsArgs) -> Result<(), Failure> {
    let mut out = LinePrinter { arguments, printer: LogPrinter::default(), writer: Default::default(), is_empty: true };
    let is_incomplete = match arguments.follow {
        true => out.print_as_they_arrive(logs).await?,
        false => out.print_by_time(logs).await?,
    };
    let LinePrinter { mut printer, writer, is_empty, .. } = out;
    printer.print(writer.finish()).await?;
    printer.finish()?;
    if is_incomplete {
        return Err(Failure::new(FailureKind::Unreachable, "the log is incomplete")
            .hint("`bellows nodes` shows the state of each node"));
    }
    if is_empty && arguments.access {
        output::message!("No requests were found. They are logged only with `logs: {{access: true}}` in the app file.");
    } else if is_empty && !arguments.replica.is_empty() {
        output::message!("No lines were found. Check that the replica belongs to this app.");
    }
    Ok(())
}

/// All logs share one, so that an unfinished line of one app is ended before a line of another.
struct LinePrinter<'a> {
    arguments: &'a LogsArgs,
    printer: LogPrinter,
    writer: views::LogWriter,
    is_empty: bool,
}

impl LinePrinter<'_> {
    /// Returns whether a log is incomplete.
    async fn print_as_they_arrive(&mut self, logs: Vec<OpenLog>) -> Result<bool, Failure> {
        let read = |mut log: OpenLog| async move { (log.stream.next().await, log) };
        let mut reads: FuturesUnordered<_> = logs.into_iter().map(read).collect();
        let mut is_incomplete = false;
        while let Some((lines, log)) = reads.next().await {
            is_incomplete |= log.stream.is_incomplete;
            let Some(lines) = lines? else { continue };
            for line in lines {
                self.add(&line, &log).await?;
            }
            self.flush().await?;
            reads.push(read(log));
        }
        Ok(is_incomplete)
    }

    /// Prints the earliest line of all logs, until each has ended. Returns whether one is incomplete.
    async fn print_by_time(&mut self, mut logs: Vec<OpenLog>) -> Result<bool, Failure> {
        let mut is_incomplete = false;
        loop {
            while let Some(index) = logs.iter().position(|log| log.lines.is_empty()) {
                self.flush().await?;
                match logs[index].stream.next().await? {
                    Some(lines) => logs[index].lines = lines.into(),
                    None => is_incomplete |= logs.remove(index).stream.is_incomplete,
                }
            }
            let earliest = logs.iter_mut().min_by_key(|log| log.lines.front().map(|line| line.at_unix_ms));
            let Some(log) = earliest else { return Ok(is_incomplete) };
            if let Some(line) = log.lines.pop_front() {
                self.add(&line, log).await?;
            }
        }
    }

    async fn add(&mut self, line: &LogLine, log: &OpenLog) -> Result<(), Failure> {
        self.is_empty = false;
        if let Some(note) = views::log_note(line) {
            self.flush().await?;
            output::message!("warning: {note}");
            return Ok(());
        }
        let is_only_replica = log.only_replica.is_some() && line.replica == log.only_replica;
        let replica = !self.arguments.no_prefix && !is_only_replica;
        self.writer.add_as(log.label.as_deref(), line, views::LinePrefix { time: self.arguments.timestamps, replica });
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        self.printer.print(self.writer.take()).await
    }
}
