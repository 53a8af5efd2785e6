//! Services that follow Docker in health checks, ports and restarts. `docs/design/docker.md` explains the rules.

use serde::{Deserialize, Serialize};

use super::mounts::{TEMPORARY_FOLDERS, is_within};
use super::validate::{Validator, number};
use super::{AppKind, AppSpec, Scale, bounds};
use crate::units::Millis;

/// Limit of the ports that a spec or a report lists.
pub const MAX_LISTED_PORTS: usize = 64;
/// In a list of refused ports, it stands for every port.
pub const ALL_PORTS: u16 = 0;
/// The name and the digest by which a service's stored layer is known, if they are not those of its image.
const LAYER_IMAGE_LABEL: &str = "bellows-layer-image";
/// See [`AppSpec::may_lose`]. A path that is missing here only makes a service wait for its node.
const FOLDERS_WITHOUT_DATA: [&str; 2] = ["/var/cache", "/var/log"];
const NAMES_WITHOUT_DATA: [&str; 5] = [".ash_history", ".bash_history", ".cache", ".npm", "__pycache__"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerRules {
    pub restart: RestartPolicy,
    /// The image's `HEALTHCHECK` is not used.
    pub ignores_image_check: bool,
    pub timing: CheckTiming,
    /// The image's TCP ports. The controller sets them.
    pub exposed_ports: Vec<u16>,
}

/// Stored in the agents' journals: a renamed variant or field needs `#[serde(rename)]` with its old name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPolicy {
    Always,
    OnFailure { max_restarts: Option<u32> },
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self::OnFailure { max_restarts: None }
    }
}

/// The settings of Docker's health check. Those that a Compose file leaves out come from the image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckTiming {
    pub interval: Option<Millis>,
    pub timeout: Option<Millis>,
    pub retries: Option<u32>,
    /// Failures do not count for this long after a start.
    pub start_period: Option<Millis>,
    /// Time between checks in the start period.
    pub start_interval: Option<Millis>,
}

/// What a replica of such a service offers. Stored in the agents' journals, as [`RestartPolicy`] is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerState {
    /// The ports on which it listens for other replicas, in ascending order.
    pub ports: Vec<u16>,
    /// `None` without a readiness check.
    pub health: Option<DockerHealth>,
}

/// As in `docker ps`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DockerHealth {
    Starting,
    Healthy,
    Unhealthy,
}

impl DockerState {
    /// Returns whether it has no check, or passes it.
    pub fn is_well(&self) -> bool {
        matches!(self.health, None | Some(DockerHealth::Healthy))
    }
}

impl AppSpec {
    /// Returns the declared ports and those that the image exposes.
    pub fn known_ports(&self) -> impl Iterator<Item = u16> {
        let exposed = self.template.like_docker.iter().flat_map(|rules| &rules.exposed_ports);
        self.ports().iter().map(|port| port.port).chain(exposed.copied())
    }

    /// Returns the part of the spec that decides which stored layer a replica gets. `None` if its files end with it.
    ///
    /// A migration must run beside the old replica, so a service with one gets no stored layer.
    pub fn layer_spec(&self) -> Option<Self> {
        let template = &self.template;
        let is_stored =
            template.like_docker.is_some() && template.main.limits.scratch_on_disk && template.before_release.is_none();
        is_stored.then(|| self.program())
    }

    /// Returns whether a service may go on without what its stored layer has at this path, if its node is lost.
    pub fn may_lose(&self, path: &str) -> bool {
        self.declares_folder(path)
            || TEMPORARY_FOLDERS.iter().chain(&FOLDERS_WITHOUT_DATA).any(|folder| is_within(path, folder))
            || path.split('/').any(|name| NAMES_WITHOUT_DATA.contains(&name))
    }

    /// Returns the part of the spec that a program's files may depend on. An entrypoint often writes its settings only once.
    ///
    /// Docker creates a new container for each of these changes. The other fields may come from `x-bellows`, which it ignores.
    pub fn program(&self) -> Self {
        let (own, (name, digest)) = (&self.template.main, self.layer_image());
        Self::default().with_template(|template| {
            template.project.clone_from(&self.template.project);
            let main = &mut template.main;
            (main.image, main.image_digest) = (name.to_owned(), digest.to_owned());
            main.command.clone_from(&own.command);
            main.args.clone_from(&own.args);
            main.env.clone_from(&own.env);
            main.options.user.clone_from(&own.options.user);
            main.options.read_only = own.options.read_only;
        })
    }

    /// Makes its stored layer known by the same image as that of `earlier`, or else by its own.
    pub fn take_layer_image_of(&mut self, earlier: Option<&Self>) {
        self.labels.remove(LAYER_IMAGE_LABEL);
        if let Some((name, digest)) = earlier.map(Self::layer_image).filter(|image| *image != self.layer_image()) {
            self.labels.insert(LAYER_IMAGE_LABEL.to_owned(), format!("{name} {digest}"));
        }
    }

    fn layer_image(&self) -> (&str, &str) {
        let labelled = self.labels.get(LAYER_IMAGE_LABEL).and_then(|label| label.split_once(' '));
        labelled.unwrap_or((&self.template.main.image, &self.template.main.image_digest))
    }

    /// Returns whether replicas of both specs use the same stored layer.
    pub fn has_layer_of(&self, other: &Self) -> bool {
        self.layer_spec().is_some_and(|own| Some(own) == other.layer_spec())
    }

    pub(super) fn validate_docker_rules(&self, validator: &mut Validator) {
        let Some(rules) = &self.template.like_docker else { return };
        let is_plain = self.template.kind == AppKind::Service
            && matches!(self.scale, Scale::Fixed { .. })
            && self.template.main.health.startup.is_none()
            && self.template.main.health.liveness.is_none();
        let problem = "is only for services without a `policy`, whose only check is `readiness`";
        validator.require(is_plain, "like_docker", problem, "remove it");
        validator.require(
            self.release.only_started.len() <= self.release.depends_on.len()
                && self.release.only_started.iter().all(|name| self.release.depends_on.contains(name)),
            "like_docker.only_started",
            "names an app that is not in `depends_on`",
            "add it there, or remove it here",
        );
        if let RestartPolicy::OnFailure { max_restarts: Some(count) } = rules.restart {
            validator.require_range(bounds::RETRIES, "like_docker.max_restarts", count.into(), number);
        }

        let CheckTiming { interval, timeout, retries, start_period, start_interval } = rules.timing;
        let times = [
            ("interval", bounds::CHECK_PERIOD_MS, interval),
            ("timeout", bounds::CHECK_TIMEOUT_MS, timeout),
            ("start_period", bounds::CHECK_DELAY_MS, start_period),
            ("start_interval", bounds::CHECK_PERIOD_MS, start_interval),
        ];
        for (name, range, time) in times {
            if let Some(time) = time {
                validator.require_range(range, &format!("like_docker.{name}"), time.0, Millis);
            }
        }
        if let Some(count) = retries {
            validator.require_range(bounds::CHECK_THRESHOLD, "like_docker.retries", count.into(), number);
        }
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::{node, types as proto};

    use super::{CheckTiming, DockerHealth, DockerRules, DockerState, MAX_LISTED_PORTS, RestartPolicy};
    use crate::units::Millis;

    impl DockerRules {
        pub(in crate::app) fn to_wire(&self, only_started: &[String]) -> proto::DockerRules {
            let ms = |time: Option<Millis>| time.map(|time| time.0);
            proto::DockerRules {
                restart_always: self.restart == RestartPolicy::Always,
                max_restarts: match self.restart {
                    RestartPolicy::Always => None,
                    RestartPolicy::OnFailure { max_restarts } => max_restarts,
                },
                ignore_image_check: self.ignores_image_check,
                check_interval_ms: ms(self.timing.interval),
                check_timeout_ms: ms(self.timing.timeout),
                check_retries: self.timing.retries,
                start_period_ms: ms(self.timing.start_period),
                start_interval_ms: ms(self.timing.start_interval),
                exposed_ports: self.exposed_ports.iter().copied().map(u32::from).collect(),
                only_started: only_started.to_vec(),
            }
        }
    }

    impl From<proto::DockerRules> for DockerRules {
        fn from(rules: proto::DockerRules) -> Self {
            let on_failure = RestartPolicy::OnFailure { max_restarts: rules.max_restarts };
            Self {
                restart: if rules.restart_always { RestartPolicy::Always } else { on_failure },
                ignores_image_check: rules.ignore_image_check,
                timing: CheckTiming {
                    interval: rules.check_interval_ms.map(Millis),
                    timeout: rules.check_timeout_ms.map(Millis),
                    retries: rules.check_retries,
                    start_period: rules.start_period_ms.map(Millis),
                    start_interval: rules.start_interval_ms.map(Millis),
                },
                exposed_ports: port_list(rules.exposed_ports),
            }
        }
    }

    impl From<&DockerState> for node::DockerState {
        fn from(state: &DockerState) -> Self {
            let health = match state.health {
                None => node::DockerHealth::Unspecified,
                Some(DockerHealth::Starting) => node::DockerHealth::Starting,
                Some(DockerHealth::Healthy) => node::DockerHealth::Healthy,
                Some(DockerHealth::Unhealthy) => node::DockerHealth::Unhealthy,
            };
            Self { ports: state.ports.iter().copied().map(u32::from).collect(), health: health.into() }
        }
    }

    impl From<node::DockerState> for DockerState {
        fn from(state: node::DockerState) -> Self {
            let health = match state.health() {
                node::DockerHealth::Unspecified => None,
                node::DockerHealth::Starting => Some(DockerHealth::Starting),
                node::DockerHealth::Healthy => Some(DockerHealth::Healthy),
                node::DockerHealth::Unhealthy => Some(DockerHealth::Unhealthy),
            };
            Self { ports: port_list(state.ports), health }
        }
    }

    fn port_list(numbers: Vec<u32>) -> Vec<u16> {
        numbers.into_iter().flat_map(u16::try_from).take(MAX_LISTED_PORTS).collect()
    }
}
