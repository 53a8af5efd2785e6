//! The app file's blocks `logs` and `prometheus`. They change nothing in a replica, so a change of them replaces none.

use serde::{Deserialize, Serialize};

use super::bounds;
use super::validate::{Validator, number};
use crate::units::{Bytes, Millis};

const MAX_PATH_BYTES: usize = 1_024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observability {
    pub logs: LogOptions,
    pub prometheus: Option<PrometheusEndpoint>,
}

/// What each node keeps of an app's log. Agents store this type: a renamed field needs `#[serde(rename)]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogOptions {
    pub max_age: Option<Millis>,
    pub max_size: Option<Bytes>,
    /// The ingresses write a line for each HTTP request.
    pub access: bool,
}

/// Where each replica serves its own metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrometheusEndpoint {
    pub port: u16,
    pub path: String,
}

impl LogOptions {
    pub const DEFAULT_MAX_AGE: Millis = Millis(7 * 24 * 3_600_000);
    pub const DEFAULT_MAX_SIZE: Bytes = Bytes(128 << 20);

    pub fn age_limit(&self) -> Millis {
        self.max_age.unwrap_or(Self::DEFAULT_MAX_AGE)
    }

    pub fn size_limit(&self) -> Bytes {
        self.max_size.unwrap_or(Self::DEFAULT_MAX_SIZE)
    }
}

impl Observability {
    pub(super) fn validate(&self, validator: &mut Validator) {
        if let Some(age) = self.logs.max_age {
            validator.require_range(bounds::LOG_AGE_MS, "logs.max_age", age.0, Millis);
        }
        if let Some(size) = self.logs.max_size {
            validator.require_range(bounds::APP_LOG_BYTES, "logs.max_size", size.0, Bytes);
        }
        if let Some(PrometheusEndpoint { port, path }) = &self.prometheus {
            validator.require_range(bounds::PORT, "prometheus.port", (*port).into(), number);
            validator.require(
                path.starts_with('/')
                    && path.len() <= MAX_PATH_BYTES
                    && path.bytes().all(|byte| byte.is_ascii_graphic()),
                "prometheus.path",
                "is not the path of a URL",
                format!("begin it with \"/\", and use at most {MAX_PATH_BYTES} ASCII characters without spaces"),
            );
        }
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::{LogOptions, PrometheusEndpoint};
    use crate::units::{Bytes, Millis};
    use crate::wire::{InvalidField, port_number};

    impl LogOptions {
        /// Absent for the defaults: see `AppSpec::digest`.
        pub fn to_wire(self) -> Option<proto::LogOptions> {
            (self != Self::default()).then_some(proto::LogOptions {
                max_age_ms: self.max_age.map(|age| age.0),
                max_bytes: self.max_size.map(|size| size.0),
                access: self.access,
            })
        }

        pub fn from_wire(options: Option<proto::LogOptions>) -> Self {
            let proto::LogOptions { max_age_ms, max_bytes, access } = options.unwrap_or_default();
            Self { max_age: max_age_ms.map(Millis), max_size: max_bytes.map(Bytes), access }
        }
    }

    impl From<PrometheusEndpoint> for proto::PrometheusEndpoint {
        fn from(endpoint: PrometheusEndpoint) -> Self {
            Self { port: endpoint.port.into(), path: endpoint.path }
        }
    }

    impl TryFrom<proto::PrometheusEndpoint> for PrometheusEndpoint {
        type Error = InvalidField;

        fn try_from(endpoint: proto::PrometheusEndpoint) -> Result<Self, InvalidField> {
            Ok(Self { port: port_number("prometheus.port", endpoint.port)?, path: endpoint.path })
        }
    }
}
