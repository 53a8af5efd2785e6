//! The invariants of data. They follow each write from the replica that has acknowledged it, and use none of the leader's rules.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::context::ClusterView;
use bellows_core::model::command::{Change, OperationStep};
use bellows_core::model::operations::{OperationPhase, TransferSource};
use bellows_core::model::volumes::volume_keys;
use bellows_core::orphans::OrphanSubject;
use bellows_core::state::replica::OwnershipStatus;
use bellows_core::view::settled::Settled;
use bellows_types::volume::VolumeFileState;
use bellows_types::{AppSpec, Fence, NodeId, ReplicaId, SpecDigest, VolumeGeneration};

use super::disks::SimulatedFile;
use super::{DataEvent, Writes};
use crate::chaos::event::{ControllerIndex, ServerIndex};
use crate::chaos::runtime::ProcessStage;
use crate::chaos::simulation::Simulation;

const WRITE_INTERVAL_MS: u64 = 400;
/// A node that returns needs this long to stop a replica on outdated data: late messages, a stalled leader, and the grace period.
const STOP_TIME_MS: u64 = 20_000;

#[derive(Default)]
pub(super) struct DataHistory {
    last_write: u64,
    /// For each key, the highest generation that was written to, and what it held then.
    newest: BTreeMap<String, (VolumeGeneration, Writes)>,
    /// An operator has given up each key's data up to this generation, or could not know of it.
    given_up: BTreeMap<String, VolumeGeneration>,
    /// Writes that an operator has restored over or removed.
    deletable: Writes,
    /// Files whose removal an operator has requested.
    removed: BTreeSet<(String, VolumeGeneration)>,
    /// Since when a replica on a connected node writes to outdated data under this leader.
    outdated_since: BTreeMap<(Fence, ReplicaId), u64>,
    /// What each id of each kind has named.
    ids: BTreeMap<(&'static str, u64, u64), String>,
    reused_id: Option<String>,
}

/// A running replica with one of its volumes.
pub(super) struct VolumeWriter {
    pub(super) server: ServerIndex,
    replica: ReplicaId,
    pub(super) key: String,
}

impl Simulation {
    pub(super) fn write_and_check(&mut self) {
        self.schedule_data_event(WRITE_INTERVAL_MS, DataEvent::Write);
        let writers = self.writers();
        writers.iter().for_each(|writer| self.write(writer));
        if self.has_files() {
            self.write_into_layers();
        }
        self.check_outdated_writers(&writers);
        self.check_owners();
        self.note_ids();
    }

    pub(super) fn writers(&self) -> Vec<VolumeWriter> {
        let mut writers = Vec::new();
        for (server, known) in self.servers.iter().enumerate() {
            for (attempt, process) in
                known.runtime.processes.iter().filter(|(_, one)| one.stage == ProcessStage::Running)
            {
                let keys = self.specs.get(&process.spec).into_iter().flat_map(volume_keys);
                writers.extend(keys.map(|key| VolumeWriter { server, replica: attempt.0, key }));
            }
        }
        writers
    }

    fn write(&mut self, VolumeWriter { server, replica, key }: &VolumeWriter) {
        let history = &mut self.data.history;
        let Some(SimulatedFile { held, content }) = self.servers[*server].disk.active(key) else {
            return self.invariants.require(false, 25, || format!("the file of {key} has vanished under {replica}"));
        };
        history.last_write += 1;
        content.writes.insert(history.last_write);
        let generation = held.label.generation;
        let (newest, writes) = history.newest.entry(key.clone()).or_default();
        if generation == *newest {
            writes.insert(history.last_write);
        } else if generation > *newest {
            let is_intended =
                content.chosen_as > *newest || history.given_up.get(key).is_some_and(|up_to| up_to >= newest);
            let missing = writes.difference(&content.writes).count();
            self.invariants.require(is_intended || missing == 0, 25, || {
                format!("{replica} runs on generation {generation} of {key}, which lacks {missing} writes of generation {newest}")
            });
            (*newest, *writes) = (generation, content.writes.clone());
        }
    }

    /// Returns the server of a node with which the leader has a session.
    pub(super) fn reached_server(&self, view: &ClusterView<'_>, server: ServerIndex) -> Option<NodeId> {
        let known = &self.servers[server];
        let session = known.agent.as_ref().filter(|agent| agent.fence() == view.state.fence)?.session()?;
        known.node.filter(|node| {
            view.state.node(*node).and_then(|status| status.live_session()).is_some_and(|live| live.id == session)
        })
    }

    fn generation_on(&self, server: ServerIndex, key: &str) -> Option<VolumeGeneration> {
        let is_active =
            |file: &&SimulatedFile| file.held.label.key == key && file.held.state == VolumeFileState::Active;
        self.servers[server].disk.files.iter().find(is_active).map(|file| file.held.label.generation)
    }

    fn check_outdated_writers(&mut self, writers: &[VolumeWriter]) {
        let (mut outdated, mut routed) = (BTreeMap::new(), None);
        if let Some(view) = self.leader_view().filter(|view| view.state.has_quorum) {
            let reached: Vec<_> =
                (0..self.servers.len()).filter(|server| self.reached_server(&view, *server).is_some()).collect();
            for VolumeWriter { server, replica, key } in
                writers.iter().filter(|writer| reached.contains(&writer.server))
            {
                let recorded = view.model.volumes.get(key).map(|record| record.generation);
                let newest = reached.iter().filter_map(|other| self.generation_on(*other, key)).chain(recorded).max();
                if self.generation_on(*server, key) < newest {
                    outdated.insert((view.state.fence, *replica), key);
                    routed = routed.or(is_routed(&view, *replica).then_some((replica, key)));
                }
            }
        }
        if let Some((replica, key)) = routed {
            self.invariants
                .violate(24, format!("the leader routes requests to {replica}, which has outdated data of {key}"));
        }
        let since = &mut self.data.history.outdated_since;
        since.retain(|writer, _| outdated.contains_key(writer));
        for (writer, key) in outdated {
            if !since.contains_key(&writer) {
                self.counts.count("replicas on outdated data reached");
            }
            let length = self.now - *since.entry(writer).or_insert(self.now);
            self.invariants.require(length < STOP_TIME_MS, 24, || {
                format!("{} goes on writing to outdated data of {key}", writer.1)
            });
        }
    }

    /// Checks a start order: no node that the leader reaches may run another writer, and none of its nodes may have newer data.
    pub(crate) fn check_only_writer(&mut self, leader: ControllerIndex, node: NodeId, digest: SpecDigest) {
        let Some((view, spec)) = self.controllers[leader].core.view().cluster().zip(self.specs.get(&digest)) else {
            return;
        };
        let is_excluded = |server: &ServerIndex| {
            self.reached_server(&view, *server)
                .is_some_and(|other| other != node || spec.template.main.mounts.has_one_writer())
        };
        let other = (0..self.servers.len()).filter(is_excluded).find_map(|server| {
            volume_keys(spec).find_map(|key| Some((self.mounting(server, &key).next()?, key.clone())))
        });
        // An agent that knows a later leader refuses the order. That leader may have restored the volume since.
        let target = self.servers.iter().find(|server| server.node == Some(node));
        let is_refused =
            target.and_then(|one| one.agent.as_ref()).is_some_and(|agent| agent.fence() > view.state.fence);
        let newer = volume_keys(spec).find_map(|key| Some((self.node_with_newer_data(&view, &key)?, key)));
        self.invariants.require(other.is_none(), 24, || format!("a replica is started on {node} beside {other:?}"));
        self.invariants.require(is_refused || newer.is_none(), 25, || {
            format!("a replica is started on {node}, but {newer:?} is newer")
        });
    }

    /// Also finds nodes that the leader does not reach. Of a server that has joined since the restore, it knows only what it was told.
    fn node_with_newer_data(&self, view: &ClusterView<'_>, key: &str) -> Option<NodeId> {
        let recorded = view.model.volumes.get(key)?.generation;
        let holders = (0..self.servers.len()).filter(|server| self.generation_on(*server, key) > Some(recorded));
        let is_known = |node: &NodeId| {
            let is_from_backup = view.model.nodes.get(node).is_some_and(|known| known.joined <= view.model.restored_at);
            is_from_backup || view.model.awaited_nodes.contains(node) || view.state.volumes.disk(*node).is_some()
        };
        holders.filter_map(|server| self.servers[server].node).find(is_known)
    }

    fn check_owners(&mut self) {
        let wrong = self.replica_of_another_app();
        self.invariants.require(wrong.is_none(), 26, || wrong.unwrap_or_default());
    }

    fn replica_of_another_app(&self) -> Option<String> {
        let view = self.leader_view()?;
        let name = |spec: &AppSpec| format!("{}/{}", spec.tenant, spec.name);
        let mut counted = view.state.replicas.iter().filter(|replica| replica.ownership == OwnershipStatus::Declared);
        counted.find_map(|replica| {
            let (own, app) =
                (name(self.specs.get(&replica.digest)?), name(&view.model.apps.get(&replica.app)?.current.spec));
            (own != app).then(|| format!("{} was started for {own}, and counts for {app}", replica.id))
        })
    }

    /// A reused id is reported at the end, so that its consequences are found first.
    fn note_ids(&mut self) {
        let Some(model) = self.leader_view().map(|view| view.model) else { return };
        let apps = model.apps.values().flat_map(|app| {
            let (id, spec) = (u64::from(app.id.0), &app.current.spec);
            let revision = ("revision", id, u64::from(app.current.number.0));
            [(("app", id, 0), format!("{}/{}", spec.tenant, spec.name)), (revision, spec.template.main.image.clone())]
        });
        let nodes = model.nodes.values().map(|node| (("node", u64::from(node.id.0), 0), node.machine.clone()));
        let volumes = model.volumes.iter().map(|(key, record)| (("generation", record.generation.0, 0), key.clone()));
        let secrets = model
            .secrets
            .values()
            .flatten()
            .map(|one| (("secret version", u64::from(one.version), 0), one.at.to_string()));
        let operations = model.operations.values().map(|one| (("operation", one.id.0, 0), one.started.to_string()));
        let (incarnation, all) = (model.incarnation, apps.chain(nodes).chain(volumes).chain(secrets).chain(operations));
        for (id, name) in all.collect::<Vec<_>>() {
            let first = self.data.history.ids.entry(id).or_insert_with(|| name.clone());
            if *first != name {
                self.data.history.reused_id.get_or_insert(format!("{id:?} has named {first} and {name}"));
            }
        }
        self.data.used_incarnations.insert(incarnation);
    }

    pub(super) fn check_deletion(&mut self, server: ServerIndex, SimulatedFile { held, content }: &SimulatedFile) {
        let (history, label) = (&mut self.data.history, &held.label);
        if history.removed.contains(&(label.key.clone(), label.generation)) {
            self.counts.count("volume files removed by the operator");
            history.deletable.extend(&content.writes);
            return history.give_up(&label.key, label.generation);
        }
        let is_staged = held.state == VolumeFileState::Staged;
        self.counts.count(if is_staged {
            "staged files of failed operations deleted"
        } else {
            "replaced data expired"
        });
        // A staged backup has no write that a replica has made there.
        let is_backup = is_staged && content.chosen_as == label.generation;
        let files = || self.servers.iter().flat_map(|server| &server.disk.files);
        let lost = content
            .writes
            .difference(&history.deletable)
            .find(|write| !files().any(|file| file.content.writes.contains(write)));
        self.invariants.require(is_backup || lost.is_none(), 25, || {
            format!("server {server} has deleted {label:?} with the only record of write {lost:?}")
        });
    }

    pub(super) fn note_orphan_removal(&mut self, id: &str) {
        let orphan = self.leader_view().and_then(|view| view.find_orphan(id).ok());
        if let Some(OrphanSubject::File(_, file)) = orphan.map(|orphan| orphan.subject) {
            let file = (file.label.key.clone(), file.label.generation);
            self.data.history.removed.insert(file);
        }
    }

    /// Notes what an operator gives up with a change that a leader proposes.
    pub(crate) fn note_proposal(&mut self, leader: ControllerIndex, change: &Change) {
        let Some(view) = self.controllers[leader].core.view().cluster() else { return };
        let history = &mut self.data.history;
        let holder = |key: &str, generation| {
            let holds =
                |file: &&SimulatedFile| (&*file.held.label.key, file.held.label.generation) == (key, generation);
            self.servers.iter().find_map(|server| Some((server.node, server.disk.files.iter().find(holds)?)))
        };
        match change {
            Change::RemoveVolume { key } => {
                let generation = view.model.volumes.get(key).map(|record| record.generation).unwrap_or_default();
                history.removed.insert((key.clone(), generation));
                history.give_up(key, generation);
            }
            Change::AdvanceOperation(OperationStep {
                id,
                to: OperationPhase::Activating,
                keep_replaced: false,
                ..
            }) => {
                let transfer = view.model.operation(*id).and_then(|operation| operation.transfer());
                let replaces =
                    transfer.filter(|transfer| transfer.source != TransferSource::Nodes && !transfer.keep_replaced);
                let keys = replaces.into_iter().flat_map(|transfer| transfer.volumes.keys());
                let files = keys.filter_map(|key| holder(key, view.model.volumes.get(key)?.generation));
                history.deletable.extend(files.flat_map(|(_, file)| &file.content.writes));
            }
            // A restored state cannot know of data on a node that has not reported.
            Change::ApplyApps { .. } | Change::StartOperation(_) | Change::Adopt { .. }
                if view.model.incarnation > 1 =>
            {
                let is_unknown = |key: &str, generation| {
                    let is_recorded = view.model.volumes.get(key).is_some_and(|record| record.generation == generation);
                    !is_recorded
                        && holder(key, generation)
                            .is_none_or(|(node, _)| node.is_none_or(|node| view.state.volumes.disk(node).is_none()))
                };
                let unknown = history.newest.iter().filter(|(key, (generation, _))| is_unknown(key, *generation));
                let unknown: Vec<_> = unknown.map(|(key, (generation, _))| (key.clone(), *generation)).collect();
                unknown.into_iter().for_each(|(key, generation)| history.give_up(&key, generation));
            }
            _ => {}
        }
    }

    /// Returns the invariant and the reason if the cluster is not as declared yet.
    pub(crate) fn unsettled_data(&self, leader: ControllerIndex) -> Option<(u32, String)> {
        let core = &self.controllers[leader].core;
        if let Some(running) = core.model().operations.values().next() {
            return Some((27, format!("{} is in phase {:?}", running.describe(core.model()), running.phase)));
        }
        let processes = self.servers.iter().flat_map(|server| server.runtime.processes.values());
        let running = processes.filter(|process| !process.standby.is_out_of_service()).count();
        let wanted = core.model().apps.values().map(|app| app.wanted as usize).sum::<usize>();
        let unsettled = core.model().apps.values().find_map(|app| match core.view().settled(app.id, app.generation) {
            Settled::Yes => None,
            other => Some(format!(
                "{}: {other:?}, {:?}",
                app.id,
                core.view().app(app.id)?.unplaced.map(|unplaced| unplaced.text)
            )),
        });
        let orphans =
            core.view().cluster().map(|view| view.orphans().into_iter().map(|orphan| orphan.id).collect::<Vec<_>>());
        let is_repaired = if self.has_files() { wanted == core.model().apps.len() } else { self.is_repaired() };
        let unrepaired = (running != wanted || !is_repaired)
            .then(|| format!("{running} of {wanted} replicas run; orphans: {orphans:?}"));
        let reused = self.data.history.reused_id.clone().map(|text| (28, text));
        unsettled.or(unrepaired).map(|why| (17, why)).or(reused)
    }
}

/// A removed app has no routes, although its replicas may still be draining.
fn is_routed(view: &ClusterView<'_>, replica: ReplicaId) -> bool {
    let known = view.state.replicas.find(replica).map(|slot| view.state.replicas.at(slot));
    known.is_some_and(|known| view.model.apps.contains_key(&known.app) && known.route_status().is_some())
}

impl DataHistory {
    fn give_up(&mut self, key: &str, generation: VolumeGeneration) {
        let up_to = self.given_up.entry(key.to_owned()).or_default();
        *up_to = generation.max(*up_to);
    }
}
