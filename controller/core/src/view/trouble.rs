//! What is wrong with an app, for the dashboard and for alerts.

use bellows_types::{AppId, Millis};

use super::View;
use crate::plan::rollout::blockers;

/// A replica that was restarted counts as crashing until it has run for this long.
const STABLE_AFTER: Millis = Millis(60_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TroubleKind {
    AtMax,
    AtQuota,
    Certificate,
    CrashLoop,
    FailedRun,
    FailingChecks,
    Metric,
    NoCapacity,
    StuckRelease,
    Volume,
    WaitingRun,
}

impl TroubleKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::AtMax => "at_max",
            Self::AtQuota => "at_quota",
            Self::Certificate => "certificate",
            Self::CrashLoop => "crash_loop",
            Self::FailedRun => "failed_run",
            Self::FailingChecks => "failing_checks",
            Self::Metric => "metric",
            Self::NoCapacity => "no_capacity",
            Self::StuckRelease => "stuck_release",
            Self::Volume => "volume",
            Self::WaitingRun => "waiting_run",
        }
    }
}

impl View<'_> {
    /// Returns each kind that applies with its cause, the most informative first.
    pub fn troubles(&self, app: AppId) -> Vec<(TroubleKind, String)> {
        let Some((cluster, status)) = self.cluster().zip(self.app_status(app)) else { return Vec::new() };
        let replicas = || {
            status
                .replicas
                .values()
                .map(|slot| cluster.state.replicas.at(*slot))
                .filter(|replica| replica.retirement.is_none())
        };
        let release = self.release(app);
        let release_with =
            |code| release.as_ref().filter(|release| release.code == code).map(|release| release.text.clone());
        let stalled = || {
            status
                .rollout
                .filter(|rollout| rollout.reported)
                .map(|_| format!("the release makes no progress: {}", blockers(&cluster, app)))
        };
        let restarting = replicas()
            .map(|replica| &replica.observed)
            .find(|seen| seen.attempt > 2 && seen.running_for < STABLE_AFTER);
        let backs_off = status.is_backing_off(self.now()) || status.trial.backoff.delay.is_pending(self.now());
        let exit = restarting.and_then(|seen| seen.failures().last_exit).map(|exit| exit.to_string());
        let exit = exit.or_else(|| {
            status.terminated.back().filter(|_| backs_off).map(|last| exit_with_reason(last.exit, &last.why))
        });
        let unhealthy = replicas()
            .map(|replica| &replica.observed)
            .find(|seen| !seen.ready && !seen.failures().unhealthy.is_empty());
        let volume = self
            .model()
            .apps
            .get(&app)
            .and_then(|app| self.volume_reason(app))
            .filter(|reason| reason.code == "volume");
        let certificate = self.model().apps.get(&app).and_then(|app| self.certificate_reason(app));
        let unplaced = [&app].into_iter().chain(&status.runs).find_map(|app| self.app_status(*app)?.unplaced.as_ref());
        let all = [
            (TroubleKind::Volume, volume.map(|reason| reason.text)),
            (
                TroubleKind::StuckRelease,
                self.lost_secret(app).map(|reason| reason.text).or(release_with("trial_failing")).or_else(stalled),
            ),
            (TroubleKind::FailedRun, release_with("run_failed")),
            (TroubleKind::CrashLoop, exit.map(|exit| format!("replicas keep ending: {exit}"))),
            (TroubleKind::FailingChecks, unhealthy.map(|seen| seen.failures().unhealthy.clone())),
            (TroubleKind::NoCapacity, unplaced.map(|unplaced| unplaced.text.clone())),
            (TroubleKind::WaitingRun, self.waiting_run(app).map(|reason| reason.text)),
            (TroubleKind::AtQuota, self.at_quota(app).map(|reason| reason.text)),
            (TroubleKind::AtMax, self.stuck_at_max(app).map(|reason| reason.text)),
            (TroubleKind::Metric, self.metric_trouble(app).map(|reason| reason.text)),
            (TroubleKind::Certificate, certificate.filter(|why| why.code == "certificate_failed").map(|why| why.text)),
        ];
        all.into_iter().filter_map(|(kind, cause)| Some((kind, cause?))).collect()
    }

    /// Returns why an ingress last answered a request with status 503 itself, if that was at most this long ago.
    pub fn latest_refusal(&self, app: AppId, within: Millis) -> Option<&str> {
        let refusals = self.app_status(app)?.requests.ingresses.values().filter_map(|one| one.last_refusal.as_ref());
        let (why, at) = refusals.max_by_key(|(_, at)| *at)?;
        (self.now() <= *at + within).then_some(why)
    }
}

/// Leaves out the exit if the reason already names it.
pub(super) fn exit_with_reason(exit: impl ToString, reason: impl ToString) -> String {
    let (exit, reason) = (exit.to_string(), reason.to_string());
    if reason.contains(&exit) { reason } else { format!("{exit}: {reason}") }
}
