//! Reports request counts and the state of this server to the leader, and serves the agent's own metrics.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::http::StatusCode;
use bellows_proto::node::{FromAgent, LinkFailure, LinkPeer, NodeStatistics, from_agent::Body};
use prometheus::{Gauge, Registry, TextEncoder};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tonic::transport::Channel;

use crate::data_plane::DataPlane;
use crate::node::limits;
use crate::replicas::containers::ContainerRuntime;

const INTERVAL: Duration = Duration::from_secs(1);
/// Between reports of a node without requests.
const QUIET_INTERVAL: Duration = Duration::from_secs(15);

pub(crate) struct StatisticsSource {
    pub(crate) data_plane: DataPlane,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    pub(crate) leader: watch::Receiver<Option<Channel>>,
    pub(crate) state: PathBuf,
    pub(crate) identity: crate::identity::NodeIdentity,
    pub(crate) metrics_address: Option<SocketAddr>,
    /// The nodes to check, and those of them that were not reached.
    pub(crate) link_peers: watch::Sender<Vec<LinkPeer>>,
    pub(crate) link_failures: watch::Receiver<Vec<LinkFailure>>,
}

impl StatisticsSource {
    /// Reports for as long as the session lives.
    pub(crate) async fn report(self: Arc<Self>, messages: mpsc::Sender<FromAgent>) {
        let mut quiet_until = Instant::now();
        let mut link_failures = self.link_failures.clone();
        let mut egress_problem = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let data_plane = self.data_plane.clone();
            let apps = bellows_registry::blocking(move || data_plane.take_statistics()).await;
            let has_other_problem =
                std::mem::replace(&mut egress_problem, self.containers.egress_problem()) != egress_problem;
            let has_news = link_failures.borrow_and_update().has_changed() || has_other_problem;
            if !has_news && apps.is_empty() && Instant::now() < quiet_until {
                continue;
            }
            quiet_until = Instant::now() + if apps.is_empty() { QUIET_INTERVAL } else { Duration::ZERO };
            if messages
                .send(FromAgent { body: Some(Body::Statistics(NodeStatistics { apps, ..self.server() })) })
                .await
                .is_err()
            {
                return;
            }
        }
    }

    fn server(&self) -> NodeStatistics {
        let (disk_free_bytes, disk_bytes) = rustix::fs::statvfs(&self.state)
            .map_or((0, 0), |disk| (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize));
        NodeStatistics {
            apps: Vec::new(),
            link_failures: self.link_failures.borrow().clone(),
            egress_problem: self.containers.egress_problem().unwrap_or_default(),
            disk_free_bytes,
            disk_bytes,
            certificate_ends_unix_ms: self.identity.certificate_end_unix_ms(),
            ingress_certificate: self.data_plane.first_certificate_to_end(),
            clock_unix_ms: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
            metrics_address: self.metrics_address.map(|address| address.to_string()).unwrap_or_default(),
        }
    }

    /// Serves `/metrics`, which also works without a controller.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let metrics = move || {
            std::future::ready(self.metrics().map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())))
        };
        if let Err(error) =
            axum::serve(listener, axum::Router::new().route("/metrics", axum::routing::get(metrics))).await
        {
            tracing::error!(%error, "the agent's metrics are no longer served");
        }
    }

    fn metrics(&self) -> Result<String, Box<dyn std::error::Error>> {
        let (server, usage, registry) = (self.server(), self.containers.node_usage()?, Registry::new());
        let headroom = limits::headroom(usage.idle_slots).map_or(0, |room| room.replicas);
        let gauges = [
            ("connected", "1 while the agent has a session with a leader.", self.leader.borrow().is_some().into()),
            ("memory_used_bytes", "Memory in use on the node.", usage.memory_bytes),
            ("memory_capacity_bytes", "Memory of the node.", usage.capacity_memory_bytes),
            ("disk_free_bytes", "Free space on the disk of the state directory.", server.disk_free_bytes),
            ("disk_size_bytes", "Size of that disk.", server.disk_bytes),
            ("headroom_replicas", "Further replicas that the kernel's limits allow.", headroom.into()),
            ("prepared_slots", "Networks and cgroups that are ready for new replicas.", usage.idle_slots as u64),
            (
                "certificate_expiry_timestamp_seconds",
                "Time at which the node's certificate expires.",
                server.certificate_ends_unix_ms / 1_000,
            ),
        ];
        for (name, help, value) in gauges {
            let gauge = Gauge::new(format!("bellows_agent_{name}"), help)?;
            gauge.set(value as f64);
            registry.register(Box::new(gauge))?;
        }
        let cpu = prometheus::Counter::new("bellows_agent_cpu_seconds_total", "CPU time used on the node.")?;
        cpu.inc_by(usage.cpu_us as f64 / 1e6);
        registry.register(Box::new(cpu))?;
        Ok(TextEncoder::new().encode_to_string(&registry.gather())?)
    }
}
