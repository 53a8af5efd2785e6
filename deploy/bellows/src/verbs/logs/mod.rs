//! `bellows logs`.

mod apps;
mod replicas;

use bellows_proto::operator::{ListReplicasRequest, Replica};
use bellows_types::{ReplicaId, log_pattern};
use clap::Args;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::{output, units};

const AFTER: &str = "\
Examples:
  bellows logs web --tail 20             the app's current replicas, each line prefixed with the replica's id
  bellows logs web --since 2h -t         also former replicas, merged by time, with the time of each line
  bellows logs web --grep '(?i)error'    search everything that is kept
  bellows logs web -f                    continue with new lines and new replicas, until Ctrl-C
  bellows logs web --access --tail 50    the last requests, if the app file has `logs: {access: true}`
  bellows logs 1-2-57 --previous         one replica's attempt before the current one: why it crashed

With -f, output continues across restarts of the app, the controller or an agent, without lost or repeated lines. It waits while an \
app has no replicas. A warning on stderr names what is missing: the lines of a node that does not answer, or those of an app that \
writes faster than they are read.

A pipe or a file gets exactly what the app wrote, also with --output json. A terminal gets control characters as text.";

/// Show the logs of an app or of a replica
#[derive(Args, Debug, Default)]
#[command(after_help = AFTER)]
pub struct LogsArgs {
    /// Replica id or app name
    #[arg(value_name = "REPLICA|APP", required = true)]
    subjects: Vec<String>,

    /// Continue with new lines
    #[arg(short, long)]
    follow: bool,

    /// Start with the last lines: of each replica, or of the whole app when its replicas are merged by time
    #[arg(long, value_name = "LINES")]
    tail: Option<u32>,

    /// Only lines that are newer than this, also those of replicas that no longer run
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    since: Option<u64>,

    /// Everything that is kept, also the lines of replicas that no longer run
    #[arg(short, long)]
    all: bool,

    /// Only lines that match this regular expression, also those of replicas that no longer run
    #[arg(long, value_name = "PATTERN", value_parser = pattern, allow_hyphen_values = true)]
    grep: Option<String>,

    /// Only lines of this replica of the app, also if it stopped long ago; can be repeated
    #[arg(long, value_name = "REPLICA")]
    replica: Vec<ReplicaId>,

    /// Show the app's HTTP requests instead of its output
    #[arg(long)]
    access: bool,

    /// Begin each line with its time in UTC
    #[arg(short, long)]
    timestamps: bool,

    /// Do not begin lines with the replica's id
    #[arg(long)]
    no_prefix: bool,

    /// Show the attempt before the current one
    #[arg(short, long, conflicts_with_all = ["follow", "all", "grep", "replica", "access", "timestamps"])]
    previous: bool,

    /// Lines begin with the app's name instead of the replica's id.
    #[arg(skip)]
    names_apps: bool,
}

#[derive(Args, Debug)]
pub struct ProjectLogFlags {
    /// Continue with new lines
    #[arg(short, long)]
    follow: bool,
    /// Start with the last lines of each app
    #[arg(long, value_name = "LINES")]
    tail: Option<u32>,
    /// Only lines that are newer than this
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    since: Option<u64>,
    /// Only lines that match this regular expression
    #[arg(long, value_name = "PATTERN", value_parser = pattern, allow_hyphen_values = true)]
    grep: Option<String>,
    /// Begin each line with its time in UTC
    #[arg(short, long)]
    timestamps: bool,
    /// Do not begin lines with the app's name
    #[arg(long)]
    no_prefix: bool,
}

/// Prints all that is kept of these apps.
pub async fn of_apps(
    mut connection: Connection,
    apps: Vec<String>,
    flags: ProjectLogFlags,
    globals: &Globals,
) -> Result<(), Failure> {
    let ProjectLogFlags { follow, tail, since, grep, timestamps, no_prefix } = flags;
    let selection = LogsArgs { subjects: apps, all: true, names_apps: true, ..LogsArgs::default() };
    let arguments = LogsArgs { follow, tail, since, grep, timestamps, no_prefix, ..selection };
    apps::print_logs(apps::open_logs(&mut connection, &arguments, globals).await?, &arguments).await
}

fn pattern(text: &str) -> Result<String, String> {
    log_pattern::compile(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

impl LogsArgs {
    fn since_unix_ms(&self) -> u64 {
        self.since.map_or(0, |since| output::now_unix_ms().saturating_sub(since))
    }

    /// Returns whether the replicas' own files cannot answer, or would lack the lines of other replicas.
    fn needs_app_log(&self) -> bool {
        let names_replica = self.subjects.iter().any(|subject| subject.parse::<ReplicaId>().is_ok());
        let spans_replicas = (self.follow || self.since.is_some()) && !self.previous && !names_replica;
        spans_replicas || self.all || self.grep.is_some() || !self.replica.is_empty() || self.access || self.timestamps
    }
}

pub async fn run(arguments: LogsArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    if arguments.needs_app_log() {
        let logs = apps::open_logs(&mut connection, &arguments, globals).await?;
        return apps::print_logs(logs, &arguments).await;
    }
    replicas::print_logs(connection, &arguments, globals).await
}

/// Returns the replicas that run, and the ended ones that the leader remembers. An empty `app` means all.
async fn known_replicas(connection: &mut Connection, app: &str, globals: &Globals) -> Result<Vec<Replica>, Failure> {
    let request =
        ListReplicasRequest { tenant: globals.tenant.clone(), app: app.to_owned(), ended: true, only_tenant: false };
    bellows_cli::requests::list_replicas(connection, request, |_| false).await
}
