//! Metrics of nodes, volumes and controllers, and the targets for Prometheus. They are built at each scrape, so removed objects leave no series.
//!
//! A controller leaves out what it does not know: a gap is better than a wrong 0.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use bellows_core::Core;
use bellows_core::model::grant::{AccessRole, Grant};
use bellows_core::model::split_key;
use bellows_core::state::node::Liveness;
use bellows_core::view::certificates::CertificateRow;
use bellows_core::view::mounts::VolumeRow;
use bellows_core::view::pools::PoolRow;
use bellows_core::view::rows::NodeRow;
use bellows_dashboard::read_rows;
use bellows_proto::operator::App;
use bellows_types::Resources;
use bellows_types::app::CertificateSource;
use bellows_types::pool::HourlyPrice;
use serde_json::{Value, json};
use tonic::Status;

use super::MonitoringState;
use super::app_metrics::ObservedApp;
use super::families::{Families, Labels};
use crate::driver::{Gauges, Handle};
use crate::services::Services;
use crate::telemetry::ServerState;

/// Those with a problem come first.
const MAX_VOLUMES: usize = 2_000;
/// Those that end first come first.
const MAX_CERTIFICATES: usize = 2_000;

/// What only a leader knows.
struct LeaderObjects {
    apps: Vec<ObservedApp>,
    /// By state.
    replicas: [(&'static str, u64); 7],
    nodes: Vec<NodeRow>,
    volumes: Vec<VolumeRow>,
    /// 0 without a complete backup.
    last_backup_unix_ms: u64,
    certificates: Vec<CertificateRow>,
    pools: Vec<PoolRow>,
}

impl LeaderObjects {
    /// Returns `None` on a follower.
    async fn read(driver: &Handle) -> Result<Option<Self>, Status> {
        let all = || Grant::new(AccessRole::Viewer, None);
        let apps = read_rows(driver, move |core| Ok(core.view().readable_ids(&all())), ObservedApp::read).await?;
        let replicas = count_replicas(&driver.apps(all()).await?);
        let nodes = read_rows(driver, |core| Ok(core.view().node_ids()), |core, id| core.view().node(id)).await?;
        let with_the_rest = move |core: &Core| {
            let view = core.view();
            view.leads().then(|| Self {
                apps,
                replicas,
                nodes,
                volumes: view.volumes(),
                last_backup_unix_ms: core.model().last_backup.as_ref().map_or(0, |backup| backup.at.0),
                certificates: view.certificates(),
                pools: view.pools(),
            })
        };
        driver.read(with_the_rest).await
    }
}

/// Sums the replicas of all apps by state.
fn count_replicas(apps: &[App]) -> [(&'static str, u64); 7] {
    let sum = |figure: fn(&App) -> u32| apps.iter().map(|app| u64::from(figure(app))).sum();
    [
        ("wanted", sum(|app| app.wanted)),
        ("ready", sum(|app| app.ready)),
        ("starting", sum(|app| app.starting)),
        ("stopping", sum(|app| app.stopping)),
        ("parked", sum(|app| app.parked)),
        ("standby", sum(|app| app.standby.map_or(0, |standby| standby.ready + standby.preparing))),
        ("unplaced", sum(|app| app.unplaced)),
    ]
}

pub(super) async fn gather(state: &MonitoringState, gauges: &Gauges) -> Result<Families, Status> {
    let (services, mut families) = (&state.services, Families::default());
    // A leader without a quorum may be cut off from the nodes too, and would report them as lost.
    if gauges.leading
        && let Some(objects) = LeaderObjects::read(&services.driver).await?
    {
        families.add_of_leader(services, objects, gauges).await;
    }
    families.add_controllers(services).await?;
    if let Some(disk) = services.group.disk_space().await {
        families.add_disk(&[], disk);
    }
    let authority = bellows_client::certificate_end_unix_ms(services.identity.authority.certificate_pem());
    for (name, end) in [("authority", authority), ("dashboard", (state.certificate_end)())] {
        end.into_iter().for_each(|end| families.add_certificate(&[("certificate", name)], end));
    }
    Ok(families)
}

impl Families {
    async fn add_of_leader(&mut self, services: &Services, objects: LeaderObjects, gauges: &Gauges) {
        let LeaderObjects { apps, replicas, nodes, mut volumes, last_backup_unix_ms, mut certificates, pools } =
            objects;
        let help = "When the last backup of the cluster and all volumes was complete, or 0 if none was.";
        self.add(("backup_last_success_timestamp_seconds", help), &[], (last_backup_unix_ms / 1_000) as f64);
        self.add_apps(apps, &services.telemetry, gauges.knows_replicas).await;
        certificates.sort_by_key(|certificate| certificate.not_after.map_or(u64::MAX, |end| end.0));
        certificates.iter().take(MAX_CERTIFICATES).for_each(|certificate| self.add_route_certificate(certificate));
        self.add_account_expiries(services);
        if !gauges.knows_replicas {
            return;
        }
        for (name, liveness) in [("up", Liveness::Up), ("unknown", Liveness::Unknown), ("down", Liveness::Lost)] {
            let count = nodes.iter().filter(|node| node.liveness == liveness).count();
            self.add(("nodes", "Nodes by liveness."), &[("liveness", name)], count as f64);
        }
        for (state, replicas) in replicas {
            let help = "Replicas of all apps: wanted, ready, starting, stopping, parked, unplaced.";
            self.add(("copies", help), &[("state", state)], replicas as f64);
        }
        volumes.sort_by_key(|volume| volume.problem.is_none());
        volumes.iter().take(MAX_VOLUMES).for_each(|volume| self.add_volume(volume));
        pools.iter().for_each(|pool| self.add_pool(pool));
        for node in &nodes {
            self.add_node(node, services.telemetry.lock().servers.get(&node.id));
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Every member reports them, because a lost controller may leave the others without a leader.
    async fn add_controllers(&mut self, services: &Services) -> Result<(), Status> {
        let (members, reachable) = (services.group.current().await?.members, services.peers.reachable());
        self.add(("controllers", "Controllers of the cluster."), &[], members.len() as f64);
        self.add(
            ("controllers_reachable", "Controllers that the reporting controller reaches, including itself."),
            &[],
            reachable.len() as f64,
        );
        for (id, member) in &members {
            let family = ("controller_up", "1 while the reporting controller reaches this controller.");
            let labels = [("controller", &*format!("m{id}")), ("address", &member.address)];
            self.add(family, &labels, reachable.contains_key(id).into());
        }
        Ok(())
    }

    /// Names no account, because the metrics may be open to all. An expired account would keep its alert firing.
    fn add_account_expiries(&mut self, services: &Services) {
        let access = services.driver.access();
        let now = services.clock.now();
        let mut earliest = BTreeMap::new();
        for account in access.state.accounts.values() {
            if let Some(end) = account.expires.filter(|end| *end > now) {
                let kind = if account.is_token { "token" } else { "user" };
                let known = earliest.entry((account.tenant().unwrap_or_default(), kind)).or_insert(end);
                *known = end.min(*known);
            }
        }
        for ((tenant, kind), end) in earliest {
            let family = ("account_expiry_timestamp_seconds", "Time at which the tenant's next user or token expires.");
            self.add(family, &[("tenant", tenant), ("kind", kind)], (end.0 / 1_000) as f64);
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
        if let Some(cost) = pool.hourly_cost() {
            let family =
                ("pool_hourly_cost", "What the pool's servers cost in one hour, in the currency of its price.");
            self.add(family, &[name], cost.0 as f64 / HourlyPrice::UNIT as f64);
        }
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
        // A lost node may never have reported to this leader.
        if node.capacity == Resources::default() {
            return;
        }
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
            ("certificate_expiry_timestamp_seconds", "Time at which a certificate expires."),
            labels,
            (ends_unix_ms / 1_000) as f64,
        );
    }
}

/// `/targets`: the agents that serve metrics, for `http_sd_configs`. Only the leader knows them.
pub(super) async fn targets(State(state): State<MonitoringState>) -> Result<impl IntoResponse, StatusCode> {
    let telemetry = state.services.telemetry.clone();
    let target = move |core: &Core, node| {
        let address: SocketAddr = telemetry.lock().servers.get(&node)?.reported.metrics_address.parse().ok()?;
        Some(json!({ "targets": [address.to_string()], "labels": { "node": core.model().nodes.get(&node)?.name } }))
    };
    let targets = read_rows(&state.services.driver, |core| Ok(core.view().node_ids()), target).await;
    let targets = Value::from(targets.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?);
    Ok(([(header::CONTENT_TYPE, "application/json")], targets.to_string()))
}
