//! Metrics of each app.

use bellows_core::Core;
use bellows_core::model::runs::RunOutcome;
use bellows_core::view::rows::AppRow;
use bellows_core::view::standby::StandbyRow;
use bellows_core::view::trouble::TroubleKind;
use bellows_core::view::usage::AppUsage;
use bellows_types::{AppId, Bytes, CpuMilli, Timestamp};
use prometheus::proto::{Bucket, Histogram, Metric};

use super::families::{Families, Labels};
use crate::telemetry::responses::ResponseCounts;
use crate::telemetry::{AppCounters, Telemetry};

/// Apps in trouble come first, then those with replicas.
const MAX_APPS: usize = 2_000;

/// `tenant` and `app`.
type AppLabels<'a> = [(&'a str, &'a str); 2];

/// What the core knows of an app.
pub(super) struct ObservedApp {
    row: AppRow,
    troubles: Vec<TroubleKind>,
    held: u64,
    usage: AppUsage,
    /// Only for a job.
    succeeded_at: Option<Timestamp>,
}

impl ObservedApp {
    pub(super) fn read(core: &Core, id: AppId) -> Option<Self> {
        let view = core.view();
        Some(Self {
            row: view.app(id)?,
            troubles: view.troubles(id).into_iter().map(|(kind, _)| kind).collect(),
            held: core.state().and_then(|state| state.apps.get(&id)).map_or(0, |status| status.requests.held),
            succeeded_at: core.model().apps.get(&id).and_then(last_success),
            usage: view.usage(id).unwrap_or_default(),
        })
    }
}

/// A job that has never succeeded has the time 0, so that an alert on its age fires for it too.
fn last_success(app: &bellows_core::model::App) -> Option<Timestamp> {
    app.current.spec.job()?;
    // The time of the last success may be unknown.
    let kept = || app.runs.ended.iter().rfind(|run| run.is_declared() && run.outcome() == Some(RunOutcome::Succeeded));
    Some(app.runs.succeeded_at.or_else(|| Some(kept()?.changed_at)).unwrap_or_default())
}

impl Families {
    pub(super) async fn add_apps(&mut self, mut apps: Vec<ObservedApp>, telemetry: &Telemetry, knows_replicas: bool) {
        apps.sort_by_key(|app| (app.troubles.is_empty(), app.row.wanted == 0));
        for app in apps.iter().take(MAX_APPS) {
            let labels = [("tenant", &*app.row.tenant), ("app", &app.row.name)];
            let counters = telemetry.lock().apps.get(&app.row.id).cloned().unwrap_or_default();
            self.add_counters(labels, &counters);
            self.add_responses(labels, &counters.responses);
            if let Some(at) = app.succeeded_at {
                let help = "When a run of the job last succeeded; 0 if none has.";
                self.add(("job_last_success_timestamp_seconds", help), &labels, (at.0 / 1_000) as f64);
            }
            if knows_replicas {
                self.add_replicas(labels, app);
                self.add_usage(labels, &app.usage);
            }
            tokio::task::coop::consume_budget().await;
        }
        let omitted = apps.len().saturating_sub(MAX_APPS);
        self.add(("metrics_omitted_apps", "Apps beyond the limit, which have no metrics."), &[], omitted as f64);
    }

    fn add_counters(&mut self, labels: AppLabels<'_>, counters: &AppCounters) {
        let values = [
            ("app_restarts_total", "Restarts after a crash or a failed check.", counters.restarts),
            ("app_cold_starts_total", "Cold starts: starts from zero replicas.", counters.cold_starts),
            ("app_scaling_decisions_total", "Changes of the wanted number.", counters.scaling_decisions),
            ("app_calls_refused_total", "Refused requests and name lookups from other apps.", counters.refused_calls),
        ];
        values.into_iter().for_each(|(metric, help, value)| self.add((metric, help), &labels, value as f64));
    }

    fn add_replicas(&mut self, labels: AppLabels<'_>, app: &ObservedApp) {
        let (row, [tenant, name]) = (&app.row, labels);
        self.add(("app_replicas_wanted", "Replicas that the app should have."), &labels, row.wanted.into());
        self.add(("app_replicas_ready", "Its ready replicas."), &labels, row.ready.into());
        self.add(("app_requests_held", "Requests that wait for a replica."), &labels, app.held as f64);
        if let Some((_, max)) = row.bounds {
            self.add(
                ("app_replicas_max", "The most that its policy, schedule and quota allow now."),
                &labels,
                max.into(),
            );
        }
        if let Some(time) = row.start_time {
            self.add(
                ("app_start_seconds", "From a replica's start to its first answer."),
                &labels,
                time.0 as f64 / 1e3,
            );
        }
        if row.standby.is_used() {
            self.add_standby(&labels, row.standby);
        }
        for kind in &app.troubles {
            let family = ("app_trouble", "1 while the app has this kind of trouble.");
            self.add(family, &[tenant, name, ("kind", kind.name())], 1.0);
        }
    }

    fn add_usage(&mut self, labels: AppLabels<'_>, usage: &AppUsage) {
        let [tenant, name] = labels;
        let cores = |cpu: CpuMilli| cpu.0 as f64 / 1e3;
        let bytes = |memory: Bytes| memory.0 as f64;
        let sums = [
            ("used", Some(usage.used.cpu), usage.used.memory),
            ("reserved", Some(usage.reserved.cpu), usage.reserved.memory),
            ("limit", usage.cpu_limit, usage.memory_limit),
        ];
        for (state, cpu, memory) in sums {
            let labels = &[tenant, name, ("state", state)];
            cpu.into_iter().for_each(|cpu| self.add(("app_cpu_cores", "CPU of all its replicas."), labels, cores(cpu)));
            self.add(("app_memory_bytes", "Memory of all its replicas."), labels, bytes(memory));
        }
        if usage.replicas == 0 {
            return;
        }
        let of_one_replica = [
            ("app_replica_max_cpu_cores", "The most CPU that one replica uses.", cores(usage.largest.cpu)),
            ("app_replica_max_memory_bytes", "The most memory that one replica uses.", bytes(usage.largest.memory)),
            (
                "app_cpu_throttled_ratio",
                "Share of the time in which its most throttled replica is at its CPU limit.",
                f64::from(usage.throttled.0) / 1e3,
            ),
        ];
        of_one_replica.into_iter().for_each(|(metric, help, value)| self.add((metric, help), &labels, value));
    }

    /// An app without responses has no series, which spares those of workers and jobs.
    fn add_responses(&mut self, [tenant, name]: AppLabels<'_>, counts: &ResponseCounts) {
        if counts.by_class == [0; 5] {
            return;
        }
        for (class, count) in ["1xx", "2xx", "3xx", "4xx", "5xx"].into_iter().zip(counts.by_class) {
            let family = ("app_requests_total", "HTTP responses by status class.");
            self.add(family, &[tenant, name, ("status", class)], count as f64);
        }
        self.add_latencies(&[tenant, name], counts);
    }

    fn add_standby(&mut self, labels: Labels<'_>, standby: StandbyRow) {
        let values = [
            ("app_replicas_standby", "Its standby replicas that a request wakes.", standby.ready.into()),
            ("app_standby_reserved_bytes", "Memory that its standby replicas reserve.", standby.reserved.0),
            ("app_standby_saved_bytes", "How much less memory they use than awake.", standby.saved.0),
            ("app_wakes_total", "Wakes of standby replicas.", standby.wakes),
        ];
        values.into_iter().for_each(|(metric, help, value)| self.add((metric, help), labels, value as f64));
        if let Some(time) = standby.wake_time {
            self.add(
                ("app_wake_seconds", "From the latest wake's first request to its answer."),
                labels,
                time.0 as f64 / 1e3,
            );
        }
    }

    fn add_latencies(&mut self, labels: Labels<'_>, counts: &ResponseCounts) {
        let bucket = |(bound_us, responses): (u64, f64)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound_us as f64 / 1e6);
            bucket.set_cumulative_count(responses as u64);
            bucket
        };
        let (mut histogram, mut metric) = (Histogram::default(), Metric::default());
        histogram.set_bucket(counts.cumulative().map(bucket).collect());
        histogram.set_sample_count(counts.count());
        histogram.set_sample_sum(counts.latency_sum_us as f64 / 1e6);
        metric.set_histogram(histogram);
        self.add_histogram(
            ("app_request_duration_seconds", "Time to the response's header, including the time in the queue."),
            labels,
            metric,
        );
    }
}
