//! The writable layers of the workload `Files`, and the check that no stop loses what a replica has written there.

use std::collections::{BTreeMap, BTreeSet};

use bellows_agent_core::Lifecycle;
use bellows_core::model::command::NodeState;
use bellows_core::model::volumes::volume_keys;
use bellows_core::task::TaskResult;
use bellows_types::volume::{StoppedFolder, StoredLayer};
use bellows_types::{AppId, NodeId, ReplicaId, SpecDigest, Timestamp};

use super::Writes;
use crate::chaos::event::{ControllerIndex, ServerIndex};
use crate::chaos::runtime::ProcessStage;
use crate::chaos::simulation::Simulation;

/// A stored layer on a server's disk.
#[derive(Clone, Debug)]
pub(super) struct LayerFile {
    pub(super) layer: StoredLayer,
    holder: ReplicaId,
    writes: Writes,
}

#[derive(Default)]
pub(super) struct LayerHistory {
    last_write: u64,
    /// The layers that end with their replica.
    temporary: BTreeMap<(ServerIndex, ReplicaId), Writes>,
    /// What each stored app has written since it got its volume, and before that volume was created.
    unsaved: BTreeMap<AppId, Writes>,
    /// For each template that follows Docker, the server of its last replica and what was written there.
    stored: BTreeMap<StoredLayer, (ServerIndex, Writes)>,
}

impl Simulation {
    fn layer_of(&self, app: AppId, spec: SpecDigest) -> Option<StoredLayer> {
        let part = self.specs.get(&spec).filter(|_| self.has_files())?.layer_spec()?;
        Some(StoredLayer { app, digest: (self.controllers[0].core.rules().spec_digest)(&part) })
    }

    fn is_live(&self, server: ServerIndex, replica: ReplicaId) -> bool {
        let attempt = self.servers[server].agent.as_ref().and_then(|agent| agent.current_attempt(replica));
        attempt.is_some_and(|(_, lifecycle)| lifecycle != Lifecycle::Ended)
    }

    fn is_ready(&self, server: ServerIndex, replica: ReplicaId) -> bool {
        let mut reports = self.servers[server].agent.iter().flat_map(|agent| agent.inventory(Timestamp(self.now)));
        reports.any(|one| one.id == replica && one.ready)
    }

    /// As the live agent: a launch takes over the oldest layer that no live replica has.
    pub(crate) fn claim_layer(&mut self, server: ServerIndex, replica: ReplicaId, app: AppId, spec: SpecDigest) {
        let Some(layer) = self.layer_of(app, spec) else { return };
        let is_free = |file: &LayerFile| file.holder == replica || !self.is_live(server, file.holder);
        let files = self.servers[server].disk.layers.iter().enumerate();
        let free = files.filter(|(_, file)| file.layer == layer && is_free(file));
        let taken = free.min_by_key(|(at, file)| (file.holder != replica, *at)).map(|(at, _)| at);
        let files = &mut self.servers[server].disk.layers;
        match taken {
            Some(at) if std::mem::replace(&mut files[at].holder, replica) != replica => {
                self.counts.count("stored layers taken over");
            }
            Some(_) => {}
            None => {
                files.push(LayerFile { layer, holder: replica, writes: Writes::new() });
                self.report_files(server);
            }
        }
    }

    pub(super) fn delete_layer(&mut self, server: ServerIndex, layer: StoredLayer) -> Result<TaskResult, String> {
        if self.servers[server].disk.layers.iter().any(|file| file.layer == layer && self.is_live(server, file.holder))
        {
            return Err("a replica still uses it".to_owned());
        }
        self.servers[server].disk.layers.retain(|file| file.layer != layer);
        // While a lost node returns, two replicas write. The files of one of them are given up.
        let has_other_files = self.servers.iter().any(|other| other.disk.layers.iter().any(|file| file.layer == layer));
        if has_other_files && self.data.layers.stored.get(&layer).is_some_and(|(home, _)| *home == server) {
            self.data.layers.stored.remove(&layer);
        }
        self.counts.count("stored layers deleted");
        self.report_files(server);
        Ok(TaskResult::Done)
    }

    pub(crate) fn delete_temporary_layer(&mut self, server: ServerIndex, replica: ReplicaId) {
        self.data.layers.temporary.remove(&(server, replica));
    }

    /// A temporary layer is lost when neither its process nor its agent runs. That is a failure, and no stop.
    pub(crate) fn lose_unheld_layers(&mut self, server: ServerIndex) {
        let running: BTreeSet<ReplicaId> = self.servers[server].runtime.running().iter().map(|one| one.0).collect();
        let LayerHistory { temporary, unsaved, .. } = &mut self.data.layers;
        let is_lost = |(at, replica): &(ServerIndex, ReplicaId)| *at == server && !running.contains(replica);
        for (_, lost) in temporary.iter().filter(|(key, _)| is_lost(key)) {
            unsaved.values_mut().for_each(|writes| writes.retain(|write| !lost.contains(write)));
        }
        temporary.retain(|key, _| !is_lost(key));
    }

    pub(super) fn writes_of(&mut self, server: ServerIndex, folder: Option<&StoppedFolder>) -> Writes {
        let holder = folder.and_then(|folder| self.servers[server].agent.as_ref()?.holder_of_files(folder.app));
        let kept = holder.and_then(|replica| self.data.layers.temporary.get(&(server, replica))).cloned();
        kept.inspect(|_| self.counts.count("volumes created from a stopped replica")).unwrap_or_default()
    }

    /// Checks a start order: a service leaves its files only if the leader cannot use their node.
    pub(crate) fn check_return_to_layer(
        &mut self,
        leader: ControllerIndex,
        node: NodeId,
        app: AppId,
        spec: SpecDigest,
    ) {
        let Some(layer) = self.layer_of(app, spec) else { return };
        let Some((home, view)) =
            self.data.layers.stored.get(&layer).zip(self.controllers[leader].core.view().cluster())
        else {
            return;
        };
        let is_usable = |home: &NodeId| {
            let has_only_these =
                view.state.volumes.layers_of(app).filter(|(one, _)| *one == layer).eq([(layer, *home)]);
            has_only_these && !view.is_gone(*home) && view.model.nodes[home].state == NodeState::Active
        };
        let left = self.reached_server(&view, home.0).filter(|home| *home != node).filter(is_usable);
        self.invariants
            .require(left.is_none(), 25, || format!("{app} starts on {node}, but its files are on {left:?}"));
    }

    pub(super) fn write_into_layers(&mut self) {
        let all = self.servers.iter().enumerate().flat_map(|(server, known)| {
            known.runtime.processes.iter().map(move |(attempt, one)| (server, attempt.0, one.app, one.spec, one.stage))
        });
        let all: Vec<_> = all.collect();
        for &(server, replica, app, spec, _) in all.iter().filter(|one| one.4 == ProcessStage::Running) {
            self.data.layers.last_write += 1;
            match self.layer_of(app, spec) {
                Some(layer) => self.write_into_stored(server, replica, layer),
                None => {
                    let is_alone = all.iter().filter(|other| other.2 == app).count() == 1;
                    self.write_into_folder(server, replica, (app, spec), is_alone);
                }
            }
        }
    }

    fn write_into_stored(&mut self, server: ServerIndex, replica: ReplicaId, layer: StoredLayer) {
        let Some(file) = self.servers[server].disk.layers.iter_mut().find(|file| file.holder == replica) else {
            return self.invariants.violate(25, format!("the layer of {replica} has vanished"));
        };
        let history = &mut self.data.layers;
        let (home, expected) = history.stored.entry(layer).or_insert((server, Writes::new()));
        if std::mem::replace(home, server) != server {
            expected.clear();
        }
        let missing = expected.difference(&file.writes).count();
        file.writes.insert(history.last_write);
        expected.insert(history.last_write);
        self.invariants.require(missing == 0, 25, || format!("{replica} lacks {missing} writes of its predecessors"));
    }

    /// Of replicas that run together, each has its own files, so only a write of the only one counts, if it serves.
    fn write_into_folder(
        &mut self,
        server: ServerIndex,
        replica: ReplicaId,
        (app, spec): (AppId, SpecDigest),
        is_alone: bool,
    ) {
        if let Some(key) = self.specs.get(&spec).and_then(|spec| volume_keys(spec).next()) {
            let saved = self.servers[server].disk.active(&key).map(|file| &file.content.writes);
            let missing =
                self.data.layers.unsaved.get(&app).zip(saved).map_or(0, |(all, saved)| all.difference(saved).count());
            return self.invariants.require(missing == 0, 25, || format!("{key} lacks {missing} writes of a replica"));
        }
        let has_volume = self.leader_view().is_some_and(|view| {
            let home = view.model.apps.get(&app).and_then(|declared| view.model.volume_node(&declared.current.spec));
            home.is_some() && home == self.servers[server].node
        });
        let is_acknowledged = has_volume && is_alone && self.is_ready(server, replica);
        let history = &mut self.data.layers;
        history.temporary.entry((server, replica)).or_default().insert(history.last_write);
        if is_acknowledged {
            history.unsaved.entry(app).or_default().insert(history.last_write);
        }
    }
}
