//! The app spec: what a tenant declares about an app. [`AppSpec::validate`] checks it before it is proposed to Raft.
//!
//! Each file holds a part of the spec with its validation and its wire conversion. A new field goes into a part of
//! [`ReplicaTemplate`] if its change must replace replicas, and into another part otherwise. The crate `bellows-appfile` lists all steps.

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
mod template;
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
pub use template::{ContainerTemplate, DisconnectPolicy, ReplicaNetwork, ReplicaTemplate};
pub use traffic::{FallbackReplica, HoldLimits, Port, Protocol, Route, RouteTimeouts, Traffic};
pub use validate::{FieldError, NAME_RULE};
#[cfg(feature = "wire")]
pub use wire::check_size;

use crate::units::{Bytes, Millis};

/// One revision of an app, as declared. A change of its template starts a rollout, and no other change does.
///
/// The other fields concern only the leader and the ingresses, or change while replicas run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppSpec {
    /// Unique within its tenant.
    pub name: String,
    pub tenant: String,
    pub template: ReplicaTemplate,
    /// By the name of the volume.
    pub volume_sizes: BTreeMap<String, Bytes>,
    /// Folders whose files may be lost with a replica. A `VOLUME` of the image within them gets no volume.
    #[serde(default)]
    pub disposable: Vec<String>,
    /// The versions of the secrets that are mounted with a signal, by name.
    pub signalled_secrets: BTreeMap<String, u32>,
    /// The app file declares no memory. Replicas reserve what they were measured to need, and at least
    /// [`ReplicaLimits::DEFAULT_MEMORY`].
    pub measures_memory: bool,
    pub scale: Scale,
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
    pub priority: i32,
    pub disruption_budget: Option<DisruptionBudget>,
    pub traffic: Traffic,
    /// Apps of other tenants that may call this one.
    pub allow: Vec<String>,
    /// See [`AppNames`].
    pub aliases: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Has its default values unless the app is a job. See [`Self::job`].
    pub job_rules: JobSpec,
    pub release: ReleaseRules,
    pub observability: Observability,
    #[serde(skip)]
    pub retired: RetiredFields,
}

impl AppSpec {
    /// Returns whether replicas of both specs are interchangeable.
    pub fn runs_same(&self, other: &Self) -> bool {
        (&self.name, &self.tenant, &self.template) == (&other.name, &other.tenant, &other.template)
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
}
