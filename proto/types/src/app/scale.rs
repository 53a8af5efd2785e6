//! The wanted number of replicas: fixed, or computed by the autoscaler.

use serde::{Deserialize, Serialize};

use super::bounds;
use super::metrics::{MAX_METRICS, MetricPolicy};
use super::schedule::{MAX_WINDOWS, ScheduleWindow};
use super::standby::StandbyPolicy;
use super::validate::{Validator, number, percent};
use crate::units::{Millis, Permille};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scale {
    Fixed { replicas: u32 },
    Auto(Autoscaling),
}

impl Default for Scale {
    fn default() -> Self {
        Self::Fixed { replicas: 0 }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autoscaling {
    pub min: u32,
    pub max: u32,
    /// Surplus replicas are retired when fewer have been wanted for this long.
    pub idle_grace: Millis,
    /// `idle_grace: auto`: the leader derives the time from the app's start time and the gaps between its requests.
    #[serde(default)]
    pub auto_idle_grace: bool,
    /// Ready replicas kept beyond the computed need.
    pub spare: u32,
    /// The policy that wants the most replicas decides.
    pub policies: Vec<ScalingPolicy>,
    #[serde(default)]
    pub up: Option<ScalingRate>,
    #[serde(default)]
    pub down: Option<ScalingRate>,
    #[serde(default)]
    pub standby: StandbyPolicy,
    #[serde(default)]
    pub metrics: Vec<MetricPolicy>,
    #[serde(default)]
    pub schedule: Vec<ScheduleWindow>,
}

/// Limits how fast the wanted count changes: at most `replicas` within any period of length `per`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingRate {
    pub replicas: u32,
    pub per: Millis,
}

/// Target value of a metric for each replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScalingPolicy {
    /// Share of the declared CPU.
    Cpu {
        target: Permille,
    },
    /// Requests in flight and held.
    Concurrency {
        target: u32,
    },
    RequestsPerSecond {
        target: u32,
    },
    /// Share of the declared memory.
    Memory {
        target: Permille,
    },
}

impl ScalingPolicy {
    /// Returns whether the metric can be measured without a running replica, because ingresses count it.
    pub fn counts_requests(&self) -> bool {
        matches!(self, Self::Concurrency { .. } | Self::RequestsPerSecond { .. })
    }
}

impl Scale {
    pub(super) fn validate(&self, validator: &mut Validator) {
        match self {
            Self::Fixed { replicas } => {
                validator.require_range(bounds::REPLICAS, "replicas", (*replicas).into(), number);
            }
            Self::Auto(autoscaling) => autoscaling.validate(validator),
        }
    }
}

impl Autoscaling {
    pub fn concurrency_target(&self) -> Option<u32> {
        self.policies.iter().find_map(|policy| match policy {
            ScalingPolicy::Concurrency { target } => Some(*target),
            _ => None,
        })
    }

    /// Returns the highest `max` that the schedule can lead to.
    pub fn highest_max(&self) -> u32 {
        self.schedule.iter().filter_map(|window| window.max).fold(self.max, u32::max)
    }

    /// Returns whether something other than requests can start the first replica.
    pub fn has_metrics_or_schedule(&self) -> bool {
        !self.metrics.is_empty() || !self.schedule.is_empty()
    }

    fn validate_metrics_and_schedule(&self, validator: &mut Validator) {
        if self.metrics.len() > MAX_METRICS || self.schedule.len() > MAX_WINDOWS {
            let advice = format!("use at most {MAX_METRICS} metrics and {MAX_WINDOWS} windows");
            return validator.reject("policy", "has too many metrics or windows", advice);
        }
        for (index, metric) in self.metrics.iter().enumerate() {
            let field = format!("policy.metrics[{index}]");
            let is_new = self.metrics[..index].iter().all(|earlier| earlier.name != metric.name);
            validator.require(
                is_new,
                &field,
                format!("the name \"{}\" is used twice", metric.name),
                "give each metric its own name",
            );
            metric.validate(validator, &field);
        }
        for (index, window) in self.schedule.iter().enumerate() {
            window.validate(validator, &format!("policy.schedule[{index}]"), self);
        }
    }

    fn validate(&self, validator: &mut Validator) {
        let Self { min, max, spare, .. } = *self;
        validator.require_range(bounds::REPLICAS, "policy.min", min.into(), number);
        validator.require_range(bounds::MAX_REPLICAS, "policy.max", max.into(), number);
        validator.require_range(bounds::IDLE_GRACE_MS, "policy.idle_grace", self.idle_grace.0, Millis);
        validator.require(min <= max, "policy.min", format!("min {min} is above max {max}"), "lower min or raise max");
        validator.require(
            spare <= max,
            "policy.spare",
            format!("spare {spare} is above max {max}"),
            "lower spare or raise max",
        );
        validator.require(
            !self.policies.is_empty() || self.has_metrics_or_schedule(),
            "policy",
            "has no target, so nothing decides the number of replicas",
            "add a target, for example `cpu: {target: 60%}`",
        );
        let can_start_from_zero =
            self.policies.iter().any(ScalingPolicy::counts_requests) || self.has_metrics_or_schedule();
        validator.require(
            min > 0 || can_start_from_zero || self.policies.is_empty(),
            "policy.min",
            "0 replicas use no CPU and no memory, so these policies could never start the first one",
            "set it to at least 1, or add a target for concurrency or requests_per_second",
        );
        self.policies.iter().for_each(|policy| policy.validate(validator));
        self.validate_metrics_and_schedule(validator);
        validate_rate(validator, "policy.up", self.up);
        validate_rate(validator, "policy.down", self.down);
    }
}

impl ScalingPolicy {
    fn validate(&self, validator: &mut Validator) {
        let (field, range, target) = match self {
            Self::Cpu { target: Permille(share) } => ("policy.cpu.target", bounds::CPU_TARGET_PERMILLE, share),
            Self::Memory { target: Permille(share) } => ("policy.memory.target", bounds::MEMORY_TARGET_PERMILLE, share),
            Self::Concurrency { target } => ("policy.concurrency.target", bounds::CONCURRENCY, target),
            Self::RequestsPerSecond { target } => ("policy.requests_per_second.target", bounds::REQUEST_RATE, target),
        };
        match self.counts_requests() {
            true => validator.require_range(range, field, (*target).into(), number),
            false => validator.require_range(range, field, (*target).into(), percent),
        }
    }
}

fn validate_rate(validator: &mut Validator, field: &str, rate: Option<ScalingRate>) {
    if let Some(ScalingRate { replicas, per }) = rate {
        validator.require_range(bounds::MAX_REPLICAS, &format!("{field}.copies"), replicas.into(), number);
        validator.require_range(bounds::RATE_PERIOD_MS, &format!("{field}.per"), per.0, Millis);
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;
    use proto::policy::Reading;

    use super::{Autoscaling, Scale, ScalingPolicy, ScalingRate};
    use crate::app::StandbyMode;
    use crate::units::{Millis, Permille};
    use crate::wire::{InvalidField, convert_all, required};

    impl From<&Scale> for proto::app_spec::Scale {
        fn from(scale: &Scale) -> Self {
            match scale {
                Scale::Fixed { replicas } => Self::Replicas(*replicas),
                Scale::Auto(autoscaling) => Self::Elastic(proto::Elastic {
                    min: autoscaling.min,
                    max: autoscaling.max,
                    idle_grace_ms: autoscaling.idle_grace.0,
                    auto_idle_grace: autoscaling.auto_idle_grace,
                    spare: autoscaling.spare,
                    policies: autoscaling.policies.iter().map(Into::into).collect(),
                    up: autoscaling.up.map(Into::into),
                    down: autoscaling.down.map(Into::into),
                    metrics: autoscaling.metrics.iter().map(Into::into).collect(),
                    schedule: autoscaling.schedule.iter().map(Into::into).collect(),
                    standby: autoscaling.standby.replicas,
                    standby_frozen: autoscaling.standby.mode == StandbyMode::Frozen,
                    warm_up: autoscaling.standby.warm_up_path.clone().map(|path| proto::WarmUp { path }),
                }),
            }
        }
    }

    impl TryFrom<proto::app_spec::Scale> for Scale {
        type Error = InvalidField;

        fn try_from(scale: proto::app_spec::Scale) -> Result<Self, InvalidField> {
            let elastic = match scale {
                proto::app_spec::Scale::Replicas(replicas) => return Ok(Self::Fixed { replicas }),
                proto::app_spec::Scale::Elastic(elastic) => elastic,
            };
            Ok(Self::Auto(Autoscaling {
                standby: (&elastic).into(),
                min: elastic.min,
                max: elastic.max,
                idle_grace: Millis(elastic.idle_grace_ms),
                auto_idle_grace: elastic.auto_idle_grace,
                spare: elastic.spare,
                policies: convert_all("elastic.policies", elastic.policies)?,
                up: elastic.up.map(Into::into),
                down: elastic.down.map(Into::into),
                metrics: convert_all("elastic.metrics", elastic.metrics)?,
                schedule: convert_all("elastic.schedule", elastic.schedule)?,
            }))
        }
    }

    impl From<&ScalingPolicy> for proto::Policy {
        fn from(policy: &ScalingPolicy) -> Self {
            let reading = match *policy {
                ScalingPolicy::Cpu { target } => Reading::Cpu(proto::CpuPolicy { target_permille: target.0 }),
                ScalingPolicy::Memory { target } => Reading::Memory(proto::MemoryPolicy { target_permille: target.0 }),
                ScalingPolicy::Concurrency { target } => Reading::Concurrency(proto::ConcurrencyPolicy { target }),
                ScalingPolicy::RequestsPerSecond { target } => {
                    Reading::RequestsPerSecond(proto::RequestRatePolicy { target })
                }
            };
            Self { reading: Some(reading) }
        }
    }

    impl TryFrom<proto::Policy> for ScalingPolicy {
        type Error = InvalidField;

        fn try_from(policy: proto::Policy) -> Result<Self, InvalidField> {
            Ok(match required("reading", policy.reading)? {
                Reading::Cpu(cpu) => Self::Cpu { target: Permille(cpu.target_permille) },
                Reading::Memory(memory) => Self::Memory { target: Permille(memory.target_permille) },
                Reading::Concurrency(concurrency) => Self::Concurrency { target: concurrency.target },
                Reading::RequestsPerSecond(rate) => Self::RequestsPerSecond { target: rate.target },
            })
        }
    }

    impl From<ScalingRate> for proto::Rate {
        fn from(rate: ScalingRate) -> Self {
            Self { copies: rate.replicas, per_ms: rate.per.0 }
        }
    }

    impl From<proto::Rate> for ScalingRate {
        fn from(rate: proto::Rate) -> Self {
            Self { replicas: rate.copies, per: Millis(rate.per_ms) }
        }
    }
}
