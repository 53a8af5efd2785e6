//! Finds the nodes to ask for an app's log.

use std::collections::BTreeSet;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::state::node::Liveness;
use bellows_proto::node::LoggedApp;
use bellows_types::NodeId;
use tokio::time::Instant;
use tonic::Status;

use crate::log_index::LogLocations;
use crate::services::Services;
use crate::status::not_leading;

/// How long a call waits for agents that are still connecting to a new leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const REPORT_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const MAX_NAMED_NODES: usize = 5;

#[derive(Default)]
pub(super) struct LogNodes {
    pub(super) to_ask: BTreeSet<NodeId>,
    /// Names of the nodes that have never told this leader which logs they keep.
    unreported: Vec<String>,
    /// One of these is about to.
    expects_report: bool,
}

impl LogNodes {
    pub(super) async fn find(services: &Services, app: &LoggedApp) -> Result<Self, Status> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let (calls, wanted) = (services.calls.clone(), app.clone());
            let read = move |core: &Core| calls.with_log_locations(|locations| Self::read(core, locations, &wanted));
            let nodes = services.driver.read(read).await??;
            if !nodes.expects_report || Instant::now() >= deadline {
                return Ok(nodes);
            }
            tokio::time::sleep(REPORT_CHECK_INTERVAL).await;
        }
    }

    fn read(core: &Core, locations: &LogLocations, app: &LoggedApp) -> Result<Self, Status> {
        let (state, model, view) = (core.state().ok_or_else(not_leading)?, core.model(), core.view());
        let declared = view.find_app(&app.tenant, &app.name);
        let status = declared.and_then(|app| state.apps.get(&app.id));
        let running = || status.into_iter().flat_map(|status| status.per_node.keys().copied());
        let mut nodes = Self { to_ask: locations.nodes_of(app), ..Self::default() };
        // A node reports a log a moment after its first line, and a script may ask sooner.
        let ended = status.into_iter().flat_map(|status| &status.terminated);
        let of_runs =
            declared.into_iter().flat_map(|app| view.runs_of(app)).filter_map(|run| run.last_attempt.as_ref());
        let is_connected = |node: &NodeId| {
            locations.has_reported(*node) && state.node(*node).is_some_and(|node| node.live_session().is_some())
        };
        nodes.to_ask.extend(running().chain(ended.chain(of_runs).map(|one| one.node)).filter(is_connected));
        for (id, node) in model.nodes.iter().filter(|(id, _)| !locations.has_reported(**id)) {
            nodes.unreported.push(node.name.clone());
            nodes.expects_report |= state.node(*id).is_some_and(|node| node.liveness != Liveness::Lost);
        }
        Ok(nodes)
    }

    pub(super) fn notice(&self) -> Option<String> {
        let mut names = self.unreported[..self.unreported.len().min(MAX_NAMED_NODES)].join(", ");
        if self.unreported.len() > MAX_NAMED_NODES {
            names += &format!(" and {} more", self.unreported.len() - MAX_NAMED_NODES);
        }
        let text = "the app's lines on these nodes, if it has any, are missing, because their agents are not connected";
        (!names.is_empty()).then(|| format!("{text}: {names}"))
    }
}
