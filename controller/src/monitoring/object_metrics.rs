//! Metrics of each app and node, and the targets for Prometheus. They are built at each scrape, so removed objects leave no series.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use bellows_core::Core;
use bellows_core::model::split_key;
use bellows_core::state::node::Liveness;
use bellows_core::view::certificates::CertificateRow;
use bellows_core::view::mounts::VolumeRow;
use bellows_core::view::pools::PoolRow;
use bellows_core::view::rows::{AppRow, NodeRow};
use bellows_core::view::standby::StandbyRow;
use bellows_core::view::trouble::TroubleKind;
use bellows_types::app::CertificateSource;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use serde_json::{Value, json};
use tonic::Status;

use super::MonitoringState;
use crate::telemetry::responses::ResponseCounts;
use crate::telemetry::{AppCounters, ServerState};

/// Apps in trouble come first, then those with replicas.
const MAX_APPS: usize = 2_000;
/// Those with a problem come first.
const MAX_VOLUMES: usize = 2_000;
/// Those that end first come first.
const MAX_CERTIFICATES: usize = 2_000;

type Labels<'a> = &'a [(&'a str, &'a str)];

#[derive(Default)]
struct Families(BTreeMap<&'static str, MetricFamily>);

pub(super) async fn gather(state: &MonitoringState) -> Result<Vec<MetricFamily>, Status> {
    let (services, mut families) = (&state.services, Families::default());
    let read = |core: &Core| {
        let (state, view) = (core.state()?, core.view());
        let apps = view
            .apps()
            .into_iter()
            .map(|app| (view.troubles(app.id), state.apps.get(&app.id).map_or(0, |status| status.requests.held), app));
        Some((apps.collect::<Vec<_>>(), view.nodes(), view.volumes(), view.certificates()))
    };
    let (mut apps, nodes, mut volumes, mut certificates) = services.driver.read(read).await?.unwrap_or_default();
    apps.sort_by_key(|(troubles, _, app)| (troubles.is_empty(), app.wanted == 0));
    for (troubles, held, app) in apps.iter().take(MAX_APPS) {
        let counters = services.telemetry.lock().apps.get(&app.id).cloned().unwrap_or_default();
        families.add_app(app, troubles, *held, &counters);
    }
    volumes.sort_by_key(|volume| volume.problem.is_none());
    volumes.iter().take(MAX_VOLUMES).for_each(|volume| families.add_volume(volume));
    certificates.sort_by_key(|certificate| certificate.not_after.map_or(u64::MAX, |end| end.0));
    certificates.iter().take(MAX_CERTIFICATES).for_each(|certificate| families.add_route_certificate(certificate));
    for node in &nodes {
        families.add_node(node, services.telemetry.lock().servers.get(&node.id));
        tokio::task::coop::consume_budget().await;
    }
    services.driver.read(|core| core.view().pools()).await?.iter().for_each(|pool| families.add_pool(pool));
    families.add(
        ("metrics_omitted_apps", "Apps beyond the limit, which have no metrics."),
        &[],
        apps.len().saturating_sub(MAX_APPS) as f64,
    );
    families.add(("controllers", "Members of the cluster."), &[], services.peers.group().members.len().max(1) as f64);
    families.add(
        ("controllers_reachable", "Members that this one reaches, with itself."),
        &[],
        services.peers.reachable().len() as f64,
    );
    if let Some(disk) = services.group.disk_space().await {
        families.add_disk(&[], disk);
    }
    let authority = bellows_client::certificate_end_unix_ms(services.identity.authority.certificate_pem());
    for (name, end) in [("authority", authority), ("dashboard", (state.certificate_end)())] {
        end.into_iter().for_each(|end| families.add_certificate(&[("certificate", name)], end));
    }
    Ok(families.0.into_values().collect())
}

impl Families {
    fn add_app(&mut self, app: &AppRow, troubles: &[(TroubleKind, String)], held: u64, counters: &AppCounters) {
        let [tenant, name] = [("tenant", &*app.tenant), ("app", &app.name)];
        let values = [
            ("app_replicas_wanted", "Replicas that the app should have.", app.wanted.into()),
            ("app_replicas_ready", "Its ready replicas.", app.ready.into()),
            ("app_requests_held", "Requests that wait for a replica.", held),
            ("app_restarts_total", "Restarts after a crash or a failed check.", counters.restarts),
            ("app_cold_starts_total", "Starts from zero replicas.", counters.cold_starts),
            ("app_scaling_decisions_total", "Changes of the wanted number.", counters.scaling_decisions),
            ("app_calls_refused_total", "Refused calls and name lookups from other apps.", counters.refused_calls),
        ];
        values.into_iter().for_each(|(metric, help, value)| self.add((metric, help), &[tenant, name], value as f64));
        if let Some(time) = app.start_time {
            self.add(
                ("app_start_seconds", "From a replica's start to its first answer."),
                &[tenant, name],
                time.0 as f64 / 1e3,
            );
        }
        if app.standby.is_used() {
            self.add_standby(&[tenant, name], app.standby);
        }
        for (kind, _) in troubles {
            self.add(
                ("app_trouble", "1 while the app has this kind of trouble."),
                &[tenant, name, ("kind", kind.name())],
                1.0,
            );
        }
        if counters.responses.by_class != [0; 5] {
            for (class, count) in ["1xx", "2xx", "3xx", "4xx", "5xx"].into_iter().zip(counters.responses.by_class) {
                self.add(
                    ("app_requests_total", "HTTP responses by status class."),
                    &[tenant, name, ("status", class)],
                    count as f64,
                );
            }
            self.add_latencies(&[tenant, name], &counters.responses);
        }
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

    fn add_pool(&mut self, pool: &PoolRow) {
        let (name, mut states) = (("pool", &*pool.name), BTreeMap::from([("active", 0)]));
        pool.servers.iter().for_each(|server| *states.entry(server.state).or_default() += 1);
        for (state, count) in states {
            self.add(("pool_servers", "Servers of the node pool."), &[name, ("state", state)], count.into());
        }
        self.add(
            ("pool_problem", "1 while its provider fails, or it waits for an operator."),
            &[name],
            (!pool.problems.is_empty()).into(),
        );
    }

    fn add_volume(&mut self, volume: &VolumeRow) {
        let (tenant, name) = split_key(&volume.key);
        let labels = &[("tenant", tenant), ("volume", name)];
        self.add(("volume_size_bytes", "Size of the volume."), labels, volume.size.0 as f64);
        let problem = ("volume_problem", "1 while the volume is nearly full, read-only, damaged or missing.");
        self.add(problem, labels, volume.problem.is_some().into());
        if let Some(usage) = volume.usage {
            self.add(("volume_used_bytes", "Taken by the volume's files."), labels, usage.used.0 as f64);
            self.add(
                ("volume_available_bytes", "What the volume's app can still write."),
                labels,
                usage.available.0 as f64,
            );
        }
    }

    fn add_node(&mut self, node: &NodeRow, server: Option<&ServerState>) {
        let name = ("node", &*node.name);
        self.add(("node_up", "0 while the node is lost."), &[name], (node.liveness != Liveness::Lost).into());
        self.add(("node_replicas", "Replicas on the node."), &[name], node.replicas.into());
        for (state, amount) in [("booked", node.reserved), ("used", node.used), ("capacity", node.capacity)] {
            self.add(("node_cpu_cores", "CPU of the node."), &[name, ("state", state)], amount.cpu.0 as f64 / 1e3);
            self.add(("node_memory_bytes", "Memory of the node."), &[name, ("state", state)], amount.memory.0 as f64);
        }
        if let Some(ServerState { reported, .. }) = server {
            self.add_disk(&[name], (reported.disk_free_bytes, reported.disk_bytes));
            self.add_certificate(&[name, ("certificate", "node")], reported.certificate_ends_unix_ms);
            if let Some(certificate) = &reported.ingress_certificate {
                self.add_certificate(&[name, ("certificate", "ingress")], certificate.ends_unix_ms);
            }
        }
    }

    fn add_disk(&mut self, labels: Labels<'_>, (free, size): (u64, u64)) {
        self.add(
            ("disk_free_bytes", "Free space for the state of a node, or of this controller."),
            labels,
            free as f64,
        );
        self.add(("disk_size_bytes", "Size of that disk."), labels, size as f64);
    }

    fn add_route_certificate(&mut self, certificate: &CertificateRow) {
        let kind = match certificate.source {
            CertificateSource::Auto => "acme",
            CertificateSource::Secret(_) => "secret",
        };
        if let Some(end) = certificate.not_after {
            self.add_certificate(&[("certificate", kind), ("host", &certificate.scope.to_string())], end.0);
        }
    }

    fn add_certificate(&mut self, labels: Labels<'_>, ends_unix_ms: u64) {
        self.add(
            ("certificate_expiry_timestamp_seconds", "End of a certificate."),
            labels,
            (ends_unix_ms / 1_000) as f64,
        );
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
        self.push(
            ("app_request_duration_seconds", "Time to the response's header, with the time held."),
            MetricType::HISTOGRAM,
            labels,
            metric,
        );
    }

    /// A name that ends in `_total` is a counter.
    fn add(&mut self, family: (&'static str, &str), labels: Labels<'_>, value: f64) {
        let (mut metric, mut counter, mut gauge) = (Metric::default(), Counter::default(), Gauge::default());
        counter.set_value(value);
        gauge.set_value(value);
        metric.set_counter(counter);
        metric.set_gauge(gauge);
        self.push(
            family,
            if family.0.ends_with("_total") { MetricType::COUNTER } else { MetricType::GAUGE },
            labels,
            metric,
        );
    }

    fn push(&mut self, (name, help): (&'static str, &str), kind: MetricType, labels: Labels<'_>, mut metric: Metric) {
        let pair = |(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_string());
            pair.set_value(value.to_string());
            pair
        };
        metric.set_label(labels.iter().map(pair).collect());
        let family = self.0.entry(name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(format!("bellows_{name}"));
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        family.mut_metric().push(metric);
    }
}

/// `/targets`: the agents that serve metrics, for `http_sd_configs`. Only the leader knows them.
pub(super) async fn targets(State(state): State<MonitoringState>) -> Result<impl IntoResponse, StatusCode> {
    let telemetry = state.services.telemetry.clone();
    let read = move |core: &Core| {
        let target = |(node, server): (&_, &ServerState)| {
            let address: SocketAddr = server.reported.metrics_address.parse().ok()?;
            Some(json!({ "targets": [address.to_string()], "labels": { "node": core.model().nodes.get(node)?.name } }))
        };
        telemetry.lock().servers.iter().filter_map(target).collect::<Value>().to_string()
    };
    Ok((
        [(header::CONTENT_TYPE, "application/json")],
        state.services.driver.read(read).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?,
    ))
}
