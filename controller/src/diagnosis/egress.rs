//! Firewalls of other programs that drop the egress of replicas.

use bellows_core::Core;
use bellows_types::AppId;

use crate::telemetry::TelemetryState;

/// Describes the first such firewall and the remedy. With an app, only the nodes of its replicas count.
pub(crate) fn blocked_egress(core: &Core, telemetry: &TelemetryState, app: Option<AppId>) -> Option<String> {
    let cluster = core.view().cluster()?;
    let mut blocked = telemetry.servers.iter().filter(|(node, server)| {
        !server.reported.egress_problem.is_empty()
            && cluster.is_connected(**node)
            && app.is_none_or(|app| cluster.replicas_on(app, **node) > 0)
    });
    let (node, server) = blocked.next()?;
    let others = if blocked.next().is_some() { " and on other nodes" } else { "" };
    let name = cluster.node_name(*node);
    let problem = &server.reported.egress_problem;
    Some(format!("replicas on {name}{others} cannot reach other machines, because {problem}"))
}
