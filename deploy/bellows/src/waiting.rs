//! `--wait`: waits until an app has settled at a generation.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bellows_proto::operator::{App, AwaitProgress, AwaitRequest, ListAppsRequest};
use futures_util::TryStreamExt;
use indicatif::{ProgressBar, ProgressStyle};

use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output::views::{self, WaitResult};
use crate::{output, units};

#[derive(clap::Args, Debug, Clone)]
pub struct WaitFlags {
    /// Wait until all wanted replicas are ready and surplus ones have stopped
    #[arg(long)]
    pub wait: bool,

    /// Limit for --wait. The change stays in effect when it expires
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = units::duration_ms, requires = "wait")]
    pub timeout: u64,
}

/// Delay before the first search for a problem, and between searches.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(2);

impl WaitFlags {
    /// Applies --timeout to the change itself too.
    pub fn limit(&self, connection: &mut Connection) {
        if self.wait {
            connection.set_response_timeout(Duration::from_millis(self.timeout));
        }
    }
}

#[derive(Default)]
pub struct WaitTarget<'a> {
    pub tenant: &'a str,
    pub app: &'a str,
    pub generation: u64,
    /// The wait fails if this revision is rolled back. 0: it goes on.
    pub revision: u32,
    /// The app must still be settled after [`CONFIRMATION_DELAY`].
    pub confirm: bool,
    /// Set for an app that was removed. A new leader does not know its name, and another app may take that.
    pub removed_id: Option<u32>,
}

/// An app without a port or a check is ready as soon as it runs, even if it exits at once.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(100);

/// Returns when the app has settled. `started` is when the change was sent.
pub async fn until_settled(
    connection: &mut Connection,
    target: &WaitTarget<'_>,
    flags: &WaitFlags,
    globals: &Globals,
    started: Instant,
) -> Result<WaitResult, Failure> {
    let bar = output::progress_bar(globals.json());
    let style = ProgressStyle::with_template("{prefix} [{bar:30}] {pos}/{len} ready, {elapsed_precise} {msg}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    output::set_bar_prefix(&bar, target.app);
    let (mut last, mut problem) = (None, None);
    let mut other_connection = connection.clone();
    let settled = follow_progress(connection, target, &bar, &mut last);
    let problems = report_problems(
        &mut other_connection,
        std::slice::from_ref(target),
        &bar,
        globals.json(),
        std::slice::from_mut(&mut problem),
    );
    let left = Duration::from_millis(flags.timeout).saturating_sub(started.elapsed());
    let outcome = tokio::select! {
        settled = settled => Some(settled),
        () = problems => None,
        () = tokio::time::sleep(left) => None,
    };
    bar.finish_and_clear();
    match outcome {
        Some(settled) => settled.map(|progress| result(&progress, started)),
        None => Err(timed_out(target, flags, last.as_ref(), problem)),
    }
}

/// Streams that are open at once. Controllers allow 200 on a connection.
pub const MAX_STREAMS: usize = 128;
/// Apps that a timeout names.
const MAX_NAMED: usize = 5;

/// Waits for all apps together, so that one may depend on another, and the first rollback ends the wait.
pub async fn until_all_settled(
    connection: &mut Connection,
    targets: &[WaitTarget<'_>],
    flags: &WaitFlags,
    globals: &Globals,
    started: Instant,
) -> Result<Vec<WaitResult>, Failure> {
    if let [only] = targets {
        return Ok(vec![until_settled(connection, only, flags, globals, started).await?]);
    }
    let bar = output::progress_bar(globals.json());
    let style = ProgressStyle::with_template("[{bar:30}] {pos}/{len} apps, {elapsed_precise}");
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.set_length(targets.len() as u64);
    let (mut last, mut results, mut problems) =
        (vec![None; targets.len()], vec![None; targets.len()], vec![None; targets.len()]);
    let waits = targets.iter().zip(&mut last).zip(&mut results).map(|((target, last), settled)| {
        let (mut connection, bar) = (connection.clone(), &bar);
        Ok(async move {
            *settled =
                Some(result(&follow_progress(&mut connection, target, &ProgressBar::hidden(), last).await?, started));
            bar.inc(1);
            Ok::<(), Failure>(())
        })
    });
    let all = futures_util::stream::iter(waits).try_buffer_unordered(MAX_STREAMS).try_collect::<()>();
    let mut other_connection = connection.clone();
    let outcome = tokio::select! {
        settled = all => settled,
        () = report_problems(&mut other_connection, targets, &bar, globals.json(), &mut problems) => Ok(()),
        () = tokio::time::sleep(Duration::from_millis(flags.timeout).saturating_sub(started.elapsed())) => Ok(()),
    };
    bar.finish_and_clear();
    outcome?;
    let unsettled: Vec<usize> = (0..targets.len()).filter(|index| results[*index].is_none()).collect();
    let Some((&first, others)) = unsettled.split_first() else { return Ok(results.into_iter().flatten().collect()) };
    let failure = timed_out(&targets[first], flags, last[first].as_ref(), problems[first].take());
    let names: Vec<&str> = others.iter().take(MAX_NAMED).map(|index| targets[*index].app).collect();
    let hint = format!("{} more have not settled either, such as {}", others.len(), names.join(", "));
    Err(if others.is_empty() { failure } else { failure.hint(hint) })
}

/// Prints why apps are not ready, again when the cause changes. Never returns.
async fn report_problems(
    connection: &mut Connection,
    targets: &[WaitTarget<'_>],
    bar: &ProgressBar,
    json: bool,
    problems: &mut [Option<String>],
) {
    let without_numbers = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    loop {
        tokio::time::sleep(DIAGNOSIS_INTERVAL).await;
        // An error also ends the wait itself, which reports it.
        let Ok(mut all) = find_problems(connection).await else { continue };
        for (target, problem) in targets.iter().zip(&mut *problems) {
            let Some(found) = all.remove(&(target.tenant.to_owned(), target.app.to_owned())) else { continue };
            if !json && problem.as_deref().map(without_numbers) != Some(without_numbers(&found)) {
                bar.suspend(|| output::message!("{} is not ready: {found}", target.app));
            }
            *problem = Some(found);
        }
    }
}

/// Returns why apps are not ready whose replicas fail, have no node, or wait for an image or a volume. By tenant and name.
async fn find_problems(connection: &mut Connection) -> Result<BTreeMap<(String, String), String>, Failure> {
    let apps = connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await?.apps;
    let is_problem = |code: &str| {
        matches!(
            code,
            "failing" | "trial_failing" | "waiting" | "unplaced" | "pulling" | "paused" | "volume" | "check_pending"
        )
    };
    let problem = |app: App| Some(((app.tenant, app.name), app.reason.filter(|reason| is_problem(&reason.code))?.text));
    Ok(apps.into_iter().filter_map(problem).collect())
}

fn result(progress: &AwaitProgress, started: Instant) -> WaitResult {
    WaitResult { wanted: progress.wanted, ready: progress.ready, waited_ms: started.elapsed().as_millis() as u64 }
}

/// Requests the stream again when it breaks, because the controller may have restarted.
async fn follow_progress(
    connection: &mut Connection,
    target: &WaitTarget<'_>,
    bar: &ProgressBar,
    last: &mut Option<AwaitProgress>,
) -> Result<AwaitProgress, Failure> {
    let request = AwaitRequest {
        tenant: target.tenant.to_owned(),
        app: target.app.to_owned(),
        generation: target.generation,
        revision: target.revision,
        removed_id: target.removed_id.unwrap_or_default(),
    };
    let mut must_confirm = target.confirm;
    loop {
        let mut stream = connection.call(async |client| client.r#await(request.clone()).await).await?;
        loop {
            match stream.message().await {
                Ok(Some(progress)) if progress.settled && progress.ready > 0 && must_confirm => {
                    must_confirm = false;
                    tokio::time::sleep(CONFIRMATION_DELAY).await;
                    break;
                }
                Ok(Some(progress)) if progress.settled => {
                    if progress
                        .reason
                        .as_ref()
                        .is_some_and(|reason| matches!(&*reason.code, "awaits_promotion" | "exited"))
                    {
                        bar.suspend(|| output::message!("{}: {}", target.app, reason(&progress)));
                    }
                    return Ok(progress);
                }
                Ok(Some(progress)) => {
                    must_confirm = target.confirm;
                    show(bar, &progress);
                    *last = Some(progress);
                }
                Ok(None) => break,
                Err(status) if bellows_client::is_unanswered(&status) => break,
                Err(status) => return Err(connection.failure(&status, Duration::ZERO)),
            }
        }
    }
}

fn show(bar: &ProgressBar, progress: &AwaitProgress) {
    bar.set_length(u64::from(progress.wanted));
    bar.set_position(u64::from(progress.ready));
    output::set_bar_message(bar, &reason(progress));
}

fn reason(progress: &AwaitProgress) -> String {
    views::reason_text(&views::reason(progress.reason.clone()))
}

fn timed_out(
    target: &WaitTarget<'_>,
    flags: &WaitFlags,
    last: Option<&AwaitProgress>,
    problem: Option<String>,
) -> Failure {
    let app = target.app;
    let state = match last.map(|progress| (progress, reason(progress))) {
        None => "the controller reported no progress".to_owned(),
        Some((progress, reason)) if reason.is_empty() => {
            format!(
                "{} of {} replicas are ready, {} surplus ones are running",
                progress.ready, progress.wanted, progress.surplus
            )
        }
        Some((_, reason)) => reason,
    };
    let cause = joined_causes(state, problem);
    let message = format!("app \"{app}\" has not settled within {}: {cause}", units::show_ms(flags.timeout));
    Failure::new(FailureKind::TimedOut, message).hint(format!(
        "the change stays in effect; `bellows explain {app}` shows what is missing, --timeout waits longer"
    ))
}

/// The controller's progress and the app's row may name the same cause.
fn joined_causes(state: String, problem: Option<String>) -> String {
    let Some(problem) = problem else { return state };
    if problem.contains(&state) {
        return problem;
    }
    let further = problem.split("; ").filter(|part| !state.contains(part));
    [state.as_str()].into_iter().chain(further).collect::<Vec<_>>().join("; ")
}

/// Returns for example `; 50 of 50 ready after 1.204 s`.
pub fn ready_text(result: &WaitResult) -> String {
    let WaitResult { wanted, ready, waited_ms } = result;
    let state = if (*wanted, *ready) == (0, 0) {
        "settled at 0 replicas".to_owned()
    } else {
        format!("{ready} of {wanted} ready")
    };
    format!("; {state} after {}.{:03} s", waited_ms / 1_000, waited_ms % 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_named_once() {
        let joined = |state: &str, problem: &str| joined_causes(state.to_owned(), Some(problem.to_owned()));
        assert_eq!(joined("no room", "it crashes"), "no room; it crashes");
        assert_eq!(joined("no room", "no room; it crashes"), "no room; it crashes");
        assert_eq!(joined("0 of 1 ready: no room", "no room"), "0 of 1 ready: no room");
        assert_eq!(joined("0 ready; no room", "no room; n1 is lost"), "0 ready; no room; n1 is lost");
    }
}
