//! `bellows job`, and following a run in other commands.

use std::time::{Duration, Instant};

use bellows_cli::log_stream::{LogPrinter, LogStream};
use bellows_proto::operator::{ListRunsRequest, LogsRequest, Run, StopRunRequest};
use bellows_proto::types::ReplicaId;
use bellows_proto::types::ended::Exit;
use clap::Subcommand;

use super::exec::{self, FAILED};
use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output::{self, views};
use crate::tenant_scope::{TenantFlags, TenantScope, of_subject};
use crate::units;

const FIRST_POLL: Duration = Duration::from_millis(10);
const SLOWEST_POLL: Duration = Duration::from_millis(500);
/// A wait that lasts longer is explained.
const QUIET_FOR: Duration = Duration::from_secs(1);
/// The run outlives its leader, so the wait outlasts an election or a restart.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Subcommand, Debug)]
pub enum JobCommand {
    /// List the runs that have not finished, and the last 50 others of each app
    #[command(
        after_help = "Columns: TOOK counts from REQUESTED until the run finishes. It includes waiting for capacity, quota or an image, and the pauses between attempts.\n\n\
        Example:\n  bellows job ls nightly\n\n\
        JSON: a list of {run, app, tenant, revision, trigger, by, state, detail, attempts, exit_code, replica, created_unix_ms, ended_unix_ms}"
    )]
    Ls {
        /// Only the runs of this app
        #[arg(conflicts_with = "all_tenants")]
        app: Option<String>,
        #[command(flatten)]
        tenants: TenantFlags,
    },
    /// Show the output of a run's latest attempt
    #[command(
        after_help = "Example:\n  bellows job logs 7\n\nThe output is exactly what the program wrote, also with --output json."
    )]
    Logs {
        /// The run's number
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        run: u32,
        /// Continue until the run has finished, and exit as `bellows run` does
        #[arg(short, long)]
        follow: bool,
    },
    /// Stop a run, without further attempts
    #[command(after_help = "Example:\n  bellows job stop 7\n\nJSON: one entry of `bellows job ls`")]
    Stop {
        /// The run's number
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        run: u32,
    },
}

pub async fn run(command: JobCommand, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let tenant = globals.tenant.clone();
    match command {
        JobCommand::Ls { app, tenants } => {
            let scope = if app.is_some() {
                TenantScope::of(&tenant)
            } else {
                tenants.or_current(&mut connection, globals).await?
            };
            let request = ListRunsRequest {
                tenant: scope.requested(),
                app: app.unwrap_or_default(),
                id: 0,
                all_tenants: scope.is_all(),
            };
            let runs = connection.call(async |client| client.list_runs(request.clone()).await).await?.runs;
            print_list(&runs, &request.app, &scope, globals)
        }
        JobCommand::Logs { run, follow: true } => RunHandle { connection, tenant, id: run }.follow().await,
        JobCommand::Logs { run, follow: false } => {
            let mut handle = RunHandle { connection, tenant, id: run };
            let found = handle.find().await?;
            let no_output = || {
                Failure::not_found(format!("run {run} has not started a program ({}: {})", found.state, found.detail))
            };
            print_log(handle.connection, found.replica.ok_or_else(no_output)?, false).await
        }
        JobCommand::Stop { run } => {
            let mut handle = RunHandle { connection, tenant, id: run };
            handle.stop(None).await?;
            let ended = handle.until(|_| false).await?;
            output::result(
                globals,
                &views::RunView::from(&ended),
                &format!("run {run} of {} {}", ended.app, ended.state),
            )
        }
    }
}

pub struct RunHandle {
    pub connection: Connection,
    pub tenant: String,
    pub id: u32,
}

impl RunHandle {
    async fn find(&mut self) -> Result<Run, Failure> {
        let request = ListRunsRequest { tenant: self.tenant.clone(), id: self.id, ..Default::default() };
        let found = self.connection.call(async |client| client.list_runs(request.clone()).await).await?.runs.pop();
        let unknown = || Failure::not_found(format!("there is no run {}, or its app was removed", self.id));
        found.ok_or_else(|| unknown().hint("`bellows job ls` lists them"))
    }

    pub async fn stop(&mut self, exit_code: Option<u8>) -> Result<(), Failure> {
        let request = StopRunRequest { tenant: self.tenant.clone(), id: self.id, exit_code: exit_code.map(i32::from) };
        self.connection.call(async |client| client.stop_run(request.clone()).await).await.map(drop)
    }

    /// Returns the run when it has ended or `is_reached` accepts it. Says on stderr what a run is waiting for.
    pub async fn until(&mut self, is_reached: impl Fn(&Run) -> bool) -> Result<Run, Failure> {
        let started = Instant::now();
        let mut answered = started;
        let mut pause = FIRST_POLL;
        let mut told = String::new();
        loop {
            match self.find().await {
                Ok(run) if run.ended_unix_ms.is_some() || is_reached(&run) => return Ok(run),
                Ok(run) => {
                    answered = Instant::now();
                    let cause = run.detail.replace(|c: char| c.is_ascii_digit(), "");
                    if run.state == "waiting" && started.elapsed() > QUIET_FOR && cause != told {
                        output::message!("run {}: {}", run.id, run.detail);
                        told = cause;
                    }
                }
                Err(failure) if failure.kind() != FailureKind::Unreachable => return Err(failure),
                Err(_) if answered.elapsed() < UNREACHABLE_TIMEOUT => {}
                Err(failure) => {
                    return Err(
                        failure.hint(format!("the run goes on; `bellows job logs {} --follow` waits for it", self.id))
                    );
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 3 / 2).min(SLOWEST_POLL);
        }
    }

    /// Prints the output of each attempt, and exits as the last one did.
    pub async fn follow(&mut self) -> Result<(), Failure> {
        let mut printed = None;
        let mut lost = None;
        loop {
            // A new leader names no replica, or an earlier one, until the node has reported.
            let newer = move |run: &Run| run.replica.filter(|replica| Some(start_order(replica)) > printed);
            let run = self.until(|run| newer(run).is_some()).await.map_err(|failure| failure.with_exit_code(FAILED))?;
            let Some(replica) = newer(&run) else { return exit_as(&run).and(lost.map_or(Ok(()), Err)) };
            printed = Some(start_order(&replica));
            let log = print_log(self.connection.clone(), replica, true);
            tokio::select! {
                result = log => if let Err(failure) = result {
                    output::message!("warning: the output of run {} is incomplete: {}", run.id, failure.message());
                    lost = (!failure.is_denied).then(|| incomplete_output(run.id));
                },
                result = self.until_given_up(replica) => result.map_err(|failure| failure.with_exit_code(FAILED))?,
            }
        }
    }

    /// Returns only if the replica's node may be gone, because then its log never ends.
    async fn until_given_up(&mut self, replica: ReplicaId) -> Result<(), Failure> {
        let is_replaced = |run: &Run| run.replica.is_some_and(|other| start_order(&other) > start_order(&replica));
        let run = self.until(is_replaced).await?;
        let is_unknown = run.exit.as_ref().is_some_and(|ended| matches!(ended.exit, Some(Exit::Unknown(_))));
        if is_unknown || is_replaced(&run) { Ok(()) } else { std::future::pending().await }
    }
}

fn incomplete_output(run: u32) -> Failure {
    Failure::failed(format!("run {run} succeeded, but some of its output is missing"))
        .hint("use `bellows run -i` for dumps and other data")
        .with_exit_code(FAILED)
}

/// Later replicas compare as greater.
fn start_order(replica: &ReplicaId) -> (u64, u64, u64) {
    let fence = replica.fence.unwrap_or_default();
    (fence.incarnation, fence.term, replica.counter)
}

async fn print_log(connection: Connection, replica: ReplicaId, follow: bool) -> Result<(), Failure> {
    let request = LogsRequest { replica: Some(replica), follow, ..LogsRequest::default() };
    let mut stream = LogStream::open(connection, request).await?;
    let mut printer = LogPrinter::default();
    while let Some(data) = stream.next().await? {
        printer.print(data).await?;
    }
    printer.finish()?;
    if follow && stream.has_gap { Err(Failure::failed("its log was overwritten before it was read")) } else { Ok(()) }
}

/// Adds a message only if Bellows knows more than the exit code.
pub fn exit_as(run: &Run) -> Result<(), Failure> {
    match views::exit_code(run) {
        _ if run.state == "succeeded" => Ok(()),
        Some(code) if run.detail == bellows_types::ExitStatus::Code(code.into()).to_string() => exec::exit_with(code),
        code => {
            let message = format!("run {} of {} {}: {}", run.id, run.app, run.state, run.detail);
            Err(Failure::failed(message).with_exit_code(code.unwrap_or(FAILED)))
        }
    }
}

fn print_list(runs: &[Run], app: &str, scope: &TenantScope, globals: &Globals) -> Result<(), Failure> {
    if globals.json() {
        return output::json(&runs.iter().map(views::RunView::from).collect::<Vec<_>>());
    }
    let mut table = scope.table(&[">RUN", "APP", "TRIGGER", "STATE", "REQUESTED", ">TOOK", ">ATTEMPTS", "DETAIL"]);
    for run in runs {
        table.row(scope.cells(
            &run.tenant,
            vec![
            run.id.to_string(),
            run.app.clone(),
            run.trigger.clone(),
            run.state.clone(),
            output::local_time(run.created_unix_ms),
            run.ended_unix_ms.map(|end| units::show_ms(end.saturating_sub(run.created_unix_ms))).unwrap_or_default(),
            run.attempts.to_string(),
            run.detail.clone(),
        ],
        ));
    }
    scope.print(
        &table,
        &of_subject("runs", app),
        "`bellows run APP -- COMMAND`, `kind: job` and `before_release` start them.",
    )
}
