//! What metrics, the schedule and an override contribute to an app's count.

use bellows_types::{AppId, Reason, Timestamp};

use super::View;
use crate::model::App;
use crate::state::scaling::ScalingState;
use crate::state::schedule::{BoundsSource, WindowStatus};

impl View<'_> {
    fn scaling_of(&self, app: AppId) -> Option<&ScalingState> {
        self.app_status(app)?.scaling.as_ref()
    }

    /// Returns the first metric that has had no value for a while.
    pub(super) fn metric_trouble(&self, app: AppId) -> Option<Reason> {
        self.scaling_of(app)?.reading.missing_metrics.iter().find(|one| one.is_trouble).map(|one| one.reason())
    }

    pub(super) fn bounds_source(&self, app: AppId) -> BoundsSource {
        self.scaling_of(app).map(|scaling| scaling.bounds.source).unwrap_or_default()
    }

    pub(super) fn signal_facts(&self, declared: &App) -> Vec<String> {
        let Some(scaling) = self.scaling_of(declared.id) else { return Vec::new() };
        let mut facts: Vec<String> = scaling.reading.missing_metrics.iter().map(|one| one.reason().text).collect();
        if let Some(reader) = self.state().and_then(|state| state.metric_readers.assigned.get(&declared.id)) {
            let oldest = scaling.metrics.values().filter_map(|one| one.latest.as_ref()).map(|(at, _)| *at).min();
            let age = oldest.map(|at| format!("; oldest report: {} ago", self.now() - at)).unwrap_or_default();
            facts.push(format!("metrics: read by the agent of {}{age}", self.node_name(reader.node)));
        }
        facts.extend(
            declared
                .pushed
                .iter()
                .map(|(name, pushed)| format!("metric {name} was set {} ago", self.now() - pushed.at)),
        );
        facts.extend(scaling.bounds.windows.iter().map(window_fact));
        facts.extend(declared.override_at(self.now()).map(|one| {
            let (replicas, left) = (one.replicas, one.until - self.now());
            format!(
                "override: {replicas} instead of the policy for another {left}; `bellows scale --resume` cancels it"
            )
        }));
        facts
    }
}

fn window_fact(status: &WindowStatus) -> String {
    let window = &status.window;
    let bounds = [("min", window.min), ("max", window.max)]
        .into_iter()
        .filter_map(|(name, count)| Some(format!("{name} {}", count?)));
    let until = Some(status.phase.until()).filter(|until| *until < Timestamp(u64::MAX));
    let state = match (status.is_open(), until.map(Timestamp::utc)) {
        (true, Some(until)) => format!("open until {until}"),
        (true, None) => "open".to_owned(),
        (false, Some(until)) if status.is_preparing && window.min.is_some() => {
            format!("opens at {until}; its replicas start already")
        }
        (false, Some(until)) => format!("opens at {until}"),
        (false, None) => "never opens".to_owned(),
    };
    let bounds = bounds.collect::<Vec<_>>().join(" and ");
    format!("schedule: {bounds} from \"{}\" to \"{}\" ({}): {state}", window.start, window.end, window.time_zone)
}
