//! Health checks, with the meaning that Kubernetes gives them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::bounds;
use super::validate::{Validator, number};
use crate::units::Millis;

const MAX_PATH_BYTES: usize = 2_048;
const MAX_HEADERS: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthChecks {
    /// The other checks begin when this one has succeeded. Its failure ends the attempt.
    pub startup: Option<HealthCheck>,
    /// Its failure ends the attempt, and the next one starts in place.
    pub liveness: Option<HealthCheck>,
    /// Without this check, a replica is ready when it listens on its first port.
    pub readiness: Option<HealthCheck>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    pub action: CheckAction,
    /// Time between the attempt's start and the first check.
    pub initial_delay: Millis,
    pub period: Millis,
    pub timeout: Millis,
    /// Consecutive successes after which the check counts as passing.
    pub success_threshold: u32,
    /// Consecutive failures after which the check counts as failing.
    pub failure_threshold: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckAction {
    /// Runs a program in the replica. Succeeds when it exits with 0.
    Exec { command: Vec<String> },
    /// Sends a GET request to the replica. Succeeds with a status from 200 to 399.
    Http {
        port: u16,
        path: String,
        headers: BTreeMap<String, String>,
        #[serde(default)]
        follows_redirects: bool,
    },
    /// Succeeds when the replica accepts a connection.
    Tcp { port: u16 },
}

impl HealthChecks {
    pub fn follows_redirects(&self) -> bool {
        let mut checks = [&self.startup, &self.liveness, &self.readiness].into_iter().flatten();
        checks.any(|check| matches!(check.action, CheckAction::Http { follows_redirects: true, .. }))
    }

    /// Returns the declared checks with their names in app files.
    pub fn checks(&self) -> impl Iterator<Item = (&'static str, &HealthCheck)> {
        let all = [("startup", &self.startup), ("liveness", &self.liveness), ("readiness", &self.readiness)];
        all.into_iter().filter_map(|(name, check)| Some((name, check.as_ref()?)))
    }

    /// Returns how long the checks declare that a start may take: by a startup check, or by an initial delay.
    pub fn declared_start_time(&self) -> Millis {
        let runs = self.startup.as_ref().map(|check| {
            let failures = check.period.0.saturating_mul(check.failure_threshold.into());
            Millis(check.initial_delay.0.saturating_add(failures))
        });
        self.checks().map(|(_, check)| check.initial_delay).chain(runs).max().unwrap_or_default()
    }

    pub(super) fn validate(&self, validator: &mut Validator) {
        for (name, check) in self.checks() {
            let field = format!("health.{name}");
            check.action.validate(validator, &field);
            check.validate_timing(validator, &field);
            validator.require(
                name == "readiness" || check.success_threshold == 1,
                &format!("{field}.success_threshold"),
                format!("is {}, but a {name} check passes with its first success", check.success_threshold),
                "set it to 1, or remove it",
            );
        }
    }
}

impl HealthCheck {
    fn validate_timing(&self, validator: &mut Validator, field: &str) {
        let times = [
            ("initial_delay", bounds::CHECK_DELAY_MS, self.initial_delay),
            ("period", bounds::CHECK_PERIOD_MS, self.period),
            ("timeout", bounds::CHECK_TIMEOUT_MS, self.timeout),
        ];
        for (name, range, time) in times {
            validator.require_range(range, &format!("{field}.{name}"), time.0, Millis);
        }
        let thresholds = [("success_threshold", self.success_threshold), ("failure_threshold", self.failure_threshold)];
        for (name, count) in thresholds {
            validator.require_range(bounds::CHECK_THRESHOLD, &format!("{field}.{name}"), count.into(), number);
        }
    }
}

impl CheckAction {
    fn validate(&self, validator: &mut Validator, field: &str) {
        match self {
            Self::Exec { command } => {
                let valid = command.first().is_some_and(|program| !program.is_empty())
                    && !command.iter().any(|word| word.contains('\0'));
                validator.require(
                    valid,
                    &format!("{field}.exec"),
                    "has no program, or contains a NUL character",
                    "name a program and its arguments, for example [test, -f, /ready]",
                );
            }
            Self::Http { port, path, headers, .. } => {
                validator.require_range(bounds::PORT, &format!("{field}.http.port"), (*port).into(), number);
                validate_request(validator, field, path, headers);
            }
            Self::Tcp { port } => {
                validator.require_range(bounds::PORT, &format!("{field}.tcp"), (*port).into(), number)
            }
        }
    }
}

fn validate_request(validator: &mut Validator, field: &str, path: &str, headers: &BTreeMap<String, String>) {
    validator.require(
        is_request_path(path),
        &format!("{field}.http.path"),
        format!("\"{path}\" is not a valid request path"),
        format!("begin it with \"/\" and use at most {MAX_PATH_BYTES} visible ASCII letters, for example /healthz"),
    );
    let valid = headers.len() <= MAX_HEADERS && headers.iter().all(|(name, value)| is_header(name, value));
    validator.require(
        valid,
        &format!("{field}.http.headers"),
        "has an invalid name or value, or too many headers",
        format!("use at most {MAX_HEADERS}, names of letters, digits and dashes, values of visible ASCII"),
    );
}

/// Returns whether a request can be sent for `path`. It may have a query, but no fragment.
pub fn is_request_path(path: &str) -> bool {
    path.starts_with('/')
        && path.len() <= MAX_PATH_BYTES
        && path.bytes().all(|b| b.is_ascii_graphic() && !b"\"<>\\^`{|}#".contains(&b))
}

pub fn is_header(name: &str, value: &str) -> bool {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    !name.is_empty() && name.bytes().all(allowed) && value.bytes().all(|b| b.is_ascii_graphic() || b == b' ')
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;
    use proto::check::How;

    use super::{CheckAction, HealthCheck, HealthChecks};
    use crate::units::Millis;
    use crate::wire::{InvalidField, port_number, required};

    impl HealthChecks {
        /// Absent without checks: see `AppSpec::digest`.
        pub(in crate::app) fn to_wire(&self) -> Option<proto::Health> {
            let convert = |check: &Option<HealthCheck>| check.as_ref().map(Into::into);
            let Self { startup, liveness, readiness } = self;
            self.checks().next()?;
            Some(proto::Health {
                startup: convert(startup),
                liveness: convert(liveness),
                readiness: convert(readiness),
            })
        }
    }

    impl TryFrom<proto::Health> for HealthChecks {
        type Error = InvalidField;

        fn try_from(health: proto::Health) -> Result<Self, InvalidField> {
            let convert = |name, check: Option<proto::Check>| {
                let check = check.map(HealthCheck::try_from).transpose();
                check.map_err(|error| error.within(format!("health.{name}")))
            };
            Ok(Self {
                startup: convert("startup", health.startup)?,
                liveness: convert("liveness", health.liveness)?,
                readiness: convert("readiness", health.readiness)?,
            })
        }
    }

    impl From<&HealthCheck> for proto::Check {
        fn from(check: &HealthCheck) -> Self {
            Self {
                how: Some((&check.action).into()),
                initial_delay_ms: check.initial_delay.0,
                period_ms: check.period.0,
                timeout_ms: check.timeout.0,
                success_threshold: check.success_threshold,
                failure_threshold: check.failure_threshold,
            }
        }
    }

    impl TryFrom<proto::Check> for HealthCheck {
        type Error = InvalidField;

        fn try_from(check: proto::Check) -> Result<Self, InvalidField> {
            Ok(Self {
                action: required("how", check.how)?.try_into()?,
                initial_delay: Millis(check.initial_delay_ms),
                period: Millis(check.period_ms),
                timeout: Millis(check.timeout_ms),
                success_threshold: check.success_threshold,
                failure_threshold: check.failure_threshold,
            })
        }
    }

    impl From<&CheckAction> for How {
        fn from(action: &CheckAction) -> Self {
            match action {
                CheckAction::Exec { command } => Self::Exec(proto::ExecCheck { command: command.clone() }),
                CheckAction::Http { port, path, headers, follows_redirects } => {
                    let headers = headers.clone().into_iter().map(|(name, value)| proto::Header { name, value });
                    Self::Http(proto::HttpCheck {
                        port: u32::from(*port),
                        path: path.clone(),
                        headers: headers.collect(),
                        follow_redirects: *follows_redirects,
                    })
                }
                CheckAction::Tcp { port } => Self::Tcp(proto::TcpCheck { port: u32::from(*port) }),
            }
        }
    }

    impl TryFrom<How> for CheckAction {
        type Error = InvalidField;

        fn try_from(how: How) -> Result<Self, InvalidField> {
            Ok(match how {
                How::Exec(exec) => Self::Exec { command: exec.command },
                How::Http(http) => Self::Http {
                    port: port_number("http.port", http.port)?,
                    path: http.path,
                    follows_redirects: http.follow_redirects,
                    headers: http.headers.into_iter().map(|header| (header.name, header.value)).collect(),
                },
                How::Tcp(tcp) => Self::Tcp { port: port_number("tcp.port", tcp.port)? },
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_paths_and_headers_are_checked() {
        for valid in ["/", "/healthz?full=1&x=%20", "/a/b;c"] {
            assert!(is_request_path(valid), "{valid}");
        }
        for invalid in ["", "healthz", "/a b", "/a#b", "/\u{fc}", "/a\r\nX: y"] {
            assert!(!is_request_path(invalid), "{invalid}");
        }
        assert!(is_header("X-Probe", "a b"));
        assert!(!is_header("X Probe", "a") && !is_header("", "a") && !is_header("X", "a\r\nb"));
    }
}
