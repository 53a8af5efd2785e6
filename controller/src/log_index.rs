//! Which nodes keep a log of which app, so that reading a log does not ask all nodes. Agents report it on their stream of calls.

use std::collections::{BTreeMap, BTreeSet};

use bellows_proto::node::{LogIndex, LoggedApp};
use bellows_types::NodeId;
use bellows_types::app::bounds::is_name;

/// Bounds the memory that one agent can occupy. Further apps of it are not found.
const MAX_APPS_OF_NODE: usize = 20_000;

/// A node that has disconnected keeps its entries, so that readers learn whose lines are missing.
#[derive(Default)]
pub(crate) struct LogLocations {
    /// By `TENANT/APP`.
    apps: BTreeMap<Box<str>, BTreeSet<NodeId>>,
    nodes: BTreeMap<NodeId, ReportedLogs>,
}

#[derive(Default)]
struct ReportedLogs {
    stream: u64,
    apps: BTreeSet<Box<str>>,
}

impl LogLocations {
    /// The first report of a stream replaces all earlier ones.
    pub(crate) fn update(&mut self, node: NodeId, stream: u64, report: &LogIndex) {
        let reported = self.nodes.entry(node).or_default();
        let removed = match std::mem::replace(&mut reported.stream, stream) == stream {
            true => report.removed.iter().filter_map(key).collect(),
            false => std::mem::take(&mut reported.apps),
        };
        for app in removed {
            reported.apps.remove(&app);
            if self.apps.get_mut(&app).is_some_and(|nodes| nodes.remove(&node) && nodes.is_empty()) {
                self.apps.remove(&app);
            }
        }
        for app in report.added.iter().filter_map(key).take(MAX_APPS_OF_NODE - reported.apps.len()) {
            self.apps.entry(app.clone()).or_default().insert(node);
            reported.apps.insert(app);
        }
    }

    pub(crate) fn nodes_of(&self, app: &LoggedApp) -> BTreeSet<NodeId> {
        key(app).and_then(|app| self.apps.get(&app).cloned()).unwrap_or_default()
    }

    pub(crate) fn has_reported(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }
}

fn key(LoggedApp { tenant, name }: &LoggedApp) -> Option<Box<str>> {
    (is_name(tenant) && is_name(name)).then(|| format!("{tenant}/{name}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_stream_replaces_what_the_node_has_reported() {
        let app = |name: &str| LoggedApp { tenant: "shop".to_owned(), name: name.to_owned() };
        let report = |added: &[&str], removed: &[&str]| LogIndex {
            added: added.iter().map(|name| app(name)).collect(),
            removed: removed.iter().map(|name| app(name)).collect(),
        };
        let mut locations = LogLocations::default();
        locations.update(NodeId(1), 1, &report(&["a", "b", "../x"], &[]));
        locations.update(NodeId(2), 2, &report(&["a", "c"], &[]));
        locations.update(NodeId(2), 2, &report(&["d"], &["c"]));
        locations.update(NodeId(1), 3, &report(&["b"], &[]));
        let nodes = ["a", "b", "c", "d"].map(|name| Vec::from_iter(locations.nodes_of(&app(name))));
        assert_eq!(nodes, [vec![NodeId(2)], vec![NodeId(1)], vec![], vec![NodeId(2)]]);
        assert_eq!(locations.apps.len(), 3);
    }
}
