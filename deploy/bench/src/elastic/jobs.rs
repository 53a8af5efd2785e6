//! Runs jobs through RQ workers that scale from zero and back, with a release and the loss of the leader on the way.

use std::path::Path;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_proto::operator::{ApplyRequest, ListReplicasRequest, Replica};

use super::queue::{IMAGE, RedisApp};
use crate::failover::hosts::LocalHosts;
use crate::rows::Row;
use crate::test_cluster::{parse_app, within};

const WORKERS: usize = 20;

#[derive(Default)]
struct JobProgress {
    most_ready: usize,
    has_released: bool,
    has_killed: bool,
    /// A worker of the second revision was ready.
    is_released: bool,
}

pub async fn run(archive: &Path, jobs: u32, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let mut hosts = LocalHosts::start(2, globals).await?;
    let leader = hosts.leader().await?;
    let store = hosts.cluster.plan.folder(&leader.parse().expect("it is a valid name")).join("controller/images");
    let ingress = (hosts.ingresses()[0].ip(), 6379).into();
    let mut redis = RedisApp::start(&mut hosts.connection, &store, archive, ingress).await?;
    apply(&mut hosts, &worker_file(1)).await?;
    apply(&mut hosts, &format!("name: producer\nimage: {IMAGE}\ncommand: [/app/produce, \"{jobs}\"]\n")).await?;
    let began = Instant::now();
    let limit = Duration::from_secs(300 + u64::from(jobs) / 5);
    let progress = within(limit, "the workers to end", follow(&mut hosts, &mut redis, jobs)).await?;
    let (done, started): (u32, u32) = (redis.call("SCARD", &["done"]).await?, redis.call("GET", &["started"]).await?);
    let name = |what: &str| format!("{jobs} RQ jobs, a release and a lost leader: {what}");
    Ok(vec![
        Row::new(name("lost"), (jobs - done).into(), "jobs").at_most(0.0),
        Row::new(name("interrupted"), (started - done).into(), "jobs").at_most(0.0),
        Row::new(name("most workers"), progress.most_ready as f64, "replicas").at_least(WORKERS as f64),
        Row::new(name("releases that took over"), progress.is_released.into(), "releases").at_least(1.0),
        Row::new(name("from zero to zero"), began.elapsed().as_secs_f64(), "s"),
    ])
}

async fn follow(hosts: &mut LocalHosts, redis: &mut RedisApp, jobs: u32) -> Result<JobProgress, Failure> {
    let mut progress = JobProgress::default();
    loop {
        let (done, workers): (u32, _) = (redis.call("SCARD", &["done"]).await?, workers(hosts).await?);
        progress.most_ready = progress.most_ready.max(workers.iter().filter(|one| one.ready).count());
        progress.is_released |= workers.iter().filter(|one| one.ready && one.revision > 1).count() > 1;
        if done >= jobs / 4 && !std::mem::replace(&mut progress.has_released, true) {
            apply(hosts, &worker_file(2)).await?;
        } else if done >= jobs / 2 && !std::mem::replace(&mut progress.has_killed, true) {
            let leader = hosts.leader().await?;
            hosts.kill(&leader).await?;
        } else if progress.has_killed && workers.is_empty() && redis.call::<u32>("LLEN", &["rq:queue:jobs"]).await? == 0
        {
            return Ok(progress);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn workers(hosts: &mut LocalHosts) -> Result<Vec<Replica>, Failure> {
    let request = ListReplicasRequest { tenant: "default".to_owned(), app: "worker".to_owned(), ..Default::default() };
    Ok(hosts.connection.call(async |client| client.list_replicas(request.clone()).await).await?.replicas)
}

async fn apply(hosts: &mut LocalHosts, file: &str) -> Result<(), Failure> {
    let request = ApplyRequest { spec: Some(parse_app(file, "default")?), ..ApplyRequest::default() };
    hosts.connection.call(async |client| client.apply(request.clone()).await).await.map(drop)
}

fn worker_file(version: u32) -> String {
    format!(
        "name: worker\nimage: {IMAGE}\ncommand: [/app/worker]\nenv: {{VERSION: '{version}'}}\nresources: {{memory: 96Mi}}\n\
         policy: {{min: 0, max: {WORKERS}, metrics: [{{name: jobs, target: 5, redis: {{address: queue, list: 'rq:queue:jobs'}}}}]}}\n"
    )
}
