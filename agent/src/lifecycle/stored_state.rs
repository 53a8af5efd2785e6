//! Reads what an earlier agent has left: its journal, its containers, images and volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellows_agent_core::{Bytes, CpuMilli, Record, ReplicaId, Resources, SpecDigest};
use bellows_image::Store;
use bellows_runtime::handle::AdoptedContainer;

use super::agent::StartError;
use crate::app_logs::LoggedAttempt;
use crate::config::AgentConfig;
use crate::images::NodeStore;
use crate::replicas::containers::{ContainerRuntime, parse_container_id};
use crate::state_dir::StateDir;
use crate::state_dir::journal::Journal;
use crate::state_dir::spec_store::SpecStore;
use crate::volumes::VolumeStore;
use crate::worker::log_failure;

/// What was stored before this start, read by a blocking thread.
pub(crate) struct StoredState {
    pub(crate) journal: Journal,
    pub(crate) specs: SpecStore,
    pub(crate) records: Vec<Record>,
    pub(crate) adopted: Vec<AdoptedContainer>,
    /// The same containers, for the logs of their apps.
    pub(crate) logged: Vec<LoggedAttempt>,
    /// Ended replicas whose files the runtime holds.
    pub(crate) held: Vec<ReplicaId>,
    pub(crate) image_store: NodeStore,
    pub(crate) volumes: Arc<VolumeStore>,
    pub(crate) capacity: Resources,
    /// Boot id of the server.
    pub(crate) boot: String,
}

impl StoredState {
    pub(crate) fn read(
        config: &AgentConfig,
        dir: &StateDir,
        containers: &dyn ContainerRuntime,
    ) -> Result<Self, StartError> {
        let runtime_error = |operation| move |source| StartError::Runtime { operation, source: Box::new(source) };
        let mut specs = SpecStore::default();
        let (journal, records) = Journal::open(&dir.journal(), &mut specs)?;
        let store_error = |source| StartError::Store { path: config.store.clone(), source };
        let store = Store::open(&config.store).map_err(store_error)?.for_node();
        let (pins, is_private) =
            (store.pins(dir.path()).map_err(store_error)?, store.folder() == dir.path().join("images"));
        let image_store = NodeStore { store, pins, is_private, max_age: config.image_max_age };
        let adopted = containers.adopt().map_err(runtime_error("adopt the containers of"))?;
        let held = containers.held_replicas().map_err(runtime_error("find the kept files of"))?;
        let usage = containers.node_usage().map_err(runtime_error("measure this node with"))?;
        let capacity =
            Resources { cpu: CpuMilli(usage.capacity_cpu_milli), memory: Bytes(usage.capacity_memory_bytes) };
        let boot = std::fs::read_to_string(crate::state_dir::shutdown::BOOT_ID_PATH).map_err(StartError::Boot)?;
        let volumes = Arc::new(VolumeStore::open(dir.path().join("volumes")));
        let boot = boot.trim().to_owned();
        let mut stored =
            Self { journal, specs, records, adopted, logged: Vec::new(), held, image_store, volumes, capacity, boot };
        stored.logged = stored.logged_attempts(containers);
        stored.claim_volumes();
        stored.claim_layers();
        Ok(stored)
    }

    /// Ended containers are included, because their last lines may not be copied yet.
    fn logged_attempts(&self, containers: &dyn ContainerRuntime) -> Vec<LoggedAttempt> {
        let ordered = |record: &Record| match record {
            Record::Ordered { replica, digest, .. } => Some((*replica, self.specs.find(digest)?.clone())),
            _ => None,
        };
        let specs: BTreeMap<_, _> = self.records.iter().filter_map(ordered).collect();
        let logged = |container: &AdoptedContainer| {
            let id = match container {
                AdoptedContainer::Running(running) => &running.id,
                AdoptedContainer::Ended(ended) => &ended.id,
                AdoptedContainer::Unmanaged(_) => return None,
            };
            let attempt = parse_container_id(id)?;
            let files =
                containers.log_until_forgotten(id).map_err(|error| log_failure("find the log of", id, Err(error)));
            Some(LoggedAttempt { attempt, files: files.ok()?, spec: specs.get(&attempt.0).cloned() })
        };
        self.adopted.iter().filter_map(logged).collect()
    }

    fn running_replicas(&self) -> impl Iterator<Item = ReplicaId> {
        self.adopted.iter().filter_map(|container| match container {
            AdoptedContainer::Running(running) => parse_container_id(&running.id).map(|(replica, _)| replica),
            _ => None,
        })
    }

    /// Gives running containers their claims, before a session can bring a call.
    fn claim_volumes(&self) {
        let live = live_replicas(&self.records);
        super::unmanaged::hold_volumes(&self.adopted, &live, &self.specs, &self.volumes);
        for replica in self.running_replicas() {
            let Some(spec) = live.get(&replica).and_then(|digest| self.specs.find(digest)) else { continue };
            for volume in spec.mounts.iter().flat_map(|mounts| &mounts.volumes) {
                self.volumes.adopt_claim(replica, spec, volume);
            }
        }
    }

    /// Keeps new replicas from taking the layers of those that have been launched, or whose files are held.
    fn claim_layers(&self) {
        let live = live_replicas(&self.records);
        let running: BTreeSet<ReplicaId> = self.running_replicas().collect();
        for record in &self.records {
            let &Record::Ordered { replica, app, ref digest, .. } = record else { continue };
            let Some(spec) = self.specs.find(digest).filter(|spec| spec.like_docker.is_some()) else { continue };
            let claimed = match live.contains_key(&replica) {
                true if running.contains(&replica) || self.held.contains(&replica) => {
                    self.volumes.adopt_layer(replica, app, spec)
                }
                true if self.logged.iter().any(|one| one.attempt.0 == replica) => {
                    self.volumes.claim_layer(replica, app, spec).map(drop)
                }
                false if self.held.contains(&replica) => self.volumes.adopt_ended(replica, app, spec),
                _ => Ok(()),
            };
            if let Err(error) = claimed {
                tracing::error!(%replica, error = bellows_types::error_chain(&error), "cannot keep the files of a replica");
            }
        }
    }
}

/// Returns the replicas that had not ended when the journal was last written.
pub(crate) fn live_replicas(records: &[Record]) -> BTreeMap<ReplicaId, SpecDigest> {
    let mut live = BTreeMap::new();
    for record in records {
        match record {
            Record::Ordered { replica, digest, .. } => drop(live.insert(*replica, *digest)),
            Record::Ended { replica, .. } | Record::Forgotten { replica } => drop(live.remove(replica)),
            _ => {}
        }
    }
    live
}
