//! The problems of an app that its clients notice, each with a cause and a next step.

use std::time::Instant;

use bellows_core::Core;
use bellows_core::model::App;
use bellows_dashboard::AppSample;
use bellows_types::Millis;

use crate::history::History;
use crate::telemetry::AppCounters;
use crate::telemetry::recent::{HighErrors, faster_before_ms};
use crate::telemetry::sampling::earlier_responses;

/// The default of the alert `BellowsHighLatency`.
const SLOW_MS: f32 = 2_000.0;
/// Lower, because the cause is known and has a remedy.
const SLOW_WHEN_THROTTLED_MS: f32 = 1_000.0;
const REFUSAL_SHOWN_FOR: Millis = Millis(60_000);

pub(crate) struct RequestProblems<'a> {
    pub(crate) core: &'a Core,
    pub(crate) history: &'a History,
    pub(crate) app: &'a App,
    /// As commands take it.
    pub(crate) name: &'a str,
    pub(crate) counters: Option<&'a AppCounters>,
}

impl RequestProblems<'_> {
    pub(crate) fn closed_port(&self) -> Option<String> {
        let (node, problem) = self.counters?.listen_failure()?;
        Some(format!("node {} {problem}", self.core.model().node_name(node)))
    }

    /// A stall comes first, because the errors that follow it are only its time-outs.
    pub(crate) fn failure(&self) -> Option<(String, String)> {
        self.stall().or_else(|| self.errors()).or_else(|| self.refusals())
    }

    fn stall(&self) -> Option<(String, String)> {
        let earlier = || earlier_responses(self.history, self.app.id, |sample| sample.p50_ms);
        let (requests, length) = self.counters?.recent.stall(Instant::now(), earlier)?;
        let name = self.name;
        Some((
            format!(
                "{requests} requests wait for its replicas' answers, and none has succeeded for at least {} s",
                length.as_secs()
            ),
            format!(
                "read `bellows logs {name}`, and check the services that the app calls; if it hangs, run `bellows restart {name}`"
            ),
        ))
    }

    fn errors(&self) -> Option<(String, String)> {
        let HighErrors { errors, percent } = self.counters?.recent.high_errors(Instant::now())?;
        let cause = format!("{percent} % of its responses have status 5xx ({errors} in the last minute)");
        let name = self.name;
        if let Some(id) = self.core.view().ejected_replica(self.app.id) {
            let next_step = format!("read `bellows logs {name}`; the replica is replaced if it does not recover");
            return Some((format!("{cause}. Replica {id} was ejected for its errors"), next_step));
        }
        Some(match self.core.view().latest_refusal(self.app.id, REFUSAL_SHOWN_FOR) {
            Some(why) => (
                format!("{cause}. The ingress has refused requests: {why}"),
                format!("`bellows explain {name}` shows what they waited for"),
            ),
            None if self.app.history().len() > 1 => {
                (cause, format!("read `bellows logs {name}`; after a rollout, run `bellows rollback {name}`"))
            }
            None => (cause, format!("read `bellows logs {name}`, and check the services that the app calls")),
        })
    }

    /// A refused TCP connection has no status, so it is not among the errors.
    fn refusals(&self) -> Option<(String, String)> {
        let view = self.core.view();
        let why = view.latest_refusal(self.app.id, REFUSAL_SHOWN_FOR)?;
        (view.demand(self.app.id)?.ready == 0).then(|| {
            (
                format!("its clients are refused: {why}"),
                format!("`bellows explain {}` shows why no replica is ready", self.name),
            )
        })
    }

    /// An app that has always been slow is left out, unless its CPU limit is the cause.
    pub(crate) fn slowness(&self) -> Option<(String, String)> {
        if !self.counters?.recent.is_often_above(Instant::now(), SLOW_WHEN_THROTTLED_MS) {
            return None;
        }
        // The history has no 90th percentile. The 99th is at least as high, so it reports no false slowdown.
        self.slow_percentile(50, "its median response took", |sample| sample.p50_ms)
            .or_else(|| self.slow_percentile(90, "a tenth of its responses took over", |sample| sample.p99_ms))
    }

    fn slow_percentile(&self, percent: u8, what: &str, earlier_ms: fn(&AppSample) -> f32) -> Option<(String, String)> {
        let latency_ms = self.counters?.recent.percentile_ms(Instant::now(), percent);
        let latency_ms = latency_ms.filter(|latency_ms| *latency_ms >= SLOW_WHEN_THROTTLED_MS)?;
        let cause = format!("{what} {:.1} s in the last minute", latency_ms / 1e3);
        if let Some(reason) = self.core.view().throttling(self.app.id) {
            let (throttling, remedy) = reason.text.split_once("; ").unwrap_or((&reason.text, "raise its CPU limit"));
            return Some((format!("{cause}: {throttling}"), remedy.to_owned()));
        }
        let earlier = (latency_ms > SLOW_MS).then(|| earlier_responses(self.history, self.app.id, earlier_ms))?;
        let name = self.name;
        Some((
            format!("{cause}, and {:.0} ms before", faster_before_ms(latency_ms, earlier)?),
            format!(
                "read `bellows logs {name}`, and check the services that the app calls; `bellows explain {name}` shows queued requests"
            ),
        ))
    }
}
