//! Apps that run to completion, and what a release waits for.

use serde::{Deserialize, Serialize};

use super::bounds::{self, is_name};
use super::validate::{NAME_RULE, Validator, number};
use super::{AppSpec, CanaryStep, HealthChecks, Scale, Traffic};
use crate::units::Millis;

pub const MAX_DEPENDENCIES: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppKind {
    /// Its replicas are restarted when they exit.
    #[default]
    Service,
    /// It has runs instead of replicas.
    Job,
    /// One run of the app with the same name. Only the controller declares it.
    Run(RunOptions),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    pub limits: RunLimits,
    /// Absent: it runs once when it is applied, and again when its program changes.
    pub schedule: Option<JobSchedule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunLimits {
    /// Further attempts after a failed one.
    pub retries: u32,
    /// Counts from the first start, over all attempts.
    pub deadline: Option<Millis>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSchedule {
    pub cron: String,
    pub time_zone: String,
    pub overlap: Overlap,
    /// Times that have passed without a leader are left out. Otherwise one run makes up for all of them.
    pub skips_missed: bool,
}

/// What happens when a run is due while an earlier one has not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlap {
    Skip,
    Allow,
    Replace,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOptions {
    pub limits: RunLimits,
    /// The replica runs no program of its own. A client executes one in it.
    pub is_interactive: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseRules {
    /// All old replicas end before a new one starts.
    pub recreates: bool,
    /// Names of apps of the tenant. Services must be ready, and jobs must have completed.
    pub depends_on: Vec<String>,
    /// Those of `depends_on` that only have to run, whatever their health. Only with `like_docker`.
    pub only_started: Vec<String>,
    /// Empty: the rollout starts as soon as the test replica has passed.
    #[serde(default)]
    pub canary: Vec<CanaryStep>,
    /// The app file has `stop_on_errors: false`.
    #[serde(default)]
    pub ignores_errors: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeforeRelease {
    /// Empty: the app's command.
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub limits: RunLimits,
}

impl RunLimits {
    fn validate(self, validator: &mut Validator, prefix: &str) {
        validator.require_range(bounds::RETRIES, &format!("{prefix}retries"), self.retries.into(), number);
        if let Some(deadline) = self.deadline {
            validator.require_range(bounds::RUN_DEADLINE_MS, &format!("{prefix}deadline"), deadline.0, Millis);
        }
    }
}

impl AppSpec {
    pub fn job(&self) -> Option<&JobSpec> {
        (self.template.kind == AppKind::Job).then_some(&self.job_rules)
    }

    pub fn with_job(self, job_rules: JobSpec) -> Self {
        Self { job_rules, ..self }.with_template(|template| template.kind = AppKind::Job)
    }

    /// Returns whether a new revision has to wait for something.
    pub fn has_release_conditions(&self) -> bool {
        !self.release.depends_on.is_empty() || self.template.before_release.is_some()
    }

    pub fn job_schedule(&self) -> Option<&JobSchedule> {
        self.job()?.schedule.as_ref()
    }

    pub fn run_options(&self) -> Option<RunOptions> {
        if let AppKind::Run(options) = self.template.kind { Some(options) } else { None }
    }

    /// Returns the spec for a run of this app. It keeps the name, so that it gets the app's secrets and may call what the app may call.
    pub fn for_run(&self, options: RunOptions) -> Self {
        // The app's names must lead to its replicas, as in `bellows run db -- psql -h db`.
        let names_app = |name: &String| self.job().is_none() && (*name == self.name || self.aliases.contains(name));
        let mut template = self.template.clone();
        template.kind = AppKind::Run(options);
        template.main.options.give_up_names(names_app);
        template.main.health = HealthChecks::default();
        template.network.ports.clear();
        template.network.all_ports = false;
        template.before_release = None;
        template.like_docker = None;
        Self {
            template,
            scale: Scale::Fixed { replicas: 1 },
            job_rules: JobSpec::default(),
            aliases: Vec::new(),
            release: ReleaseRules::default(),
            traffic: Traffic::default(),
            retired: super::RetiredFields::default(),
            allow: Vec::new(),
            drain_deadline: Millis(0),
            min_ready: None,
            rollback_after: None,
            spread: None,
            max_per_node: None,
            disruption_budget: None,
            observability: super::Observability { prometheus: None, ..self.observability },
            ..self.clone()
        }
    }

    /// Replaces the arguments, and also the command unless the new one is empty.
    pub fn with_program(mut self, command: &[String], args: &[String]) -> Self {
        if !command.is_empty() {
            self.template.main.command = command.to_vec();
        }
        self.with_template(|template| template.main.args = args.to_vec())
    }

    pub(super) fn validate_kind(&self, validator: &mut Validator) {
        match &self.template.kind {
            AppKind::Service => return,
            AppKind::Run(options) => return options.limits.validate(validator, ""),
            AppKind::Job => self.job_rules.limits.validate(validator, ""),
        }
        let only_for_services = [
            ("replicas", self.scale != Scale::Fixed { replicas: 0 }),
            ("ports", self.takes_calls()),
            ("aliases", !self.aliases.is_empty()),
            ("health", self.template.main.health != HealthChecks::default()),
            ("prometheus", self.observability.prometheus.is_some()),
            ("strategy", self.release.recreates),
            ("before_release", self.template.before_release.is_some()),
        ];
        for (field, is_set) in only_for_services {
            validator.require(!is_set, field, "is not for jobs", "remove it, or remove `kind: job`");
        }
    }

    pub(super) fn validate_release(&self, validator: &mut Validator) {
        let depends_on = &self.release.depends_on;
        if depends_on.len() > MAX_DEPENDENCIES {
            return validator.reject("depends_on", format!("has more than {MAX_DEPENDENCIES} elements"), "remove some");
        }
        for (index, name) in depends_on.iter().enumerate() {
            let field = format!("depends_on[{index}]");
            validator.require(is_name(name), &field, format!("{name:?} is not a valid name"), NAME_RULE);
        }
        let Some(before) = &self.template.before_release else { return };
        let words = || before.command.iter().chain(&before.args);
        validator.require(
            words().next().is_some() && !words().any(|word| word.contains('\0')),
            "before_release",
            "names no program, or contains a NUL character",
            "use for example [python, manage.py, migrate]",
        );
        before.limits.validate(validator, "before_release.");
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;
    use proto::app_spec::Kind;

    use super::{AppKind, BeforeRelease, JobSchedule, JobSpec, Overlap, ReleaseRules, RunLimits, RunOptions};
    use crate::units::Millis;
    use crate::wire::InvalidField;

    impl AppKind {
        pub(in crate::app) fn to_wire(&self, job: &JobSpec) -> Option<Kind> {
            Some(match self {
                Self::Service => return None,
                Self::Job => Kind::Job(proto::Job {
                    limits: job.limits.to_wire(),
                    schedule: job.schedule.clone().map(Into::into),
                }),
                Self::Run(run) => {
                    Kind::Run(proto::RunOptions { limits: run.limits.to_wire(), interactive: run.is_interactive })
                }
            })
        }

        pub(in crate::app) fn from_wire(kind: Option<Kind>) -> Self {
            match kind {
                None => Self::Service,
                Some(Kind::Job(_)) => Self::Job,
                Some(Kind::Run(run)) => {
                    Self::Run(RunOptions { limits: RunLimits::from_wire(run.limits), is_interactive: run.interactive })
                }
            }
        }
    }

    impl JobSpec {
        pub(in crate::app) fn of(spec: &proto::AppSpec) -> Result<Self, InvalidField> {
            let Some(Kind::Job(job)) = &spec.kind else { return Ok(Self::default()) };
            let schedule = job.schedule.clone().map(TryInto::try_into).transpose()?;
            Ok(Self { limits: RunLimits::from_wire(job.limits), schedule })
        }
    }

    impl ReleaseRules {
        pub(in crate::app) fn of(spec: &proto::AppSpec) -> Self {
            Self {
                recreates: spec.recreate,
                depends_on: spec.depends_on.clone(),
                only_started: spec.like_docker.iter().flat_map(|rules| rules.only_started.clone()).collect(),
                canary: spec.canary.iter().copied().map(Into::into).collect(),
                ignores_errors: spec.ignore_errors,
            }
        }
    }

    impl RunLimits {
        fn to_wire(self) -> Option<proto::RunLimits> {
            let limits = proto::RunLimits { retries: self.retries, deadline_ms: self.deadline.map(|length| length.0) };
            (self != Self::default()).then_some(limits)
        }

        fn from_wire(limits: Option<proto::RunLimits>) -> Self {
            let proto::RunLimits { retries, deadline_ms } = limits.unwrap_or_default();
            Self { retries, deadline: deadline_ms.map(Millis) }
        }
    }

    impl From<JobSchedule> for proto::JobSchedule {
        fn from(JobSchedule { cron, time_zone, overlap, skips_missed }: JobSchedule) -> Self {
            let overlap = match overlap {
                Overlap::Skip => proto::job_schedule::Overlap::Skip,
                Overlap::Allow => proto::job_schedule::Overlap::Allow,
                Overlap::Replace => proto::job_schedule::Overlap::Replace,
            };
            Self { cron, time_zone, overlap: overlap.into(), skips_missed }
        }
    }

    impl TryFrom<proto::JobSchedule> for JobSchedule {
        type Error = InvalidField;

        fn try_from(schedule: proto::JobSchedule) -> Result<Self, InvalidField> {
            let proto::JobSchedule { cron, time_zone, overlap, skips_missed } = schedule;
            let overlap = match overlap.try_into() {
                Ok(proto::job_schedule::Overlap::Skip) => Overlap::Skip,
                Ok(proto::job_schedule::Overlap::Allow) => Overlap::Allow,
                Ok(proto::job_schedule::Overlap::Replace) => Overlap::Replace,
                Err(_) => return Err(InvalidField::unknown_value("schedule.overlap", overlap)),
            };
            Ok(Self { cron, time_zone, overlap, skips_missed })
        }
    }

    impl From<BeforeRelease> for proto::BeforeRelease {
        fn from(BeforeRelease { command, args, limits }: BeforeRelease) -> Self {
            Self { command, args, limits: limits.to_wire() }
        }
    }

    impl From<proto::BeforeRelease> for BeforeRelease {
        fn from(proto::BeforeRelease { command, args, limits }: proto::BeforeRelease) -> Self {
            Self { command, args, limits: RunLimits::from_wire(limits) }
        }
    }
}
