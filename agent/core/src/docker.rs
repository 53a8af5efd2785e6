//! Readiness and restarts of replicas that follow Docker.
//!
//! Such a replica gets connections whatever its health and its ports are. Only one that takes the place of another has to
//! offer what that one offers, so that a rollout fails no request.

use std::collections::BTreeSet;

use bellows_types::app::docker::MAX_LISTED_PORTS;
use bellows_types::app::{DockerState, RestartPolicy};
use serde::{Deserialize, Serialize};

use crate::core::AgentCore;
use crate::ids::ReplicaId;
use crate::replica::{ManagedReplica, Phase};
use crate::report::{ExitStatus, Reason};
use crate::runtime_events::QUIET_START;
use crate::units::Timestamp;

/// The kernel chooses random ports from here on. A program does not get the same one again.
const FIRST_RANDOM_PORT: u16 = 32_768;

/// The part of `like_docker` that the agent needs. The `serde` names are the stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerRunSpec {
    #[serde(rename = "restart")]
    pub restart: RestartPolicy,
    #[serde(rename = "declared_ports")]
    pub declared_ports: Vec<u16>,
    /// The ports of the image.
    #[serde(rename = "exposed_ports")]
    pub exposed_ports: Vec<u16>,
}

/// The TCP ports on which an attempt listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListeningPorts {
    /// On its own address, or on all addresses.
    pub reachable: BTreeSet<u16>,
    /// On a loopback address.
    pub private: BTreeSet<u16>,
}

impl DockerRunSpec {
    fn known_ports(&self) -> impl Iterator<Item = &u16> {
        self.declared_ports.iter().chain(&self.exposed_ports)
    }

    /// Returns whether an attempt that exits by itself is the last one.
    pub(crate) fn stays_stopped(&self, attempt: u32, exit: ExitStatus) -> bool {
        let RestartPolicy::OnFailure { max_restarts } = self.restart else { return false };
        exit == ExitStatus::Code(0) || max_restarts.is_some_and(|most| attempt > most)
    }

    pub(crate) fn limits_restarts(&self) -> bool {
        matches!(self.restart, RestartPolicy::OnFailure { max_restarts: Some(_) })
    }
}

impl ManagedReplica {
    /// Returns `None` unless it follows Docker and runs.
    pub(crate) fn docker_state(&self) -> Option<DockerState> {
        let rules = self.spec.docker.as_ref().filter(|_| self.has_process())?;
        let reachable = &self.observed.listeners.reachable;
        let known = rules.known_ports().filter(|port| reachable.contains(port));
        let ports: BTreeSet<&u16> = known.chain(reachable.range(..FIRST_RANDOM_PORT)).take(MAX_LISTED_PORTS).collect();
        let health = self.observed.probes.docker_health(&self.spec.health);
        Some(DockerState { ports: ports.into_iter().copied().collect(), health })
    }

    /// Describes what it lacks of what its predecessor offers.
    pub(crate) fn lack_as_successor(&self) -> Option<String> {
        let before = self.desired.predecessor.as_ref()?;
        let rules = self.spec.docker.as_ref()?;
        let own = self.docker_state()?;
        // The image's ports do not count, because a setting often replaces them.
        let mut required = before.ports.iter().filter(|port| rules.declared_ports.contains(port));
        let any = before.ports.first().filter(|_| own.ports.is_empty());
        match required.find(|port| !own.ports.contains(port)).or(any) {
            Some(port) => Some(format!("{}, unlike the replica that it replaces", self.describe_closed(*port))),
            None => (before.is_well() && !own.is_well()).then(|| "its health check has not passed yet".to_owned()),
        }
    }

    /// Returns a warning for a declared port that works only inside the replica. That is a mistake also under Docker.
    pub(crate) fn private_port_warning(&self) -> Option<Reason> {
        let ListeningPorts { reachable, private } = &self.observed.listeners;
        let mut declared = self.spec.docker.as_ref()?.declared_ports.iter();
        let port = declared.find(|port| private.contains(port) && !reachable.contains(port))?;
        Some(Reason::new("private_port", self.describe_closed(*port)))
    }

    fn describe_closed(&self, port: u16) -> String {
        match self.observed.listeners.private.contains(&port) {
            true => format!("port {port} listens only on a loopback address; make it listen on 0.0.0.0"),
            false => format!("nothing listens on port {port}"),
        }
    }
}

impl AgentCore {
    pub(crate) fn listeners_changed(&mut self, id: ReplicaId, attempt: u32, listeners: ListeningPorts) {
        if let Some(replica) = self.live_attempt(id, attempt).filter(|replica| replica.has_process()) {
            replica.observed.listeners = listeners;
            self.mark_changed(id);
        }
    }

    /// Decides whether the attempt has become ready. It then stays ready until it exits.
    pub(crate) fn update_docker_readiness(&mut self, now: Timestamp, id: ReplicaId) {
        let is_running = |replica: &&mut ManagedReplica| replica.observed.phase == Phase::Running;
        let Some(replica) = self.replicas.get_mut(&id).filter(is_running) else { return };
        let Some(rules) = &replica.spec.docker else { return };
        if replica.observed.listening {
            replica.desired.predecessor = None;
            return;
        }

        // Workers often have the image of a server, so a first replica waits for a port only briefly.
        let quiet_until = replica.observed.started_at + QUIET_START;
        let lack = replica.lack_as_successor();
        let is_ready = match replica.desired.predecessor {
            Some(_) => lack.is_none(),
            None if rules.known_ports().next().is_none() => true,
            None => now >= quiet_until || !replica.observed.listeners.reachable.is_empty(),
        };
        let lack = lack.filter(|_| now >= quiet_until);
        let has_other_lack = std::mem::replace(&mut replica.observed.closed_port, lack) != replica.observed.closed_port;
        if is_ready {
            replica.observed.listening = true;
            replica.desired.predecessor = None;
        } else if now < quiet_until {
            self.timers.insert((quiet_until, id));
        }
        if is_ready || has_other_lack {
            self.unreported.insert(id);
        }
    }
}
