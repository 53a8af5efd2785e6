//! A cluster of one node with the images of the measured programs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bellows_cli::connection;
use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::output::views::ReplicaView;
use bellows_image::ImageLimits;
use bellows_proto::operator as wire;

use super::programs::{DjangoDatabase, MeasuredApp, WhenIdle};
use crate::cluster_processes::ClusterOptions;
use crate::test_cluster::TestCluster;
use crate::traffic::HttpClient;

/// Long enough for ten starts of Tomcat on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// So much that only memory limits the number of replicas.
const CPU_MILLI: u64 = 1_000_000;

/// The archive of each image, by the image's name.
pub type ImageArchives = BTreeMap<&'static str, PathBuf>;

pub struct StandbyCluster {
    inner: TestCluster,
}

impl StandbyCluster {
    pub async fn start(globals: &Globals, images: &ImageArchives, memory_mib: u64) -> Result<Self, Failure> {
        let options = ClusterOptions { memory_mib, ..ClusterOptions::one_node(CPU_MILLI) };
        let mut inner = TestCluster::start(globals, options).await?;
        inner.own_image().await?;
        for (name, archive) in images {
            inner.image(name, |store| Ok(store.load(archive, Some(name), &ImageLimits::default())?.digest)).await?;
        }
        Ok(Self { inner })
    }

    pub async fn start_database(&mut self, database: DjangoDatabase) -> Result<(), Failure> {
        self.apply(&database.file()).await?;
        self.wait_for(DjangoDatabase::APP, WhenIdle::StaysAwake, 1).await
    }

    pub fn ingress(&self) -> SocketAddr {
        self.inner.processes.ingresses[0]
    }

    /// Returns the name of the cgroup that contains those of all replicas.
    pub fn cgroup(&self) -> String {
        self.inner.processes.cgroup(1)
    }

    /// Applies an app file, and does not wait for its replicas.
    pub async fn apply(&mut self, file: &serde_json::Value) -> Result<u64, Failure> {
        let spec = Some(self.inner.app(&file.to_string())?);
        let request = wire::ApplyRequest { spec, idempotency_key: connection::idempotency_key(), ..Default::default() };
        Ok(self.inner.connection.call(async |client| client.apply(request.clone()).await).await?.generation)
    }

    /// Starts the apps at the same time, and waits until all are idle.
    pub async fn declare(&mut self, apps: &[MeasuredApp], idle_grace: &str) -> Result<(), Failure> {
        let mut generations = Vec::new();
        for app in apps {
            generations.push(self.apply(&app.file(idle_grace)).await?);
        }
        self.wait_until_idle(apps).await?;
        // An app without replicas is idle before the node has its route.
        for (app, generation) in apps.iter().zip(generations) {
            self.inner.settled(&app.name, generation).await?;
        }
        Ok(())
    }

    /// Waits until each app is in the state that it has without requests.
    pub async fn wait_until_idle(&mut self, apps: &[MeasuredApp]) -> Result<(), Failure> {
        for app in apps {
            self.wait_for(&app.name, app.when_idle, 1).await?;
        }
        Ok(())
    }

    /// Waits until the app has `count` replicas in this state and no others. An app that stops must have none.
    pub async fn wait_for(&mut self, app: &str, state: WhenIdle, count: usize) -> Result<(), Failure> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut replicas = self.replicas().await?;
            replicas.retain(|replica| replica.app == app);
            let reached = match state {
                WhenIdle::Stops => replicas.is_empty(),
                WhenIdle::StaysAwake => replicas.len() == count && replicas.iter().all(|replica| replica.ready),
                WhenIdle::Standby | WhenIdle::Frozen => replicas.len() == count && replicas.iter().all(is_in_standby),
            };
            if reached {
                return Ok(());
            }
            if Instant::now() > deadline {
                let logs = self.inner.processes.last_log_lines();
                let what = format!("{app} to be {}", state.word());
                return Err(Failure::failed(format!("timed out waiting for {what}: it has {replicas:?}; {logs}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn replicas(&mut self) -> Result<Vec<ReplicaView>, Failure> {
        Ok(self.inner.replicas().await?.into_iter().map(ReplicaView::from).collect())
    }

    /// Returns the milliseconds from opening a new connection until the first byte of a successful answer.
    pub async fn first_byte_ms(&self, app: &MeasuredApp, path: &str) -> Result<f64, Failure> {
        match HttpClient::new(self.ingress(), &app.name).first_byte(path, TIMEOUT).await {
            Ok(took) => Ok(took.as_secs_f64() * 1e3),
            Err(error) => Err(Failure::failed(format!("GET {path} for {} failed: {error}", app.name))),
        }
    }

    /// Removes the apps and waits until their replicas have ended.
    pub async fn remove(&mut self, apps: &[MeasuredApp]) -> Result<(), Failure> {
        for app in apps {
            self.inner.remove(&app.name).await?;
        }
        for app in apps {
            self.wait_for(&app.name, WhenIdle::Stops, 0).await?;
        }
        Ok(())
    }

    pub async fn end(self) -> Result<(), Failure> {
        self.inner.end().await
    }
}

fn is_in_standby(replica: &ReplicaView) -> bool {
    replica.state == "standby"
}
