//! What the nodes report about their links with each other.

use std::collections::BTreeMap;

use bellows_core::Core;
use bellows_core::state::node::NodeStatus;
use bellows_proto::operator::BrokenLink;
use bellows_types::NodeId;

use crate::telemetry::TelemetryState;

/// Nodes that a problem names.
const MAX_NAMES: usize = 3;

/// Returns the links that fail although both nodes are connected to the leader, by the node that is not reached.
pub(crate) fn broken_links(core: &Core, telemetry: &TelemetryState) -> BTreeMap<NodeId, Vec<BrokenLink>> {
    let connected = |node| core.state()?.node(node).filter(|status| status.live_session().is_some() && !status.late);
    let mut broken = BTreeMap::<_, Vec<_>>::new();
    for (from, server) in telemetry.servers.iter().filter(|(from, _)| connected(**from).is_some()) {
        for failure in &server.reported.link_failures {
            let to = NodeId(failure.node);
            if connected(to).is_some_and(|status| status.facts.ingress == failure.address) {
                let link =
                    BrokenLink { from: core.model().node_name(*from).into_owned(), cause: failure.cause.clone() };
                broken.entry(to).or_default().push(link);
            }
        }
    }
    broken
}

/// Returns cause and remedy if other nodes cannot reach the replicas of this one.
pub(crate) fn problem(status: &NodeStatus, broken: &[BrokenLink], has_peers: bool) -> Option<(String, String)> {
    let address = &status.facts.ingress;
    if address.is_empty() {
        let cause = "it has no address for other nodes, so requests that arrive there do not reach its replicas";
        let is_affected = has_peers && status.live_session().is_some() && !status.replicas.is_empty();
        return is_affected.then(|| (cause.to_owned(), "start its agent with --links ADDRESS:PORT".to_owned()));
    }
    let cause = &broken.first()?.cause;
    let mut names = broken.iter().take(MAX_NAMES).map(|link| &*link.from).collect::<Vec<_>>().join(", ");
    if broken.len() > MAX_NAMES {
        names += &format!(" and {} more", broken.len() - MAX_NAMES);
    }
    let remedy = match address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback()) {
        true => "start its agent with --links and an address that other servers reach".to_owned(),
        false => {
            format!("let the firewalls pass TCP to {address}, or start its agent with --links and another address")
        }
    };
    Some((format!("{names} cannot reach it at {address}: {cause}"), remedy))
}
