//! The writable layers of the workload `Files`, and the check that no stop loses what a replica has written there.

use std::collections::{BTreeMap, BTreeSet};

use bellows_agent_core::Lifecycle;
use bellows_core::model::volumes::volume_keys;
use bellows_core::own_layer;
use bellows_core::task::TaskResult;
use bellows_types::volume::{HeldLayer, LayerContent, StoppedFolder, StoredLayer};
use bellows_types::{AppId, NodeId, ReplicaId, SpecDigest, Timestamp};

use super::Writes;
use crate::chaos::event::{ControllerIndex, ServerIndex};
use crate::chaos::runtime::ProcessStage;
use crate::chaos::simulation::Simulation;

const FIRST_WRITE_EVERY: u64 = 37;

/// A stored layer on a server's disk.
#[derive(Clone, Debug)]
pub(super) struct LayerFile {
    pub(super) name: HeldLayer,
    writes: Writes,
}

impl LayerFile {
    pub(super) fn content(&self) -> LayerContent {
        (!self.writes.is_empty()).then(|| "/data".to_owned()).into()
    }
}

#[derive(Default)]
pub(super) struct LayerHistory {
    last_write: u64,
    /// The layers that end with their replica.
    temporary: BTreeMap<(ServerIndex, ReplicaId), Writes>,
    /// Those of them that outlast their agent, with the boot in which that was arranged.
    held: BTreeMap<(ServerIndex, ReplicaId), String>,
    /// What each stored app has written since it got its volume, and before that volume was created.
    unsaved: BTreeMap<AppId, Writes>,
    /// For each template that follows Docker, the server and the first replica of the files that were written last, and
    /// what they must contain.
    stored: BTreeMap<StoredLayer, ((ServerIndex, ReplicaId), Writes)>,
    newest_writers: BTreeMap<StoredLayer, ReplicaId>,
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
        let is_free = |name: HeldLayer| name.last == replica || !self.is_live(server, name.last);
        let files = self.servers[server].disk.layers.iter().map(|file| file.name).enumerate();
        let free = files.filter(|(_, name)| name.layer == layer && is_free(*name));
        let taken = free.max_by_key(|(_, name)| (name.last == replica, name.precedence())).map(|(at, _)| at);
        let files = &mut self.servers[server].disk.layers;
        match taken {
            Some(at) if std::mem::replace(&mut files[at].name.last, replica) != replica => {
                self.counts.count("stored layers taken over");
            }
            Some(_) => return,
            None => files.push(LayerFile { name: HeldLayer::new(layer, replica), writes: Writes::new() }),
        }
        self.report_files(server);
    }

    fn require_unused(&self, server: ServerIndex, name: HeldLayer) -> Result<(), String> {
        if self.is_live(server, name.last) { Err("a replica still uses it".to_owned()) } else { Ok(()) }
    }

    pub(super) fn delete_layer(&mut self, server: ServerIndex, name: HeldLayer) -> Result<TaskResult, String> {
        self.require_unused(server, name)?;
        let layer = name.layer;
        self.servers[server].disk.layers.retain(|file| file.name != name);
        let mut others = self.servers.iter().flat_map(|other| &other.disk.layers).map(|file| file.name);
        let has_later_state = others.any(|other| other.is_same_file(&name) && other.last > name.last);
        let is_declared = self.leader_view().is_some_and(|view| {
            // Only another layer replaces it, and no revision without one.
            let mut revisions = view.model.apps.get(&layer.app).into_iter().flat_map(|app| app.history());
            revisions.find_map(|revision| own_layer::layer_of(&view, layer.app, &revision.spec)) == Some(layer)
        });
        self.invariants
            .require(has_later_state || !is_declared, 25, || format!("the only copy of {name:?} is deleted"));
        // A rollback to a program whose files were given up starts without them.
        if self.data.layers.stored.get(&layer).is_some_and(|(home, _)| *home == (server, name.first)) {
            self.data.layers.stored.remove(&layer);
        }
        self.counts.count("stored layers deleted");
        self.report_files(server);
        Ok(TaskResult::Done)
    }

    pub(super) fn rank_layer(&mut self, server: ServerIndex, name: HeldLayer) -> Result<TaskResult, String> {
        self.require_unused(server, name)?;
        let files = self.servers[server].disk.layers.iter_mut().map(|file| &mut file.name);
        files.filter(|old| old.last == name.last).for_each(|old| *old = name);
        self.report_files(server);
        Ok(TaskResult::Done)
    }

    pub(super) fn read_layer(&self, server: ServerIndex, name: HeldLayer) -> Result<Writes, String> {
        self.require_unused(server, name)?;
        let file = self.servers[server].disk.layers.iter().find(|file| file.name == name);
        file.map(|file| file.writes.clone()).ok_or_else(|| "no such file".to_owned())
    }

    pub(super) fn receive_layer(
        &mut self,
        server: ServerIndex,
        name: HeldLayer,
        writes: Writes,
    ) -> Result<TaskResult, String> {
        self.require_unused(server, name)?;
        let files = &mut self.servers[server].disk.layers;
        files.retain(|file| file.name.first != name.first || file.name.last > name.last);
        files.push(LayerFile { name, writes });
        self.counts.count("stored layers copied");
        self.report_files(server);
        Ok(TaskResult::Done)
    }

    pub(crate) fn delete_temporary_layer(&mut self, server: ServerIndex, replica: ReplicaId) {
        self.data.layers.temporary.remove(&(server, replica));
        self.data.layers.held.remove(&(server, replica));
    }

    pub(crate) fn hold_temporary_layer(&mut self, server: ServerIndex, replica: ReplicaId) {
        if self.data.layers.temporary.contains_key(&(server, replica)) {
            self.data.layers.held.insert((server, replica), self.servers[server].boot_id());
        }
    }

    pub(crate) fn held_replicas(&self, server: ServerIndex) -> Vec<ReplicaId> {
        let boot = self.servers[server].boot_id();
        let held = self.data.layers.held.iter().filter(|((at, _), since)| *at == server && **since == boot);
        held.map(|((_, replica), _)| *replica).collect()
    }

    /// A temporary layer is lost when its process, its agent and its holder have all ended. That is a failure, and no stop.
    pub(crate) fn lose_unheld_layers(&mut self, server: ServerIndex) {
        let mut running: BTreeSet<ReplicaId> = self.servers[server].runtime.running().iter().map(|one| one.0).collect();
        running.extend(self.held_replicas(server));
        let LayerHistory { temporary, unsaved, .. } = &mut self.data.layers;
        let is_lost = |(at, replica): &(ServerIndex, ReplicaId)| *at == server && !running.contains(replica);
        for (_, lost) in temporary.iter().filter(|(key, _)| is_lost(key)) {
            unsaved.values_mut().for_each(|writes| writes.retain(|write| !lost.contains(write)));
        }
        temporary.retain(|key, _| !is_lost(key));
    }

    pub(super) fn writes_of(&mut self, server: ServerIndex, folder: Option<&StoppedFolder>) -> Writes {
        let holder = folder.and_then(|folder| self.servers[server].agent.as_ref()?.holder_of_files(folder.app));
        holder.into_iter().for_each(|replica| self.hold_temporary_layer(server, replica));
        let kept = holder.and_then(|replica| self.data.layers.temporary.get(&(server, replica))).cloned();
        kept.inspect(|_| self.counts.count("volumes created from a stopped replica")).unwrap_or_default()
    }

    /// Checks a start order: a service starts without its files only if they are given up, or the leader does not know them.
    pub(crate) fn check_return_to_layer(
        &mut self,
        leader: ControllerIndex,
        node: NodeId,
        app: AppId,
        spec: SpecDigest,
    ) {
        let Some(layer) = self.layer_of(app, spec) else { return };
        let Some((((home, first), _), view)) =
            self.data.layers.stored.get(&layer).zip(self.controllers[leader].core.view().cluster())
        else {
            return;
        };
        let known = || view.state.volumes.files_of_layer(layer);
        let is_missed = |home: &NodeId| {
            let Some((newest, _)) = known().find(|(_, at)| at == home) else { return false };
            let is_newest = known().all(|(file, _)| file.first == *first && file.last <= newest.last);
            let can_copy = !view.is_gone(*home) && !view.has_previous_agent(*home) && !view.has_previous_agent(node);
            is_newest && can_copy && !known().any(|found| found == (newest, node))
        };
        let is_awaited = |home: &NodeId| {
            let recorded = view.model.apps.get(&app).and_then(|declared| declared.runs.own_layer.as_ref());
            view.is_gone(*home)
                && view.model.nodes.contains_key(home)
                && view.wanted(app) <= 1
                && self.specs.get(&spec).is_some_and(|spec| spec.volumes().is_empty())
                && !known().any(|(file, at)| at == node && file.first == *first)
                && recorded.is_some_and(|own| {
                    (own.node, own.file.first) == (*home, *first) && own.content != LayerContent::Blank
                })
        };
        let left = self.reached_server(&view, *home).filter(is_missed).or(self.servers[*home].node.filter(is_awaited));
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
        let Some(file) = self.servers[server].disk.layers.iter_mut().find(|file| file.name.last == replica) else {
            return self.invariants.violate(25, format!("the layer of {replica} has vanished"));
        };
        let (history, place) = (&mut self.data.layers, (server, file.name.first));
        // A first write comes late, so that some services are blank when their node is lost, and some write meanwhile.
        let is_first = file.writes.is_empty();
        if is_first && !history.last_write.is_multiple_of(FIRST_WRITE_EVERY) {
            return;
        }
        // The leader has given up a replica on a lost node. It may return, but its successor's files may be the ones that stay.
        let newest = history.newest_writers.entry(layer).or_insert(replica);
        *newest = replica.max(*newest);
        if *newest != replica {
            return;
        }
        let (home, expected) = history.stored.entry(layer).or_insert((place, Writes::new()));
        // `check_return_to_layer` covers a change of servers, which may follow the loss of one.
        // The older files of a node that returns count for more than those which were begun without them.
        let (last_server, last_first) = std::mem::replace(home, place);
        if last_server != server || file.name.first < last_first {
            expected.clone_from(&file.writes);
        }
        let missing = expected.difference(&file.writes).count();
        file.writes.insert(history.last_write);
        expected.insert(history.last_write);
        self.invariants.require(missing == 0, 25, || format!("{replica} lacks {missing} writes of its predecessors"));
        if is_first {
            self.report_files(server);
        }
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
            // A successor that was ordered before the volume existed starts without it.
            home.is_some() && home == self.servers[server].node && view.replicas_of(app).count() == 1
        });
        // A volume takes over a disposable folder only when it is created.
        let is_disposable = self.specs.get(&spec).is_some_and(|spec| !spec.disposable.is_empty())
            && self.leader_view().is_some_and(|view| {
                let mut keys = view.model.apps.get(&app).into_iter().flat_map(|one| volume_keys(&one.current.spec));
                keys.any(|key| view.model.volumes.get(&key).is_some_and(|record| record.is_created()))
            });
        let is_acknowledged = has_volume && !is_disposable && is_alone && self.is_ready(server, replica);
        let history = &mut self.data.layers;
        history.temporary.entry((server, replica)).or_default().insert(history.last_write);
        if is_acknowledged {
            history.unsaved.entry(app).or_default().insert(history.last_write);
        }
    }
}
