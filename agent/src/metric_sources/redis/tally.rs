//! The sum of the parts of a queue.

use bellows_types::app::MetricValue;
use bellows_types::metric_reading::MissingValue;

use super::client::{CountError, CountResult};

/// The jobs that a reading has found so far.
#[derive(Default)]
pub(super) struct JobTally {
    jobs: u64,
    /// Why a part is missing, if the reading went on without it.
    missing: Option<CountError>,
}

impl JobTally {
    pub(super) fn add(&mut self, counts: impl IntoIterator<Item = u64>) {
        self.jobs = counts.into_iter().fold(self.jobs, u64::saturating_add);
    }

    /// Notes the failure of a part. The other parts can still start workers.
    pub(super) fn go_on_after(&mut self, part: CountResult) {
        self.missing = self.missing.take().or(part.err());
    }

    /// Returns whether a part is missing because a key is forbidden or has another type.
    pub(super) fn has_unfit_key(&self) -> bool {
        matches!(self.missing, Some(CountError::Denied(_) | CountError::WrongType(_)))
    }

    pub(super) fn into_value(self) -> Result<MetricValue, MissingValue> {
        let value = MetricValue::whole(self.jobs);
        self.missing.map_or(Ok(value), |error| Err(MissingValue { cause: error.to_string(), at_least: value }))
    }
}
