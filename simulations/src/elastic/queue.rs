//! A queue whose length agents read as a metric.

use bellows_core::ids::NodeId;
use bellows_core::state::metrics::MetricAssignment;
use bellows_types::app::MetricValue;
use bellows_types::metric_reading::MetricReading;
use bellows_types::{Millis, Timestamp};

/// Longer than the leader uses a value of a source that is read every second.
const VALUE_COUNTS_FOR: Millis = Millis(10_000);

#[derive(Default)]
pub(super) struct SimulatedQueue {
    pub jobs: u64,
    pub is_down: bool,
    /// The network of this node does not reach the queue.
    pub unreachable_from: Option<NodeId>,
    /// When an agent last got a value.
    read_at: Option<Timestamp>,
}

impl SimulatedQueue {
    pub fn read(&mut self, now: Timestamp, node: NodeId, assignment: &MetricAssignment) -> Vec<MetricReading> {
        let has_failed = self.is_down || self.unreachable_from == Some(node);
        self.read_at = if has_failed { self.read_at } else { Some(now) };
        let result = if has_failed { Err("no route to host".into()) } else { Ok(MetricValue::whole(self.jobs)) };
        let (app, version) = (assignment.app, assignment.version);
        let names = assignment.metrics.iter().map(|metric| metric.name.clone());
        names.map(|name| MetricReading { app, version, name, result: result.clone() }).collect()
    }

    pub fn has_recent_value(&self, now: Timestamp) -> bool {
        self.read_at.is_some_and(|at| now <= at + VALUE_COUNTS_FOR)
    }
}
