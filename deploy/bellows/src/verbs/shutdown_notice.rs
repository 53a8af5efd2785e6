//! `bellows shutdown-notice`: has this server's node drained before the server shuts down.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bellows_agent::{ShutdownFiles, StateError};
use bellows_types::reason::count;
use bellows_types::report::ShutdownProgress;
use clap::Args;
use serde_json::json;

use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::{execution, output, service_manager, units};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A system shutdown goes on when no leader has answered for this long. An election and a new session take less.
const LONGEST_SILENCE: Duration = Duration::from_secs(10);

/// The node gets no replicas during the notice, so a longer one is most likely a mistake.
const LONGEST_NOTICE: Duration = Duration::from_secs(86_400);

const AFTER: &str = "\
Run it as root on the node; it needs no credential. The leader drains the node and starts all replacements at once. A replica that is still \
there stops early enough for its `stop_grace`. Replicas with volumes stay. The command waits until the others are gone, or the time is up.

The notice holds until the server boots again. The installed service runs this command when the system shuts down.

Examples:
  bellows shutdown-notice --in 120s      the cloud takes this spot server back in two minutes
  bellows shutdown-notice --cancel       the server stays after all

JSON: {replicas_left}. With --cancel: {cancelled}";

/// Drain this server's node, because the server is about to shut down
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ShutdownNoticeArgs {
    /// Time until the server shuts down, at most 24h. An earlier notice with less time left still holds
    #[arg(long = "in", value_name = "DURATION", default_value = "60s", value_parser = notice_time)]
    within: Duration,

    /// The agent's state folder
    #[arg(long, value_name = "FOLDER", default_value = "/var/lib/bellows/agent")]
    state: PathBuf,

    /// Withdraw the notice, so that the node has its earlier state again
    #[arg(long, conflicts_with_all = ["within", "if_system_stops"])]
    cancel: bool,

    /// For `ExecStop=` of a systemd unit: do nothing unless the system shuts down, and wait only while replicas can move
    #[arg(long)]
    if_system_stops: bool,
}

fn notice_time(text: &str) -> Result<Duration, String> {
    let time = Duration::from_millis(units::duration_ms(text)?);
    let is_possible = (Duration::from_secs(1)..=LONGEST_NOTICE).contains(&time);
    is_possible.then_some(time).ok_or_else(|| "expected 1s to 24h, for example 120s".to_owned())
}

pub async fn run(arguments: ShutdownNoticeArgs, globals: &Globals) -> Result<(), Failure> {
    if arguments.if_system_stops && !service_manager::is_system_stopping()? {
        return output::result(globals, &json!({ "replicas_left": null }), "no drain: the system does not shut down");
    }
    execution::require_root("`bellows shutdown-notice`")?;
    let files = ShutdownFiles::find(&arguments.state).map_err(state_failure)?.ok_or_else(|| {
        Failure::not_found(format!("{} is not the state folder of an agent", arguments.state.display()))
            .hint("run this command on the node, with the --state of its agent")
    })?;
    if arguments.cancel {
        let cancelled = files.cancel().map_err(state_failure)?;
        let text = if cancelled { "the shutdown notice is cancelled" } else { "there is no shutdown notice" };
        return output::result(globals, &json!({ "cancelled": cancelled }), text);
    }

    let time_left = files.announce(arguments.within).map_err(state_failure)?;
    if arguments.if_system_stops {
        service_manager::extend_timeout(time_left + LONGEST_SILENCE);
    }
    let left = wait(&files, arguments.if_system_stops).await?.replicas;
    let text = match left {
        0 => "the node is drained".to_owned(),
        _ => format!("the node is drained, except for {} that no other node can take", replicas(left)),
    };
    output::result(globals, &json!({ "replicas_left": left }), &text)
}

/// With `delays_shutdown`, it also ends when waiting cannot help.
async fn wait(files: &ShutdownFiles, delays_shutdown: bool) -> Result<ShutdownProgress, Failure> {
    let (began, mut interval) = (Instant::now(), tokio::time::interval(POLL_INTERVAL));
    let (mut heard, mut latest) = (began, None);
    loop {
        interval.tick().await;
        // An older answer may belong to a notice that was cancelled.
        if let Some((progress, age)) =
            files.progress().map_err(state_failure)?.filter(|(_, age)| *age < began.elapsed())
        {
            let hopeless = if delays_shutdown { progress.without_capacity } else { 0 };
            if progress.replicas <= hopeless {
                return Ok(progress);
            }
            (heard, latest) = (Instant::now() - age, Some(progress));
        }

        let time_left = files.time_left().map_err(state_failure)?;
        let time_left = time_left.ok_or_else(|| Failure::failed("the shutdown notice was cancelled"))?;
        let is_silent = heard.elapsed() >= LONGEST_SILENCE;
        match latest {
            _ if is_silent && (delays_shutdown || time_left.is_zero()) => return Err(no_answer()),
            Some(progress) if time_left.is_zero() => return Err(not_empty(progress)),
            // Even an overdue notice waits for the first answer, because the node may be empty already.
            _ => {}
        }
    }
}

fn no_answer() -> Failure {
    Failure::new(FailureKind::Unreachable, "no controller reports on the drain of this node")
        .hint("check that the agent runs and reaches a leader")
        .hint("the notice still holds; `bellows shutdown-notice --cancel` withdraws it")
}

fn not_empty(progress: ShutdownProgress) -> Failure {
    Failure::new(
        FailureKind::TimedOut,
        format!("the time is up, and the node still runs {}", replicas(progress.replicas)),
    )
    .hint("give a notice of at least twice the longest `stop_grace` of the node's apps")
}

fn replicas(number: u32) -> String {
    count(number, "replica", "replicas")
}

fn state_failure(error: StateError) -> Failure {
    Failure::from_error(&error)
}
