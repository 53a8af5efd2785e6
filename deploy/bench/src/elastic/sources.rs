//! Measures the time from a job in Redis until the leader has ordered a worker, with few sources and with many.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_proto::operator::{ApplyRequest, ListAppsRequest, ListReplicasRequest};

use super::queue::RedisApp;
use crate::cgroups::cpu_seconds;
use crate::cluster_processes::{ClusterOptions, free_port};
use crate::rows::{Row, quantile};
use crate::test_cluster::{OWN, TestCluster, within};

const SAMPLES: u32 = 21;
/// Longer than the time after which a source without a value is reported.
const OBSERVATION: Duration = Duration::from_secs(20);

struct QueueCluster {
    cluster: TestCluster,
    redis: RedisApp,
}

impl QueueCluster {
    async fn start(archive: &Path, globals: &Globals) -> Result<Self, Failure> {
        let mut cluster =
            TestCluster::start(globals, ClusterOptions { nodes: 2, ..ClusterOptions::one_node(16_000) }).await?;
        cluster.tiny_image("tiny").await?;
        let (store, ingress) =
            (cluster.folder().join("images"), SocketAddr::new(cluster.processes.ingresses[0].ip(), free_port()?));
        let redis = RedisApp::start(&mut cluster.connection, &store, archive, ingress).await?;
        Ok(Self { cluster, redis })
    }

    async fn add_worker(&mut self, name: &str, source: &str) -> Result<(), Failure> {
        let policy = format!("{{min: 0, max: 1, metrics: [{{name: jobs, target: 10, {source}}}]}}");
        let spec = self.cluster.app(&format!("name: {name}\nimage: tiny\ncommand: [/bin/payload, answer, \"80\"]\npolicy: {policy}\nstop_grace: 1s\ndrain_deadline: 1s\n"))?;
        let request = ApplyRequest { spec: Some(spec), ..ApplyRequest::default() };
        self.cluster.connection.call(async |client| client.apply(request.clone()).await).await.map(drop)
    }

    async fn add_redis_workers(&mut self, count: u32) -> Result<(), Failure> {
        for number in 0..count {
            self.add_worker(&format!("worker-{number}"), &format!("redis: {{address: queue, list: jobs-{number}}}"))
                .await?;
        }
        Ok(())
    }

    /// Returns the seconds for each of the first workers.
    async fn wake_workers(&mut self) -> Result<Vec<f64>, Failure> {
        let mut samples = Vec::new();
        for number in 0..SAMPLES {
            // Jobs arrive at any point between two readings.
            tokio::time::sleep(Duration::from_millis(rand::random_range(250..500))).await;
            let request = ListReplicasRequest {
                tenant: "default".to_owned(),
                app: format!("worker-{number}"),
                ..Default::default()
            };
            let began = Instant::now();
            self.redis.call::<u64>("RPUSH", &[&format!("jobs-{number}"), "job"]).await?;
            let ordered = async {
                while self
                    .cluster
                    .connection
                    .call(async |client| client.list_replicas(request.clone()).await)
                    .await?
                    .replicas
                    .is_empty()
                {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Ok(began.elapsed().as_secs_f64())
            };
            samples.push(within(Duration::from_secs(60), "a worker", ordered).await?);
        }
        Ok(samples)
    }

    /// Returns the seconds of the agents with their ingresses, and of the controller.
    fn cpu(&self) -> Result<[f64; 2], Failure> {
        let processes = &self.cluster.processes;
        let agents = processes.agent_cgroups().iter().map(|cgroup| cpu_seconds(cgroup)).sum::<Result<f64, _>>()?;
        Ok([agents, cpu_seconds(&processes.controller_cgroup())?])
    }
}

pub async fn wake(archive: &Path, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let mut own = QueueCluster::start(archive, globals).await?;
    own.add_redis_workers(SAMPLES).await?;
    let mut samples = own.wake_workers().await?;
    own.cluster.end().await?;
    let name = |what: &str| format!("job in Redis until a worker is ordered from zero, {what}");
    Ok(vec![
        Row::new(name("median"), quantile(&mut samples, 500), "s").at_most(0.3),
        Row::new(name("longest"), quantile(&mut samples, 1_000), "s"),
    ])
}

pub async fn many(archive: &Path, count: u32, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let (mut own, hanging) = (QueueCluster::start(archive, globals).await?, count / 10);
    own.cluster.own_image().await?;
    own.cluster
        .declare(&format!(
            "name: slow\nimage: {OWN}\nenv: {{PORT: '8080'}}\nports: [8080]\nstop_grace: 1s\ndrain_deadline: 1s\n"
        ))
        .await?;
    for number in 0..hanging {
        own.add_worker(&format!("hanging-{number}"), "http: {url: 'http://slow:8080/slow?ms=60000', field: waiting}")
            .await?;
    }
    own.add_redis_workers(count - hanging).await?;
    let before = own.cpu()?;
    tokio::time::sleep(OBSERVATION).await;
    let after = own.cpu()?;
    let mut samples = own.wake_workers().await?;
    let apps =
        own.cluster.connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await?.apps;
    let missing = |prefix: &str| {
        let of_kind = apps.iter().filter(|app| app.name.starts_with(prefix));
        of_kind.filter(|app| app.reason.as_ref().is_some_and(|reason| reason.code.contains("metric"))).count() as f64
    };
    own.cluster.end().await?;
    let name = |what: &str| format!("{count} sources, {hanging} hanging: {what}");
    let cores = |at: usize| (after[at] - before[at]) / OBSERVATION.as_secs_f64();
    Ok(vec![
        Row::new(name("job until order, median"), quantile(&mut samples, 500), "s").at_most(0.3),
        Row::new(name("job until order, longest"), quantile(&mut samples, 1_000), "s"),
        Row::new(name("others without a value"), missing("worker"), "apps").at_most(0.0),
        Row::new(name("hanging ones that are reported"), missing("hanging"), "apps").at_least(hanging.into()),
        Row::new(name("CPU of two agents and their ingresses"), cores(0), "cores"),
        Row::new(name("CPU of the controller"), cores(1), "cores"),
    ])
}
