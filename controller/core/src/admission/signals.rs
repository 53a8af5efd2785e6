//! Checks the metrics and the schedule of an app. Other versions may parse them differently, so applying an entry does not repeat this.

use bellows_types::AppSpec;
use bellows_types::app::MetricSource;
use bellows_types::app::StandbyMode;
use bellows_types::app::metrics::parse_url;

use crate::context::ClusterView;
use crate::model::command::Refusal;

const FROZEN_WORKER: &str = "spec.policy.standby_mode: Redis would give jobs to a frozen worker, which does not run them; remove `standby_mode: frozen`";

pub(super) fn check(view: &ClusterView<'_>, spec: &AppSpec) -> Result<(), Refusal> {
    for (index, window) in spec.schedule().iter().enumerate() {
        let invalid = |(field, problem)| Refusal::BadSpec(format!("spec.policy.schedule[{index}].{field}: {problem}"));
        window.check(view.now).map_err(invalid)?;
    }
    if let Some(Err((field, problem))) = spec.job_schedule().map(|schedule| schedule.check(view.now)) {
        return Err(Refusal::BadSpec(format!("spec.schedule.{field}: {problem}")));
    }
    let is_frozen_worker = spec.takes_jobs() && spec.standby().is_some_and(|policy| policy.mode == StandbyMode::Frozen);
    for (index, metric) in spec.metrics().iter().enumerate() {
        if is_frozen_worker && matches!(metric.source, MetricSource::Redis(..)) {
            return Err(Refusal::BadSpec(FROZEN_WORKER.to_owned()));
        }
        if let MetricSource::Prometheus { url, .. } | MetricSource::Http { url, .. } = &metric.source {
            parse_url(url)
                .map_err(|problem| Refusal::BadSpec(format!("spec.policy.metrics[{index}]: its URL {problem}")))?;
        }
    }
    Ok(())
}

/// Returns a notice if no agent could read the app's metrics.
pub(super) fn missing_reader(view: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
    let is_read = spec.metrics().iter().any(|metric| !metric.is_pushed());
    let mut heard = view.state.nodes().filter(|(_, status)| status.ever_heard).peekable();
    (is_read && heard.peek().is_some() && !heard.any(|(_, status)| status.facts.has_ingress))
        .then(|| "no agent can read its metrics; run an agent with an ingress".to_owned())
}
