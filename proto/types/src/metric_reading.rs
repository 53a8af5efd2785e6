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
    /// The value, or why there is none.
    pub result: Result<MetricValue, String>,
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;

    use super::{AppId, MetricReading, MetricValue};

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
                Err(error) if error.is_empty() => Self { error: "it has failed".to_owned(), ..reading },
                Err(error) => Self { error: printable(&error), ..reading },
            }
        }
    }

    impl From<proto::MetricReading> for MetricReading {
        fn from(proto::MetricReading { app, version, name, value_milli, error }: proto::MetricReading) -> Self {
            let result = if error.is_empty() { Ok(MetricValue(value_milli)) } else { Err(printable(&error)) };
            Self { app: AppId(app), version, name, result }
        }
    }
}
