//! `bellows run`.

use bellows_proto::operator::{Run, StartRunRequest};
use clap::Args;

use super::exec::{self, FAILED, ProgramFlags};
use super::job::{self, RunHandle};
use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::{output, units};

const AFTER: &str = "\
Examples:
  bellows run web -- python manage.py clearsessions   a command in a new container
  bellows run -it web -- sh                           a shell, also while the app crashes or has no replica
  bellows run -i db -- pg_dump -h db > dump.sql       with input, and with output and errors kept apart
  bellows run nightly --detach                        a job now, in the background

The container has the image, variables, secrets, files, mounted folders, shared volumes, limits and network of the app's newest revision. It gets no requests. \
Ctrl-C stops the run. Without -i and -t, the run goes on when the connection breaks, and its output and errors come from its log.

Exit codes:
  the program's own, or 128 + N if signal N killed it
  125  the run could not start, was stopped, its result is unknown, or some of its output is missing

JSON: with --detach, one entry of `bellows job ls`";

/// Run a command once with an app's image and settings, or run a job now
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct RunOnceArgs {
    /// Name of an app that was applied
    app: String,

    #[command(flatten)]
    options: ProgramFlags,

    /// Print the run's number instead of waiting for it
    #[arg(short, long, conflicts_with_all = ["stdin", "tty"])]
    detach: bool,

    /// Pass COMMAND as arguments to the app's entrypoint, as Docker does
    #[arg(long, requires = "command", conflicts_with_all = ["stdin", "tty"])]
    keep_entrypoint: bool,

    /// Stop the run this long after it has started; waiting for capacity does not count [default: the job's `deadline`, or never]
    #[arg(long, value_name = "DURATION", value_parser = units::duration_ms)]
    deadline: Option<u64>,

    /// The program and its arguments; a job needs none
    #[arg(last = true, value_name = "COMMAND", required_if_eq_any = [("stdin", "true"), ("tty", "true")])]
    command: Vec<String>,
}

impl RunOnceArgs {
    fn is_interactive(&self) -> bool {
        self.options.stdin || self.options.tty
    }
}

pub async fn run(arguments: RunOnceArgs, globals: &Globals) -> Result<(), Failure> {
    if !bellows_types::app::bounds::is_name(&arguments.app) {
        let message = format!("`bellows run` takes the name of an app, and {:?} is none", arguments.app);
        return Err(Failure::usage(message).hint(advice_for_image(&arguments.app)));
    }
    let failed = |failure: Failure| failure.with_exit_code(FAILED);
    let mut connection = Connection::open(globals).map_err(failed)?;
    let run = start(&mut connection, &arguments, globals).await.map_err(failed)?;
    if !run.notice.is_empty() {
        output::message!("note: {}", run.notice);
    }
    if arguments.detach {
        let text = format!("run {0} of {1} requested; `bellows job logs {0} --follow` waits for it", run.id, run.app);
        return output::result(globals, &output::views::RunView::from(&run), &text);
    }
    if !arguments.is_interactive() && !output::is_terminal() && output::stderr_is_terminal() {
        output::message!(
            "note: the output is the run's log, and includes its errors; add -i for exactly what the program writes"
        );
    }
    let mut handle = RunHandle { connection, tenant: run.tenant, id: run.id };
    let attached = async {
        if arguments.is_interactive() { interact(&mut handle, &arguments).await } else { handle.follow().await }
    };
    let code = tokio::select! {
        biased;
        code = exec::wait_for_signal() => code?,
        result = attached => return result,
    };
    handle
        .stop(None)
        .await
        .map_err(|failure| failed(failure.hint(format!("the run goes on; `bellows job stop {}` stops it", run.id))))?;
    exec::exit_with(code)
}

async fn start(connection: &mut Connection, arguments: &RunOnceArgs, globals: &Globals) -> Result<Run, Failure> {
    let mut request = StartRunRequest {
        tenant: globals.tenant.clone(),
        app: arguments.app.clone(),
        idempotency_key: connection::idempotency_key(),
        env: arguments.options.env.iter().cloned().collect(),
        user: arguments.options.user.clone().unwrap_or_default(),
        working_dir: arguments.options.workdir.clone().unwrap_or_default(),
        interactive: arguments.is_interactive(),
        deadline_ms: arguments.deadline,
        ..StartRunRequest::default()
    };
    let program = if arguments.keep_entrypoint { &mut request.args } else { &mut request.command };
    program.clone_from(&arguments.command);
    connection.call(async |client| client.start_run(request.clone()).await).await
}

/// Executes the command in the run's idle container, and reports its exit code as the run's result.
async fn interact(handle: &mut RunHandle, arguments: &RunOnceArgs) -> Result<(), Failure> {
    let run = handle.until(|run| run.replica.is_some()).await.map_err(|failure| failure.with_exit_code(FAILED))?;
    let Some(replica) = run.replica.filter(|_| run.ended_unix_ms.is_none()) else { return job::exit_as(&run) };
    let code = exec::attach(&mut handle.connection, replica, &arguments.command, &arguments.options).await;
    if let Err(failure) = handle.stop(code.as_ref().ok().copied()).await {
        output::message!("warning: the result of run {} is not recorded: {}", run.id, failure.message());
    }
    exec::exit_with(code?)
}

/// Shows how to start an image, which `docker run` does.
pub fn advice_for_image(image: &str) -> String {
    let base = image.rsplit('/').next().unwrap_or(image);
    let app = base.split([':', '@']).next().unwrap_or(base);
    format!(
        "to start {image}, load it with `docker save {image} | bellows image load -`, then run: \
         echo '{{name: {app}, image: \"{image}\"}}' | bellows apply --wait -f -"
    )
}
