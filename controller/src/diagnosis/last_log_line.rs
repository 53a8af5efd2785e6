//! Adds the last log line of a failing replica to the reason why its app is not ready.

use std::time::Duration;

use bellows_core::Core;
use bellows_proto::node::LogsCall;
use bellows_proto::operator::App;
use bellows_types::{AppId, NodeId};
use futures_util::future::join_all;
use tokio_stream::StreamExt;

use crate::calls::{CallBody, CallHub, ReplyBody};
use crate::driver::Handle;
use bellows_core::model::grant::AccessTarget;
use bellows_proto::node::LoggedApp;
use bellows_types::ReplicaId;

/// Bounds the calls to agents for one list of apps.
const MAX_APPS: usize = 50;
/// An agent that does not answer must not delay the list.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(500);
const MAX_CHARACTERS: usize = 200;

/// Leaves a reason unchanged when the log cannot be read in time.
pub(crate) async fn add_last_log_lines(driver: &Handle, calls: &CallHub, apps: &mut [App]) {
    let reasons = apps.iter_mut().filter_map(|app| Some((AppId(app.id), app.reason.as_mut()?)));
    let failing =
        reasons.filter(|(_, reason)| matches!(reason.code.as_str(), "failing" | "run_failed" | "trial_failing"));
    let mut reads = Vec::new();
    for (app, reason) in failing.take(MAX_APPS) {
        reads.push(async move {
            if let Ok(Some(line)) = tokio::time::timeout(TIMEOUT, of_app(driver, calls, app)).await {
                reason.text.push_str(&format!("; last log line: \"{line}\""));
            }
        });
    }
    join_all(reads).await;
}

pub(crate) async fn of_app(driver: &Handle, calls: &CallHub, app: AppId) -> Option<String> {
    let read = move |core: &Core| {
        let (replica, node) = core.view().failed_replica(app)?;
        let app = logged_app(core, replica);
        Some((node, LogsCall { replica: Some(replica.into()), tail_lines: Some(1), app, ..LogsCall::default() }))
    };
    let (node, call) = driver.read(read).await.ok()??;
    // An attempt that has just started has not written anything yet.
    match of_attempt(calls, node, call.clone()).await {
        None => of_attempt(calls, node, LogsCall { previous: true, ..call }).await,
        line => line,
    }
}

async fn of_attempt(calls: &CallHub, node: NodeId, call: LogsCall) -> Option<String> {
    let mut replies = calls.open(node, CallBody::Logs(call)).ok()?;
    loop {
        let Some(ReplyBody::Data(data)) = replies.next().await?.ok()?.body else { continue };
        let text = String::from_utf8_lossy(&data);
        if let Some(line) = text.lines().map(str::trim).rfind(|line| !line.is_empty()) {
            return Some(line.chars().filter(|c| !c.is_control()).take(MAX_CHARACTERS).collect());
        }
    }
}

/// Returns the app in whose log a replica's lines are.
pub(crate) fn logged_app(core: &Core, replica: ReplicaId) -> Option<LoggedApp> {
    match core.view().target_of(core.view().locate(replica)?.0) {
        AccessTarget::App(tenant, name) => Some(LoggedApp { tenant: tenant.to_owned(), name: name.to_owned() }),
        _ => None,
    }
}
