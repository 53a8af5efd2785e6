//! What the manual tells an operator to do. After the faults, these commands alone must bring every app back.

use bellows_core::context::ClusterView;
use bellows_core::input::Request;
use bellows_core::model::App;
use bellows_core::model::volumes::volume_keys;
use bellows_core::orphans::{Orphan, OrphanSubject};
use bellows_types::AppSpec;

use super::operator::SECRET;
use crate::chaos::client_workload::RequestTarget;
use crate::chaos::event::ServerIndex;
use crate::chaos::simulation::Simulation;

enum Repair {
    Request(Request),
    JoinAgain(ServerIndex),
    Decide { id: String },
    ApplyAgain(Box<AppSpec>),
    RestoreVolume(String),
    SetSecret { is_new: bool },
}

impl Simulation {
    pub(super) fn repair(&mut self) {
        let is_waiting = self.clients.open.keys().any(|target| matches!(target, RequestTarget::Data(_)));
        if !self.faults_active() && (is_waiting || self.uncordon()) {
            return;
        }
        let mut repairs = self.needed_repairs();
        if repairs.is_empty() {
            return;
        }
        match repairs.swap_remove(self.data.random.below(repairs.len() as u64) as usize) {
            Repair::Request(request) => self.submit(request),
            Repair::JoinAgain(server) => self.join_again(server),
            Repair::Decide { id } if self.data.random.permille(500) => self.submit(Request::AdoptOrphan { id }),
            Repair::Decide { id } => {
                self.note_orphan_removal(&id);
                self.submit(Request::RemoveOrphan { id });
            }
            Repair::ApplyAgain(spec) => self.apply_again(&spec),
            Repair::RestoreVolume(key) => self.restore_volume(key),
            Repair::SetSecret { is_new } => self.set_secret(is_new),
        }
    }

    pub(super) fn is_repaired(&self) -> bool {
        self.needed_repairs().is_empty()
    }

    fn needed_repairs(&self) -> Vec<Repair> {
        let Some(view) = self.leader_view() else { return Vec::new() };
        let servers = (0..self.servers.len()).filter_map(|server| self.server_repair(&view, server));
        let orphans = view.orphans().into_iter().filter_map(|orphan| self.orphan_repair(&view, orphan));
        let apps = view.model.apps.values().filter_map(|app| app_repair(&view, app));
        let is_new = view.model.newest_secret(SECRET).is_none();
        let secret =
            (is_new || view.model.apps_behind_secret(SECRET).next().is_some()).then_some(Repair::SetSecret { is_new });
        servers.chain(orphans).chain(apps).chain(secret).collect()
    }

    fn server_repair(&self, view: &ClusterView<'_>, server: ServerIndex) -> Option<Repair> {
        let known = &self.servers[server];
        if self.clients.open.contains_key(&RequestTarget::Server(server)) || self.clients.is_about_to_join(server) {
            return None;
        }
        match view.model.node_names.get(&known.name) {
            Some(node) if Some(*node) == known.node => None,
            // A restored backup has an earlier identity of this server.
            Some(_) => Some(Repair::Request(Request::RemoveNode { node: known.name.clone() })),
            None => known
                .node
                .is_none_or(|node| view.model.removed_node(node).is_some())
                .then_some(Repair::JoinAgain(server)),
        }
    }

    /// Data that expires is left alone, unless it takes the room that a volume needs.
    fn orphan_repair(&self, view: &ClusterView<'_>, orphan: Orphan<'_>) -> Option<Repair> {
        let is_in_the_way = |node| view.state.volumes.room(node).is_some_and(|room| room.0 < 200 << 20);
        match orphan.subject {
            OrphanSubject::File(node, _) if orphan.expires.is_some() && !is_in_the_way(node) => None,
            // The server has joined again since.
            OrphanSubject::Node(node) if self.servers.iter().all(|server| server.node != Some(node.id)) => {
                Some(Repair::Request(Request::RemoveOrphan { id: orphan.id }))
            }
            _ => Some(Repair::Decide { id: orphan.id }),
        }
    }

    /// The server loses its identity, and keeps its disk and its replicas.
    fn join_again(&mut self, server: ServerIndex) {
        self.counts.count("servers joined late or again");
        self.crash_agent(server);
        self.servers[server].node = None;
        self.servers[server].identity.push('+');
        self.join_server(server);
    }
}

fn app_repair(view: &ClusterView<'_>, app: &App) -> Option<Repair> {
    let spec = &app.current.spec;
    let home = view.model.volume_node(spec);
    // A new volume goes to the node of the others, so these are repaired first.
    let is_unrecorded = volume_keys(spec).any(|key| !view.model.volumes.contains_key(&key));
    let repair = volume_keys(spec).find_map(|key| {
        let record = view.model.volumes.get(&key)?;
        let node = home.filter(|home| *home != record.node).map(|home| view.node_name(home).into_owned());
        match view.lost_data(&key, record) {
            Some(_) => Some(Repair::RestoreVolume(key)),
            None => node.map(|node| Repair::Request(Request::MoveVolume { key, node: Some(node) })),
        }
    });
    repair.or_else(|| is_unrecorded.then(|| Repair::ApplyAgain(spec.clone())))
}
