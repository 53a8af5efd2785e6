//! Runs Bellows and both models on one trace.

use bellows_sim::chaos::{self, ReplayOutcome, ReplayedApp, ReplayedLoad};
use bellows_types::app::{Scale, ScalingPolicy};
use bellows_types::{AppSpec, Millis};
use serde::Serialize;

use crate::measures::{Lateness, ReplayMeasures};
use crate::models::{self, ModelledApp};
use crate::trace::LoadTrace;

/// Knative's default request timeout. HPA has none, because it carries no requests.
const MODEL_TIMEOUT: Millis = Millis(300_000);

/// Every output that shows the models has this note.
pub const MODEL_NOTE: &str = "HPA and Knative are models of their documented default rules, not measurements of those programs. \
                              Both aim at 70% of a replica's capacity.";

#[derive(Debug, thiserror::Error)]
pub enum ComparisonError {
    #[error("app {0} scales by memory, which cannot be derived from the times of requests")]
    MemoryPolicy(String),
    #[error("app {0} has no replica that could answer a request")]
    NoReplicas(String),
    #[error("app {0} has no port, so it receives no requests")]
    NoPort(String),
    #[error(
        "every request to app {app} would fail: its route's timeouts.request is {timeout}, less than the service time"
    )]
    Timeout { app: String, timeout: Millis },
    #[error("app {app} cannot run in the simulated cluster: {reason}")]
    Refused { app: String, reason: String },
}

impl ComparisonError {
    pub fn advice(&self) -> &'static str {
        match self {
            Self::MemoryPolicy(_) => {
                "replay a copy of the file with a policy for concurrency, requests_per_second or cpu only"
            }
            Self::NoReplicas(_) => "raise `replicas`, or declare a `policy`",
            Self::NoPort(_) => "add the port on which the app listens, for example `ports: [8080]`",
            Self::Timeout { .. } => "raise `timeouts.request`, or replay shorter requests",
            Self::Refused { .. } => "correct the app file",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ComparedScaler {
    Bellows,
    HpaModel,
    KnativeModel,
}

impl ComparedScaler {
    pub fn label(self) -> &'static str {
        match self {
            Self::Bellows => "Bellows",
            Self::HpaModel => "HPA (model)",
            Self::KnativeModel => "Knative (model)",
        }
    }
}

#[derive(Serialize)]
pub struct ScalerResult {
    pub autoscaler: ComparedScaler,
    #[serde(flatten)]
    pub measures: ReplayMeasures,
    #[serde(skip)]
    pub outcome: ReplayOutcome,
}

pub struct ScalerComparison<'a> {
    pub app: &'a ReplayedApp,
    pub trace: &'a LoadTrace,
    pub late: Lateness,
    /// Bellows, HPA, Knative.
    pub results: [ScalerResult; 3],
}

/// Returns how many requests one replica works on at once, if the spec says so.
pub fn default_threads(spec: &AppSpec) -> Option<u32> {
    spec.traffic.limit.or_else(|| match &spec.scale {
        Scale::Auto(autoscaling) => autoscaling.concurrency_target(),
        Scale::Fixed { .. } => None,
    })
}

fn policies(spec: &AppSpec) -> &[ScalingPolicy] {
    match &spec.scale {
        Scale::Auto(autoscaling) => &autoscaling.policies,
        Scale::Fixed { .. } => &[],
    }
}

/// Checks that arrival times are enough to replay the app.
pub fn check_replayable(spec: &AppSpec) -> Result<(), ComparisonError> {
    let name = spec.name.clone();
    if policies(spec).iter().any(|policy| matches!(policy, ScalingPolicy::Memory { .. })) {
        Err(ComparisonError::MemoryPolicy(name))
    } else if spec.scale == (Scale::Fixed { replicas: 0 }) {
        Err(ComparisonError::NoReplicas(name))
    } else if spec.ports().is_empty() {
        Err(ComparisonError::NoPort(name))
    } else {
        Ok(())
    }
}

fn modelled(app: &ReplayedApp) -> ModelledApp {
    let (min, max) = match &app.spec.scale {
        Scale::Auto(autoscaling) => (autoscaling.min, autoscaling.max),
        Scale::Fixed { replicas } => (*replicas, *replicas),
    };
    ModelledApp {
        min,
        max,
        capacity: app.spec.traffic.limit.unwrap_or(u32::MAX).min(app.threads).max(1),
        start_time: app.start_time,
        service_time: app.service_time,
        timeout: MODEL_TIMEOUT.max(app.spec.traffic.hold.time).max(app.start_time + app.start_time),
    }
}

impl<'a> ScalerComparison<'a> {
    pub fn run(app: &'a ReplayedApp, trace: &'a LoadTrace, late: Lateness) -> Result<Self, ComparisonError> {
        check_replayable(&app.spec)?;
        let timeouts: Option<Vec<Millis>> =
            app.spec.traffic.routes.iter().map(|route| route.timeouts.request).collect();
        if let Some(timeout) = timeouts.and_then(|all| all.into_iter().max()).filter(|most| *most < app.service_time) {
            return Err(ComparisonError::Timeout { app: app.spec.name.clone(), timeout });
        }
        let load = ReplayedLoad {
            durations: trace.durations.clone(),
            ..ReplayedLoad::new(trace.arrivals.clone(), trace.length.0)
        };
        let duration = |index| load.duration(index).unwrap_or(app.service_time);
        let bellows = chaos::replay(app, &load)
            .map_err(|reason| ComparisonError::Refused { app: app.spec.name.clone(), reason })?;
        let modelled = modelled(app);
        let outcomes = [
            (ComparedScaler::Bellows, bellows),
            (ComparedScaler::HpaModel, models::hpa(&modelled, &load)),
            (ComparedScaler::KnativeModel, models::knative(&modelled, &load)),
        ];
        let results = outcomes.map(|(autoscaler, outcome)| ScalerResult {
            autoscaler,
            measures: ReplayMeasures::of(&outcome, late, duration, trace.length),
            outcome,
        });
        Ok(Self { app, trace, late, results })
    }

    /// Returns whether the request with this index was late under one autoscaler.
    pub fn is_late(&self, result: &ScalerResult, index: usize) -> bool {
        let duration = self.trace.durations.as_ref().map_or(self.app.service_time, |durations| durations[index]);
        self.late.is_late(result.outcome.latencies[index], duration)
    }
}
