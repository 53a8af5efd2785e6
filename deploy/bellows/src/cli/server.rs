//! The commands that need a Linux server. The client-only build lacks this module.

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use bellows_ingress::process::{HELPER_COMMAND, INGRESS_COMMAND};
use bellows_runtime::handle::LauncherCommand;
use clap::{Parser, Subcommand};

use crate::failure::Failure;
use crate::globals::Globals;
use crate::{demo, dev, execution, ingress, output, verbs};

/// Hidden command: the demo app, started inside its containers.
const DEMO: &str = "demo-app";

#[derive(Subcommand, Debug)]
pub(super) enum ServerCommand {
    Dev(dev::DevArgs),
    DemoBurst(verbs::demo_burst::DemoBurstArgs),
    Controller(verbs::controller::ControllerArgs),
    Agent(Box<verbs::agent::AgentArgs>),
    Install(verbs::install::InstallArgs),
    Uninstall(verbs::install::uninstall::UninstallArgs),
    ShutdownNotice(verbs::shutdown_notice::ShutdownNoticeArgs),
    /// Simulate a cluster in virtual time
    #[command(subcommand)]
    Sim(SimCommand),
    Bench(bellows_bench::Arguments),
    Local(verbs::local::LocalArgs),
    /// OCI runtime for podman and containerd (see `bellows oci --help`)
    ///
    /// Example: bellows oci run -b bundle c1
    // Dispatched in `run_before_parsing`, before threads exist. This entry is for --help and completions.
    #[command(disable_help_flag = true)]
    Oci {
        /// Arguments of the OCI runtime
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    // These hidden commands are dispatched in `run_before_parsing` too.
    #[command(name = "runtime-launcher", hide = true)]
    RuntimeLauncher,
    #[command(name = "demo-app", hide = true)]
    DemoApp(demo::DemoAppArgs),
    #[command(name = bellows_local::enter::HOLD, hide = true)]
    LocalHost,
    #[command(name = bellows_local::enter::ENTER, hide = true)]
    LocalEnter,
}

#[derive(Subcommand, Debug)]
pub(super) enum SimCommand {
    Chaos(verbs::sim_chaos::ChaosArgs),
    Replay(Box<verbs::sim_replay::ReplayArgs>),
}

#[derive(Parser)]
#[command(name = "demo-app")]
struct DemoCli {
    #[command(flatten)]
    arguments: demo::DemoAppArgs,
}

/// Runs `bellows demo-app`.
fn run_demo_app() -> ExitCode {
    let cli = DemoCli::parse_from(std::env::args_os().skip(1));
    match demo::run(cli.arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(false),
    }
}

/// Runs the OCI runtime or a hidden command, and returns `None` for all others. The process must have no threads yet.
pub fn run_before_parsing() -> Option<ExitCode> {
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Some(first) = verbs::oci::begins(&args) {
        return Some(verbs::oci::main(&args[first..]));
    }
    Some(match args.get(1).map(OsString::as_os_str).and_then(OsStr::to_str)? {
        LauncherCommand::SUBCOMMAND => std::process::exit(bellows_runtime::launch::launcher_main()),
        INGRESS_COMMAND => ingress::main(bellows_ingress::process::run_ingress),
        HELPER_COMMAND => ingress::main(bellows_ingress::process::run_socket_helper),
        DEMO => run_demo_app(),
        bellows_local::enter::HOLD => bellows_local::enter::hold_main(),
        bellows_local::enter::ENTER => bellows_local::enter::enter_main(),
        _ => return None,
    })
}

/// `root` returns the definition of the whole command line.
pub(super) fn dispatch(command: ServerCommand, root: fn() -> clap::Command, globals: &Globals) -> Result<(), Failure> {
    use execution::{client, server};
    match command {
        ServerCommand::Dev(arguments) => dev::run(arguments, globals),
        ServerCommand::DemoBurst(arguments) => client(verbs::demo_burst::run(arguments, globals)),
        ServerCommand::Controller(arguments) => server(verbs::controller::run(arguments, globals)),
        ServerCommand::Agent(arguments) if arguments.check => {
            verbs::agent_check::run(&arguments.check_config(), globals)
        }
        ServerCommand::Agent(arguments) => server(verbs::agent::run(*arguments, globals)),
        ServerCommand::Install(arguments) => verbs::install::run(arguments, root(), globals),
        ServerCommand::Uninstall(arguments) => verbs::install::uninstall::run(arguments, globals),
        ServerCommand::ShutdownNotice(arguments) => client(verbs::shutdown_notice::run(arguments, globals)),
        ServerCommand::Sim(SimCommand::Chaos(arguments)) => verbs::sim_chaos::run(arguments, globals),
        ServerCommand::Sim(SimCommand::Replay(arguments)) => verbs::sim_replay::run(&arguments, globals),
        ServerCommand::Bench(arguments) => run_benchmark(arguments, globals),
        ServerCommand::Local(arguments) => verbs::local::run(arguments, globals),
        ServerCommand::Oci { arguments } => Err(oci_not_first(&arguments)),
        ServerCommand::RuntimeLauncher
        | ServerCommand::DemoApp(_)
        | ServerCommand::LocalHost
        | ServerCommand::LocalEnter => Err(Failure::usage("this internal command must be the first argument")),
    }
}

fn run_benchmark(arguments: bellows_bench::Arguments, globals: &Globals) -> Result<(), Failure> {
    warn_if_unoptimised();
    bellows_bench::run(arguments, globals)
}

fn warn_if_unoptimised() {
    if cfg!(unoptimised) {
        output::message!(
            "warning: this executable is not optimised, so its figures say nothing about Bellows. Measure one from `cargo build --release`."
        );
    }
}

fn oci_not_first(arguments: &[OsString]) -> Failure {
    let command = arguments.first().map(|argument| argument.to_string_lossy().into_owned()).unwrap_or_default();
    Failure::usage(format!("`oci` must be the first argument: bellows oci {command} ..."))
}
