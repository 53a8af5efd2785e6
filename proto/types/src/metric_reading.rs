//! What the leader and an agent tell each other about the metrics that the agent reads.

use serde::{Deserialize, Serialize};

use crate::app::MetricValue;
use crate::ids::AppId;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricReading {
    pub app: AppId,
    /// Of the assignment under which it was read.
    pub version: u64,
    pub name: String,
    pub result: Result<MetricValue, MissingValue>,
}

/// A reading that has failed, or has covered only a part of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingValue {
    pub cause: String,
    /// The value of the part that was read. It can raise the number of replicas, but never lower it.
    pub at_least: MetricValue,
}

impl From<String> for MissingValue {
    fn from(cause: String) -> Self {
        Self { cause, at_least: MetricValue(0) }
    }
}

impl From<&str> for MissingValue {
    fn from(cause: &str) -> Self {
        cause.to_owned().into()
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;

    use super::{AppId, MetricReading, MetricValue, MissingValue};

    /// Errors repeat what a source has answered.
    const MAX_ERROR_CHARACTERS: usize = 300;

    fn printable(error: &str) -> String {
        error.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).take(MAX_ERROR_CHARACTERS).collect()
    }

    impl From<MetricReading> for proto::MetricReading {
        fn from(MetricReading { app, version, name, result }: MetricReading) -> Self {
            let reading = Self { app: app.0, version, name, ..Self::default() };
            match result {
                Ok(value) => Self { value_milli: value.0, ..reading },
                Err(MissingValue { cause, at_least }) => {
                    let error = if cause.is_empty() { "it has failed".to_owned() } else { printable(&cause) };
                    Self { error, value_milli: at_least.0, ..reading }
                }
            }
        }
    }

    impl From<proto::MetricReading> for MetricReading {
        fn from(proto::MetricReading { app, version, name, value_milli, error }: proto::MetricReading) -> Self {
            let value = MetricValue(value_milli);
            let result = if error.is_empty() {
                Ok(value)
            } else {
                Err(MissingValue { cause: printable(&error), at_least: value })
            };
            Self { app: AppId(app), version, name, result }
        }
    }
}
