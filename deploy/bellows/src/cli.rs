//! All commands and the functions that run them.

#[cfg(all(test, feature = "server"))]
mod command_names;
mod help;
mod reference;
#[cfg(feature = "server")]
pub mod server;
mod unknown_command;

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::failure::Failure;
use crate::globals::Globals;
use crate::{execution, output, verbs};

const ABOUT: &str = "Bellows runs as many replicas of your apps as the load needs. It starts them within milliseconds on the least \
                     loaded servers and stops idle ones first.";

/// The headings of `--help` and of the command reference. A new command needs its name here, a variant of [`Command`], and an arm in [`dispatch`].
/// A command that needs a Linux server has its variant and its arm in `server`.
const GROUPS: &[help::CommandGroup] = &[
    (
        "Deploy apps",
        &[
            "apply", "diff", "wait", "get", "history", "promote", "rollback", "restart", "rm", "project", "import",
            "schema",
        ],
    ),
    ("Scale apps and run jobs", &["scale", "metric", "run", "job"]),
    ("See what is running", &["status", "apps", "replicas", "nodes", "top", "stats", "dashboard"]),
    ("Find out why", &["explain", "logs", "events", "doctor"]),
    ("Work with a replica", &["exec", "cp", "port-forward", "freeze", "thaw", "kill"]),
    ("Manage images and data", &["image", "registry", "secret", "volume", "operation"]),
    ("Set up a cluster", &["dev", "install", "uninstall", "controller", "agent", "token", "settings"]),
    ("Maintain nodes", &["cordon", "drain", "uncordon", "shutdown-notice", "node", "rebalance", "pool"]),
    ("Maintain controllers and recover", &["member", "backup", "restore", "orphan"]),
    ("Control access", &["context", "whoami", "tenant", "user", "api-token", "quota", "audit"]),
    ("Test and measure", &["demo-burst", "local", "sim", "bench"]),
    ("Use with other tools", &["completions", "man", "oci"]),
];

/// Controllers recognise a client-only file by the text in parentheses, so the full executable must not contain it.
const VERSION: &str = if cfg!(feature = "server") {
    env!("CARGO_PKG_VERSION")
} else {
    concat!(env!("CARGO_PKG_VERSION"), " (client only)")
};

const FIRST_STEP: &str = if cfg!(feature = "server") {
    "bellows dev --demo                     start a cluster on this machine, with a demo app"
} else {
    "bellows context add NAME FILE          save the credential that your cluster's admin gave you"
};

const AFTER: &str = "\
  bellows apply -f web.yaml --wait       create an app and wait until it is ready
  bellows scale web 50 --wait            set its number of replicas
  bellows explain web                    show why it has this many replicas, and where

Exit codes:
  0  success
  1  the operation was rejected or failed
  2  the command line or an input file is invalid; nothing was sent
  3  a controller, its quorum or a node's agent cannot be reached; the message says which
  4  --timeout expired; the change stays in effect
  5  there is no such app, replica, node, image or file
`bellows exec` exits with the code of its program; see its --help.

For scripts, --output json prints one JSON document on stdout (events: one for each line; logs: raw bytes). Field names are stable \
and listed in each command's --help. Durations end in _ms, sizes in _bytes, fractions in _permille, points in time in _unix_ms. An \
error is a JSON document on stderr:
{\"error\": {\"kind\", \"code\", \"exit_code\", \"message\", \"mend\": [], \"problems\": [{\"file\", \"line\", \"column\", \"field\", \"message\"}]}}";

#[derive(Parser, Debug)]
#[command(name = "bellows", version = VERSION, about = ABOUT, propagate_version = false, max_term_width = 120)]
#[command(after_help = format!("Getting started:\n  {FIRST_STEP}\n  {AFTER}"))]
pub struct Cli {
    #[command(flatten)]
    globals: Globals,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    #[cfg(feature = "server")]
    #[command(flatten)]
    Server(server::ServerCommand),
    Apply(verbs::apply::ApplyArgs),
    Scale(verbs::scale::ScaleArgs),
    /// Push values on which apps scale
    #[command(subcommand)]
    Metric(verbs::metric::MetricCommand),
    Diff(verbs::apply::DiffArgs),
    Import(verbs::import::ImportArgs),
    #[command(flatten)]
    Revisions(verbs::revisions::RevisionCommand),
    Top(verbs::top::TopArgs),
    Apps(verbs::apps::AppsArgs),
    Replicas(verbs::replicas::ReplicasArgs),
    Nodes(verbs::nodes::NodesArgs),
    Logs(verbs::logs::LogsArgs),
    Exec(verbs::exec::ExecArgs),
    Run(verbs::run::RunOnceArgs),
    /// List, read and stop the runs of jobs and commands
    #[command(subcommand)]
    Job(verbs::job::JobCommand),
    Cp(verbs::cp::CpArgs),
    PortForward(verbs::port_forward::PortForwardArgs),
    Stats(verbs::stats::StatsArgs),
    Freeze(verbs::freeze::FreezeArgs),
    Thaw(verbs::freeze::ThawArgs),
    Events(verbs::events::EventsArgs),
    Explain(verbs::explain::ExplainArgs),
    Rm(verbs::rm::RmArgs),
    Kill(verbs::kill::KillReplicaArgs),
    Drain(verbs::node_state::DrainArgs),
    Cordon(verbs::node_state::CordonArgs),
    Uncordon(verbs::node_state::UncordonArgs),
    Rebalance(verbs::rebalance::RebalanceArgs),
    /// Show the node pools, which add and delete servers
    #[command(subcommand, after_help = verbs::pool::AFTER)]
    Pool(verbs::pool::PoolCommand),
    /// Remove nodes
    #[command(subcommand)]
    Node(NodeCommand),
    Token(verbs::token::TokenArgs),
    #[command(flatten)]
    Access(verbs::access::AccessCommand),
    /// Pull, load, list and remove images
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage credentials and settings of image registries
    #[command(subcommand)]
    Registry(verbs::registry::RegistryCommand),
    /// List, remove and replace controllers
    #[command(subcommand)]
    Member(verbs::member::MemberCommand),
    /// Show and change the cluster's settings
    #[command(subcommand)]
    Settings(verbs::settings::SettingsCommand),
    Backup(verbs::recovery::BackupArgs),
    Restore(verbs::recovery::RestoreArgs),
    /// Stop, start, remove and read the logs of all apps of a project
    #[command(subcommand)]
    Project(verbs::project::ProjectCommand),
    /// Store passwords and keys for apps
    #[command(subcommand)]
    Secret(verbs::secret::SecretCommand),
    /// List, fill, save, move and remove the data of apps
    #[command(subcommand)]
    Volume(verbs::volume::VolumeCommand),
    /// List, wait for and cancel moves, restores and other work of several steps
    #[command(subcommand)]
    Operation(verbs::operation::OperationCommand),
    /// List, adopt and remove what nodes have and the cluster's state lacks
    #[command(subcommand)]
    Orphan(verbs::orphan::OrphanCommand),
    /// Switch between clusters
    #[command(subcommand)]
    Context(verbs::context::ContextCommand),
    Dashboard(verbs::dashboard::DashboardArgs),
    Doctor(verbs::doctor::DoctorArgs),
    Status(verbs::status::StatusArgs),
    Completions(verbs::completions::CompletionsArgs),
    /// Write the man pages of all commands
    #[command(after_help = "Example:\n  bellows man /usr/local/share/man/man1")]
    Man {
        /// Folder for the pages
        folder: std::path::PathBuf,
    },
    Schema(verbs::schema::SchemaArgs),
    // Prints docs/reference/commands.md.
    #[command(name = "command-reference", hide = true)]
    Reference,
}

#[derive(Subcommand, Debug)]
enum NodeCommand {
    Rm(verbs::node_rm::NodeRmArgs),
}

#[derive(Subcommand, Debug)]
enum ImageCommand {
    Pull(verbs::image_pull::ImagePullArgs),
    Build(verbs::image_build::ImageBuildArgs),
    Load(verbs::image_load::ImageLoadArgs),
    Ls(verbs::image_ls::ImageLsArgs),
    Inspect(verbs::image_inspect::ImageInspectArgs),
    Rm(verbs::image_rm::ImageRmArgs),
    Prune(verbs::image_stores::ImagePruneArgs),
    Verify(verbs::image_stores::ImageVerifyArgs),
}

/// Parses the command line and runs the command.
pub fn run() -> ExitCode {
    #[cfg(whole)]
    if let Err(error) = bellows_runtime::resolver::by_files_and_dns() {
        return Failure::from_error(&error).report(wants_json());
    }
    let mut cli = match parse() {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&error),
    };
    crate::connection::select_tenant(&mut cli.globals);
    let json = cli.globals.json();
    match dispatch(cli.command, &cli.globals) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(json),
    }
}

fn parse() -> Result<Cli, clap::Error> {
    let matches = Cli::command().try_get_matches()?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    cli.globals
        .choose_cluster(&matches)
        .map_err(|message| Cli::command().error(ErrorKind::ArgumentConflict, message))?;
    Ok(cli)
}

/// Also prints `--help` and `--version`, which clap returns as errors.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    let arguments = arguments();
    if let Some(failure) = unknown_command::failure(error, Cli::command(), GROUPS, &arguments) {
        return failure.report(wants_json());
    }
    // clap quotes arguments as they are, and the shell may have taken them from file names.
    let needs_escapes = arguments.iter().any(|argument| output::escape::text(argument) != *argument);
    if error.use_stderr() && (wants_json() || needs_escapes) {
        return Failure::from_clap(error).report(wants_json());
    }
    // Laying out the groups takes time, so only a command line that asks for help is parsed again with them.
    let grouped = || help::grouped(Cli::command(), GROUPS);
    let help = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            grouped().try_get_matches().err()
        }
        // clap takes a variable such as $BELLOWS_CREDENTIAL for an argument, and would then print no help.
        ErrorKind::MissingSubcommand => grouped().mut_args(|argument| argument.env(None)).try_get_matches().err(),
        _ => None,
    };
    help.as_ref().unwrap_or(error).exit()
}

fn arguments() -> Vec<String> {
    std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect()
}

/// Searches the arguments for `--output json`, for a command line that cannot be parsed.
fn wants_json() -> bool {
    let arguments = arguments();
    let is_pair =
        |pair: &[String]| matches!(pair, [flag, value] if (flag == "--output" || flag == "-o") && value == "json");
    arguments.windows(2).any(is_pair)
        || arguments.iter().any(|argument| matches!(argument.as_str(), "--output=json" | "-ojson" | "-o=json"))
}

fn dispatch(command: Command, globals: &Globals) -> Result<(), Failure> {
    use execution::client;
    match command {
        #[cfg(feature = "server")]
        Command::Server(command) => server::dispatch(command, Cli::command, globals),
        Command::Apply(arguments) => client(verbs::apply::run(arguments, globals)),
        Command::Scale(arguments) => client(verbs::scale::run(arguments, globals)),
        Command::Apps(arguments) => client(verbs::apps::run(arguments, globals)),
        Command::Replicas(arguments) => client(verbs::replicas::run(arguments, globals)),
        Command::Nodes(arguments) => client(verbs::nodes::run(arguments, globals)),
        Command::Logs(arguments) => client(verbs::logs::run(arguments, globals)),
        Command::Exec(arguments) => client(verbs::exec::run(arguments, globals)),
        Command::Run(arguments) => client(verbs::run::run(arguments, globals)),
        Command::Job(command) => client(verbs::job::run(command, globals)),
        Command::Stats(arguments) => client(verbs::stats::run(arguments, globals)),
        Command::Freeze(arguments) => client(verbs::freeze::freeze(arguments, globals)),
        Command::Thaw(arguments) => client(verbs::freeze::thaw(arguments, globals)),
        Command::Cp(arguments) => client(verbs::cp::run(arguments, globals)),
        Command::PortForward(arguments) => client(verbs::port_forward::run(arguments, globals)),
        Command::Events(arguments) => client(verbs::events::run(arguments, globals)),
        Command::Explain(arguments) => client(verbs::explain::run(arguments, globals)),
        Command::Rm(arguments) => client(verbs::rm::run(arguments, globals)),
        Command::Kill(arguments) => client(verbs::kill::run(arguments, globals)),
        Command::Drain(arguments) => client(verbs::node_state::drain(arguments, globals)),
        Command::Cordon(arguments) => client(verbs::node_state::cordon(arguments, globals)),
        Command::Uncordon(arguments) => client(verbs::node_state::uncordon(arguments, globals)),
        Command::Node(NodeCommand::Rm(arguments)) => client(verbs::node_rm::run(arguments, globals)),
        Command::Token(arguments) => client(verbs::token::run(arguments, globals)),
        Command::Access(command) => client(verbs::access::run(command, globals)),
        Command::Image(command) => client(run_image_command(command, globals)),
        Command::Registry(command) => client(verbs::registry::run(command, globals)),
        Command::Member(command) => client(verbs::member::run(command, globals)),
        Command::Settings(command) => client(verbs::settings::run(command, globals)),
        Command::Backup(arguments) => client(verbs::recovery::backup(arguments, globals)),
        Command::Restore(arguments) => verbs::recovery::restore(arguments, globals),
        Command::Secret(command) => client(verbs::secret::run(command, globals)),
        Command::Project(command) => client(verbs::project::run(command, globals)),
        Command::Volume(command) => client(verbs::volume::run(command, globals)),
        Command::Operation(command) => client(verbs::operation::run(command, globals)),
        Command::Metric(command) => client(verbs::metric::run(command, globals)),
        Command::Rebalance(arguments) => client(verbs::rebalance::run(arguments, globals)),
        Command::Pool(command) => client(verbs::pool::run(command, globals)),
        Command::Orphan(command) => client(verbs::orphan::run(command, globals)),
        Command::Revisions(command) => client(verbs::revisions::run(command, globals)),
        Command::Top(arguments) => client(verbs::top::run(arguments, globals)),
        Command::Doctor(arguments) => client(verbs::doctor::run(arguments, globals)),
        Command::Diff(arguments) => client(verbs::apply::diff(arguments, globals)),
        Command::Dashboard(_) => client(verbs::dashboard::run(globals)),
        Command::Context(command) => verbs::context::run(command, globals),
        Command::Man { folder } => Ok(write_man_pages(&folder)?),
        Command::Status(arguments) => client(verbs::status::run(arguments, globals)),
        Command::Completions(arguments) => verbs::completions::run(arguments, &mut Cli::command()),
        Command::Import(arguments) => verbs::import::run(&arguments, globals),
        Command::Schema(arguments) => verbs::schema::run(arguments, globals),
        Command::Reference => output::text(&reference::page(Cli::command(), GROUPS)),
    }
}

fn write_man_pages(folder: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    clap_mangen::generate_to(Cli::command(), folder)
}

async fn run_image_command(command: ImageCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        ImageCommand::Build(arguments) => verbs::image_build::run(arguments, globals).await,
        ImageCommand::Load(arguments) => verbs::image_load::run(arguments, globals).await,
        ImageCommand::Ls(arguments) => verbs::image_ls::run(arguments, globals).await,
        ImageCommand::Rm(arguments) => verbs::image_rm::run(arguments, globals).await,
        ImageCommand::Pull(arguments) => verbs::image_pull::run(arguments, globals).await,
        ImageCommand::Inspect(arguments) => verbs::image_inspect::run(arguments, globals).await,
        ImageCommand::Prune(_) => verbs::image_stores::prune(globals).await,
        ImageCommand::Verify(_) => verbs::image_stores::verify(globals).await,
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let root = Cli::command();
        let mut commands: Vec<_> = help::visible_subcommands(&root).map(clap::Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped, "GROUPS in cli.rs must name each command once");
    }
}
