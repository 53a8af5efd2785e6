//! Asks many frozen apps at random, on a node that has memory for few awake ones.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use futures_util::{StreamExt, stream};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::charges::MemoryCgroup;
use super::cluster::{ImageArchives, StandbyCluster};
use super::first_byte::{median, p99};
use super::programs::{DjangoDatabase, MAIN_PAGE, MeasuredApp, MeasuredProgram, WhenIdle};
use crate::rows::Row;

/// Longer than the requests take, so that a wake usually has to take the room of another replica.
const IDLE_GRACE: &str = "30s";

/// No request is sent after this time, so that a run with failures ends too.
const TIME_LIMIT: Duration = Duration::from_secs(300);

/// Time for the leader to learn of the last exits.
const REPORT_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
pub struct ManyApps {
    pub program: MeasuredProgram,
    pub apps: u32,
    /// Number of awake replicas for which the node has memory.
    pub room: u32,
    pub requests: u32,
    pub at_once: u32,
}

impl ManyApps {
    /// Starts a cluster of its own. The database runs on the same node, which gets that much more memory.
    pub async fn rows(self, globals: &Globals, images: &ImageArchives) -> Result<Vec<Row>, Failure> {
        let database = (self.program == MeasuredProgram::Django).then(|| DjangoDatabase::for_apps(self.apps));
        let memory_mib =
            u64::from(self.room) * self.program.memory_mib() + database.map_or(0, DjangoDatabase::memory_mib);
        let mut cluster = StandbyCluster::start(globals, images, memory_mib).await?;
        if let Some(database) = database {
            cluster.start_database(database).await?;
        }
        let app = |number: u32| MeasuredApp::new(self.program, WhenIdle::Frozen, &number.to_string());
        let apps: Vec<_> = (0..self.apps).map(app).collect();
        // A start needs the room of an awake replica.
        for batch in apps.chunks(self.room.div_ceil(4) as usize) {
            cluster.declare(batch, IDLE_GRACE).await?;
        }
        let before: BTreeSet<_> = cluster.replicas().await?.into_iter().map(|replica| replica.id).collect();
        let samples = self.ask(&cluster, &apps).await;
        tokio::time::sleep(REPORT_TIME).await;

        let after = cluster.replicas().await?;
        let ended = before.iter().filter(|id| !after.iter().any(|replica| replica.id == **id)).count();
        let restarts: u32 = after.iter().map(|replica| replica.attempt.saturating_sub(1)).sum();
        let cgroups = MemoryCgroup::all(&cluster.cgroup())?;
        let oom_kills = cgroups.iter().map(MemoryCgroup::oom_kills).sum::<Result<u64, _>>()?;
        cluster.remove(&apps).await?;
        cluster.end().await?;

        let Self { program, apps, room, requests, .. } = self;
        let name = |what: &str| format!("{apps} frozen {} apps, memory for {room}: {what}", program.label());
        let failed = requests as usize - samples.len();
        Ok(vec![
            Row::new(name(&format!("failed of {requests} requests")), failed as f64, "requests").at_most(0.0),
            Row::new(name("killed for lack of memory"), oom_kills as f64, "processes").at_most(0.0),
            Row::new(name("restarted"), f64::from(restarts), "replicas").at_most(0.0),
            Row::new(name("ended"), ended as f64, "replicas").at_most(0.0),
            Row::new(name("first byte, median"), median(&samples), "ms"),
            Row::new(name("first byte, p99"), p99(&samples), "ms"),
        ])
    }

    /// Returns the milliseconds of the successful requests. The order of the apps is the same in every run.
    async fn ask(self, cluster: &StandbyCluster, apps: &[MeasuredApp]) -> Vec<f64> {
        let mut random = StdRng::seed_from_u64(1);
        let deadline = Instant::now() + TIME_LIMIT;
        let chosen = (0..self.requests).map(|_| &apps[random.random_range(0..apps.len())]);
        let requests =
            chosen.take_while(|_| Instant::now() < deadline).map(|app| cluster.first_byte_ms(app, MAIN_PAGE));
        let results: Vec<_> = stream::iter(requests).buffer_unordered(self.at_once as usize).collect().await;
        if results.len() < self.requests as usize {
            eprintln!("warning: only {} requests were sent in {TIME_LIMIT:?}; the rest count as failed", results.len());
        }
        let warn = |failure: &Failure| eprintln!("warning: {failure}");
        results.into_iter().filter_map(|result| result.inspect_err(warn).ok()).collect()
    }
}
