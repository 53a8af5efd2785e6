//! The app spec: what a tenant declares about an app. [`AppSpec::validate`] checks it before it is proposed to Raft.
//!
//! Each file holds a part of the spec with its validation and its wire conversion. Add a new field to a part, not to [`AppSpec`]
//! itself, whose own fields are spread over three files. The crate `bellows-appfile` lists all steps.

pub mod access;
pub mod bounds;
pub mod canary;
pub mod certificates;
pub mod container;
pub mod cron;
pub mod docker;
pub mod files;
pub mod health;
#[cfg(feature = "wire")]
mod image;
pub mod jobs;
pub mod limits;
pub mod metrics;
mod migrate;
pub mod mounts;
pub mod names;
pub mod observability;
pub mod placement;
pub mod request_match;
pub mod scale;
pub mod schedule;
pub mod security;
pub mod standby;
pub mod sticky;
pub mod traffic;
pub mod validate;
mod wire;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use access::EgressRule;
pub use canary::CanaryStep;
pub use certificates::{CertificateScope, CertificateSource};
pub use container::{ContainerOptions, Ulimit};
pub use docker::{CheckTiming, DockerHealth, DockerRules, DockerState, RestartPolicy};
pub use health::{CheckAction, HealthCheck, HealthChecks};
pub use jobs::{AppKind, BeforeRelease, JobSchedule, JobSpec, Overlap, ReleaseRules, RunLimits, RunOptions};
pub use limits::{DiskRates, ReplicaLimits};
pub use metrics::{MetricPolicy, MetricSource, MetricValue};
pub use migrate::RetiredFields;
pub use mounts::Mounts;
pub use names::AppNames;
pub use observability::{LogOptions, Observability, PrometheusEndpoint};
pub use placement::{Constraint, ConstraintOperator, DisruptionBudget, Spread, WhenFull};
pub use request_match::RequestMatch;
pub use scale::{Autoscaling, Scale, ScalingPolicy, ScalingRate};
pub use schedule::ScheduleWindow;
pub use security::SecurityOptions;
pub use standby::{StandbyMode, StandbyPolicy, StandbyTerms, WarmUpRequest};
pub use sticky::Sticky;
pub use traffic::{FallbackReplica, HoldLimits, Port, Protocol, Route, RouteTimeouts, Traffic};
pub use validate::{FieldError, NAME_RULE};
#[cfg(feature = "wire")]
pub use wire::check_size;

use crate::architecture::ImageManifests;
use crate::units::{Millis, Resources};

/// One revision of an app, as declared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppSpec {
    /// Unique within its tenant.
    pub name: String,
    pub tenant: String,
    /// As written in the app file, for example `web:1.2`.
    pub image: String,
    /// The manifest digest that `image` resolved to, `sha256:<64 hex>`.
    pub image_digest: String,
    #[serde(default, skip_serializing_if = "ImageManifests::is_only_amd64")]
    pub image_manifests: ImageManifests,
    /// Replaces the image's entrypoint when not empty.
    pub command: Vec<String>,
    /// Replaces the image's default arguments when not empty.
    pub args: Vec<String>,
    /// Added to the image's environment.
    pub env: BTreeMap<String, String>,
    /// Reserved on the node for each replica. Also its limits, unless `limits` has higher ones.
    pub resources: Resources,
    #[serde(flatten)]
    pub limits: ReplicaLimits,
    pub scale: Scale,
    /// Without a readiness check, a replica is ready when it listens on the first port.
    pub ports: Vec<Port>,
    /// Time between SIGTERM and SIGKILL.
    pub stop_grace: Millis,
    /// A parked replica that does not become idle is stopped after this time.
    pub drain_deadline: Millis,
    /// A new revision replaces the last good one only after its trial replica has been ready for this long. Absent: the leader's default.
    pub min_ready: Option<Millis>,
    /// A revision that is still on trial after this time is rolled back.
    pub rollback_after: Option<Millis>,
    /// A node must meet all of them.
    pub constraints: Vec<Constraint>,
    pub spread: Option<Spread>,
    pub max_per_node: Option<u32>,
    /// On a full cluster, an app takes room from those with a lower one.
    #[serde(default)]
    pub priority: i32,
    #[serde(default)]
    pub disruption_budget: Option<DisruptionBudget>,
    pub on_disconnect: DisconnectPolicy,
    #[serde(default)]
    pub traffic: Traffic,
    #[serde(default)]
    pub health: HealthChecks,
    #[serde(default)]
    pub security: SecurityOptions,
    #[serde(default)]
    pub container: ContainerOptions,
    #[serde(default)]
    pub mounts: Mounts,
    /// Apps of other tenants that may call this one.
    #[serde(default)]
    pub allow: Vec<String>,
    #[serde(default)]
    pub egress_to: Vec<EgressRule>,
    /// Counts `bellows restart`, so that a restart is a release.
    #[serde(default)]
    pub restarts: u32,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(default)]
    pub names: AppNames,
    #[serde(default)]
    pub kind: AppKind,
    #[serde(default)]
    pub release: ReleaseRules,
    #[serde(default)]
    pub observability: Observability,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub like_docker: Option<Box<DockerRules>>,
    #[serde(skip)]
    pub retired: RetiredFields,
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
    /// Returns whether its replicas may reach any machine outside the cluster.
    pub fn has_egress(&self) -> bool {
        self.security.egress || !self.egress_to.is_empty()
    }

    /// Returns the most memory that a replica may use.
    pub fn memory_limit(&self) -> crate::Bytes {
        self.limits.memory_limit.unwrap_or(self.resources.memory)
    }

    pub fn has_http_port(&self) -> bool {
        self.ports.iter().any(|port| port.protocol != Protocol::Tcp)
    }

    pub fn schedule(&self) -> &[ScheduleWindow] {
        match &self.scale {
            Scale::Auto(bounds) => &bounds.schedule,
            Scale::Fixed { .. } => &[],
        }
    }

    pub fn has_no_wake(&self) -> bool {
        self.traffic.routes.iter().any(|route| !route.no_wake.is_empty())
    }

    pub fn scales_to_zero(&self) -> bool {
        matches!(&self.scale, Scale::Auto(bounds) if bounds.min == 0)
    }

    /// Returns whether replicas of both specs are interchangeable. Scaling, placement, shutdown and traffic rules concern only the
    /// leader and the ingresses, so a change of these replaces no replica.
    pub fn runs_same(&self, other: &Self) -> bool {
        let mut same_rules = other.clone();
        same_rules.scale = self.scale.clone();
        same_rules.constraints.clone_from(&self.constraints);
        same_rules.spread.clone_from(&self.spread);
        same_rules.max_per_node = self.max_per_node;
        same_rules.priority = self.priority;
        same_rules.disruption_budget = self.disruption_budget;
        same_rules.stop_grace = self.stop_grace;
        same_rules.drain_deadline = self.drain_deadline;
        same_rules.min_ready = self.min_ready;
        same_rules.rollback_after = self.rollback_after;
        same_rules.traffic = self.traffic.clone();
        same_rules.retired = self.retired;
        same_rules.limits.measures_memory = self.limits.measures_memory;
        same_rules.allow.clone_from(&self.allow);
        same_rules.labels.clone_from(&self.labels);
        same_rules.names.aliases.clone_from(&self.names.aliases);
        same_rules.observability = self.observability.clone();
        same_rules.release.recreates = self.release.recreates;
        same_rules.release.canary.clone_from(&self.release.canary);
        same_rules.release.ignores_errors = self.release.ignores_errors;
        same_rules.release.depends_on.clone_from(&self.release.depends_on);
        if let (Some(other), Some(own)) = (&mut same_rules.like_docker, &self.like_docker) {
            other.only_started.clone_from(&own.only_started);
        }
        if let (AppKind::Job(other), Some(own)) = (&mut same_rules.kind, self.job()) {
            other.clone_from(own);
        }
        // Volumes grow, and secrets with a signal change, while their replicas run.
        for (other, own) in same_rules.mounts.volumes.iter_mut().zip(&self.mounts.volumes) {
            other.size_bytes = own.size_bytes;
        }
        for (other, own) in same_rules.mounts.secrets.iter_mut().zip(&self.mounts.secrets) {
            if !own.signal.is_empty() {
                other.version = own.version;
            }
        }
        same_rules == *self
    }
}
