//! What a replica is. A change of the template starts a rollout.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    AppKind, AppSpec, BeforeRelease, ContainerOptions, DockerRules, EgressRule, HealthChecks, Mounts, Port, Protocol,
    ReplicaLimits, SecurityOptions,
};
use crate::architecture::ImageManifests;
use crate::units::{Bytes, Millis, Resources};

/// Applying the log compares templates. A field may therefore leave it only for entries of a new feature level.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaTemplate {
    pub main: ContainerTemplate,
    pub network: ReplicaNetwork,
    pub kind: AppKind,
    /// It decides which names the replica resolves.
    pub project: Option<String>,
    pub before_release: Option<BeforeRelease>,
    pub like_docker: Option<Box<DockerRules>>,
    pub on_disconnect: DisconnectPolicy,
    /// Counts `bellows restart`, so that a restart is a rollout.
    pub restarts: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTemplate {
    /// As written in the app file, for example `web:1.2`.
    pub image: String,
    /// The manifest digest that `image` resolved to, `sha256:<64 hex>`.
    pub image_digest: String,
    pub image_manifests: ImageManifests,
    /// Replaces the image's entrypoint when not empty.
    pub command: Vec<String>,
    /// Replaces the image's default arguments when not empty.
    pub args: Vec<String>,
    /// Added to the image's environment.
    pub env: BTreeMap<String, String>,
    /// Reserved on the node. Also its limits, unless `limits` has higher ones.
    pub resources: Resources,
    pub limits: ReplicaLimits,
    pub health: HealthChecks,
    pub security: SecurityOptions,
    pub options: ContainerOptions,
    pub mounts: Mounts,
}

/// The replica's network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaNetwork {
    /// Without a readiness check, a replica is ready when it listens on the first port.
    pub ports: Vec<Port>,
    /// See [`super::AppNames`].
    pub all_ports: bool,
    /// Allows connections to hosts other than the node.
    pub egress: bool,
    pub egress_to: Vec<EgressRule>,
}

/// What an agent does with an app's replicas while it has no connection to a leader.
///
/// Stored in the agents' journals: a renamed variant needs `#[serde(rename)]` with its old name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DisconnectPolicy {
    /// The cluster may run more replicas than wanted for a while, because the leader replaces those on silent nodes.
    #[default]
    KeepRunning,
    /// The agent stops the replicas after this time. The leader replaces them only after this time and a margin.
    StopAfter(Millis),
}

impl AppSpec {
    /// Returns what each replica declares.
    pub fn resources(&self) -> Resources {
        self.template.main.resources
    }

    /// Returns the most memory that a replica may use.
    pub fn memory_limit(&self) -> Bytes {
        self.template.main.limits.memory_limit.unwrap_or(self.resources().memory)
    }

    pub fn ports(&self) -> &[Port] {
        &self.template.network.ports
    }

    pub fn has_http_port(&self) -> bool {
        self.ports().iter().any(|port| port.protocol != Protocol::Tcp)
    }

    /// Returns whether its replicas may reach any machine outside the cluster.
    pub fn has_egress(&self) -> bool {
        self.template.network.egress || !self.template.network.egress_to.is_empty()
    }

    pub fn with_template(mut self, change: impl FnOnce(&mut ReplicaTemplate)) -> Self {
        change(&mut self.template);
        self
    }

    pub fn with_image(self, image: impl Into<String>) -> Self {
        self.with_template(|template| template.main.image = image.into())
    }

    pub fn with_resources(self, resources: Resources) -> Self {
        self.with_template(|template| template.main.resources = resources)
    }

    pub fn with_ports(self, ports: Vec<Port>) -> Self {
        self.with_template(|template| template.network.ports = ports)
    }
}
