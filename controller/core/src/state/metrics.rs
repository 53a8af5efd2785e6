//! Which agent reads the metrics of an app, and what it has read.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::{EgressRule, MetricPolicy, MetricSource, MetricValue};
use bellows_types::metric_reading::MissingValue;
use bellows_types::{AppId, NodeId, SessionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::model::secrets::SecretVersion;

#[derive(Clone, Debug, Default, Serialize)]
pub struct MetricReaders {
    pub assigned: BTreeMap<AppId, AssignedReader>,
    /// Apps whose assignment may have to change, or that have none yet.
    pub outdated: BTreeSet<AppId>,
    pub last_version: u64,
}

#[derive(Clone, Debug, Serialize)]
pub struct AssignedReader {
    pub node: NodeId,
    pub session: SessionId,
    pub since: Timestamp,
    pub assignment: MetricAssignment,
}

/// See the message of the same name in `node.proto`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricAssignment {
    pub app: AppId,
    pub version: u64,
    pub tenant: String,
    pub name: String,
    pub project: Option<String>,
    pub egress: bool,
    pub egress_to: Vec<EgressRule>,
    pub metrics: Vec<MetricPolicy>,
    /// By name.
    pub secrets: BTreeMap<String, SecretVersion>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ObservedMetric {
    /// Readings of another source under the same name do not count.
    pub source: MetricSource,
    pub latest: Option<(Timestamp, Result<MetricValue, MissingValue>)>,
    /// Since when no reading has succeeded, if the latest has failed or there is none.
    pub failing_since: Option<Timestamp>,
    /// An event says that it cannot be read.
    pub is_reported: bool,
}

/// A metric without a value that counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MissingMetric {
    pub name: String,
    pub cause: String,
    /// It has lasted longer than a restart or a change of leader explains.
    pub is_trouble: bool,
}
