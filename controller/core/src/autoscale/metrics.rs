//! Computes how many replicas the metrics of an app require. A value that is missing, partial or stale never lowers the count.

use bellows_types::app::metrics::{READ_TIMEOUT, REPEAT_READING_AFTER};
use bellows_types::app::{MetricPolicy, MetricSource, MetricValue};
use bellows_types::metric_reading::MissingValue;
use bellows_types::reason::count;
use bellows_types::{Millis, Reason, Timestamp};

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::model::App;
use crate::state::app::AppStatus;
use crate::state::metrics::{MissingMetric, ObservedMetric};
use crate::state::scaling::{DemandReading, PolicyResult, ScalingState};

/// Shorter failures are usual while a source is released, or a new leader looks for a reader.
const TROUBLE_AFTER: Millis = Millis(10_000);
const NO_READER: &str =
    "no agent can read it; that needs a connected agent with an ingress, on a node that meets the app's constraints";

/// Why there is no value, and since when.
type Absence = (MissingValue, Timestamp);

impl ScalingState {
    /// Returns whether a metric has no value, also before a new leader has evaluated the app for the first time.
    pub fn lacks_metric(&self) -> bool {
        !self.metrics.is_empty() && (self.reading.policies.is_empty() || !self.reading.missing_metrics.is_empty())
    }

    /// Keeps what was read from the sources that are still the same.
    pub fn set_metrics(&mut self, now: Timestamp, metrics: &[MetricPolicy]) {
        self.metrics
            .retain(|name, known| metrics.iter().any(|metric| metric.name == *name && metric.source == known.source));
        for metric in metrics {
            let unread = || ObservedMetric {
                source: metric.source.clone(),
                latest: None,
                failing_since: Some(now),
                is_reported: false,
            };
            self.metrics.entry(metric.name.clone()).or_insert_with(unread);
        }
    }
}

/// Adds a result for each metric.
pub(super) fn evaluate(view: &ClusterView<'_>, declared: &App, status: &AppStatus, reading: &mut DemandReading) {
    let Some(scaling) = &status.scaling else { return };
    let metrics = declared.current.spec.metrics();
    for (metric, observed) in metrics.iter().filter_map(|metric| Some((metric, scaling.metrics.get(&metric.name)?))) {
        let MetricPolicy { name, target, .. } = metric;
        let replicas_for = |value: MetricValue| u32::try_from(value.0.div_ceil(target.0.max(1))).unwrap_or(u32::MAX);
        match value_of(view, declared, metric, observed) {
            Ok(value) => {
                let required = replicas_for(value);
                reading.required_by_metrics = reading.required_by_metrics.max(required);
                reading
                    .policies
                    .push(PolicyResult { required, text: format!("{name}: {value} / {target} = {required}") });
            }
            Err((MissingValue { cause, at_least }, since)) => {
                let is_trouble = view.now >= since + TROUBLE_AFTER;
                let fallback = metric.fallback.filter(|_| is_trouble);
                let shown = replicas_for(at_least);
                let (required, text) = match fallback {
                    Some(replicas) if replicas >= shown => {
                        (replicas, format!("{name}: no value, so its fallback = {replicas}"))
                    }
                    _ if shown > 0 => (shown, format!("{name}: at least {at_least} / {target} = {shown}")),
                    _ => (0, format!("{name}: no value")),
                };
                reading.policies.push(PolicyResult { required, text });
                reading.missing_metrics.push(MissingMetric { name: name.clone(), cause, is_trouble });
            }
        }
    }
    // Many sources no longer count a job that a worker has taken.
    let marked = status.counts.marked.min(scaling.wanted);
    if marked > 0 && !metrics.is_empty() {
        let text = format!("jobs in progress: {} the busy mark", count(marked, "replica holds", "replicas hold"));
        let spare = view.bounds(declared).map_or(0, |bounds| bounds.spare);
        reading.policies.push(PolicyResult { required: marked.min(scaling.wanted.saturating_sub(spare)), text });
    }
}

pub(crate) fn value_of(
    view: &ClusterView<'_>,
    declared: &App,
    metric: &MetricPolicy,
    observed: &ObservedMetric,
) -> Result<MetricValue, Absence> {
    let failing_since = observed.failing_since.unwrap_or(view.now);
    if let MetricSource::Pushed { max_age } = metric.source {
        return match declared.pushed.get(&metric.name) {
            Some(pushed) if view.now <= pushed.at + max_age => Ok(pushed.value),
            Some(pushed) => Err((
                format!("it was last set at {}, and `max_age` is {max_age}", pushed.at.utc()).into(),
                pushed.at + max_age,
            )),
            None => Err(("it has never been set; run `bellows metric set`".into(), failing_since)),
        };
    }
    let period = metric.source.options().map(|options| options.period).unwrap_or_default();
    let max_age = period + REPEAT_READING_AFTER + READ_TIMEOUT;
    let reader = view.state.metric_readers.assigned.get(&declared.id);
    let silence = || match reader {
        Some(reader) => format!("the agent of {} has sent no reading", view.node_name(reader.node)).into(),
        None => MissingValue::from(NO_READER),
    };
    match &observed.latest {
        Some((at, Ok(value))) if view.now <= *at + max_age => Ok(*value),
        Some((at, Ok(_))) => Err((silence(), *at + max_age)),
        Some((at, Err(missing))) if reader.is_some() && view.now <= *at + max_age => {
            Err((missing.clone(), failing_since))
        }
        Some((_, Err(missing))) if reader.is_some() => Err((missing.cause.clone().into(), failing_since)),
        _ => Err((silence(), failing_since)),
    }
}

/// Emits an event when a metric has become trouble, and when it has a value again.
pub(super) fn report_changes(ctx: &mut LeaderContext<'_>, declared: &App) {
    let Some(scaling) = ctx.state.apps.get_mut(&declared.id).and_then(|status| status.scaling.as_mut()) else { return };
    let mut reasons = Vec::new();
    for (name, observed) in &mut scaling.metrics {
        let reason = match scaling.reading.missing_metrics.iter().find(|missing| missing.name == *name) {
            Some(missing) if missing.is_trouble && !observed.is_reported => missing.reason(),
            None if observed.is_reported => Reason::new("metric_read", format!("metric {name} has a value again")),
            _ => continue,
        };
        observed.is_reported = !observed.is_reported;
        reasons.push(reason);
    }
    reasons.into_iter().for_each(|reason| ctx.emit(EventKind::Metric, EventSubject::app(declared.id), reason));
}

impl MissingMetric {
    pub fn reason(&self) -> Reason {
        Reason::new(
            "metric_missing",
            format!("metric {} has no value, so the count does not fall: {}", self.name, self.cause),
        )
    }
}
