//! Sends bursts of requests to an app that starts slowly, with and without standby replicas.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use serde_json::{Value, json};

use super::charges::MemoryCgroup;
use super::cluster::StandbyCluster;
use super::programs::{MeasuredApp, MeasuredProgram, WhenIdle};
use crate::flash_crowd::client;
use crate::rows::Row;

const MAX_SHARE_OF_LATE: f64 = 0.1;

/// Duration of a request without waiting.
const SERVICE: Duration = Duration::from_millis(200);
/// A request that takes longer than this is late: it has waited as long as it was served.
const LATE: Duration = Duration::from_millis(400);
/// Time between the requests of a burst. They keep four replicas busy.
const SPACING: Duration = Duration::from_millis(50);
const STANDBY_REPLICAS: usize = 6;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Each burst is followed by a pause of twice its length.
#[derive(Debug, Clone, Copy)]
pub struct BurstPattern {
    pub count: u32,
    pub length: Duration,
}

impl BurstPattern {
    fn period(self) -> Duration {
        self.length * 3
    }

    fn arrivals(self) -> Vec<Duration> {
        let offsets = (0..).map(|number| SPACING * number).take_while(|offset| *offset < self.length);
        (0..self.count).flat_map(|burst| offsets.clone().map(move |offset| self.period() * burst + offset)).collect()
    }
}

struct BurstResult {
    late: f64,
    failed: f64,
    megabyte_seconds: f64,
}

pub async fn rows(cluster: &mut StandbyCluster, pattern: BurstPattern) -> Result<Vec<Row>, Failure> {
    const WITHOUT: &str = "without standby";
    let without = measure(cluster, WhenIdle::Stops, pattern).await?;
    let with = measure(cluster, WhenIdle::Standby, pattern).await?;
    let requests = pattern.arrivals().len();
    let name = |what: &str| format!("{requests} requests in bursts, start of 5 s, with standby: {what}");
    Ok(vec![
        Row::new(name("late or failed"), with.late, "requests").at_most_times(WITHOUT, without.late, MAX_SHARE_OF_LATE),
        Row::new(name("failed"), with.failed, "requests").beside(WITHOUT, without.failed),
        Row::new(name("memory-seconds"), with.megabyte_seconds, "MB s").beside(WITHOUT, without.megabyte_seconds),
    ])
}

async fn measure(
    cluster: &mut StandbyCluster,
    when_idle: WhenIdle,
    pattern: BurstPattern,
) -> Result<BurstResult, Failure> {
    let app = MeasuredApp::new(MeasuredProgram::Demo, when_idle, "bursts");
    cluster.apply(&app_file(&app, pattern)).await?;
    cluster.wait_for(&app.name, when_idle, STANDBY_REPLICAS).await?;
    // An app without replicas is idle before the node has its route.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let node = cluster.cgroup();
    let (responses, megabyte_seconds) = tokio::join!(
        client::send(cluster.ingress(), &app.name, pattern.arrivals(), SERVICE),
        megabyte_seconds(&node, &app.name, pattern.period() * pattern.count),
    );
    cluster.remove(&[app]).await?;
    Ok(BurstResult {
        late: responses.iter().filter(|response| response.failed || response.took > LATE).count() as f64,
        failed: responses.iter().filter(|response| response.failed).count() as f64,
        megabyte_seconds: megabyte_seconds?,
    })
}

fn app_file(app: &MeasuredApp, pattern: BurstPattern) -> Value {
    let mut file = app.file(&format!("{}ms", pattern.length.as_millis() / 2));
    file["args"] = json!(["--start-time", "5s"]);
    file["concurrency"] = json!({"limit": 1});
    file["policy"]["max"] = json!(10);
    file["policy"]["concurrency"] = json!({"target": 1});
    if app.when_idle == WhenIdle::Standby {
        file["policy"]["standby"] = json!(STANDBY_REPLICAS);
    }
    file
}

/// Adds up the memory of the app's replicas over this time.
async fn megabyte_seconds(node: &str, app: &str, length: Duration) -> Result<f64, Failure> {
    let end = Instant::now() + length;
    let mut sampled = Instant::now();
    let mut sum = 0.0;
    // Looking up an app reads a replica's memory, so it is done once for each container.
    let mut apps_by_process = BTreeMap::new();
    while sampled < end {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let seconds = sampled.elapsed().as_secs_f64();
        sampled = Instant::now();
        for cgroup in MemoryCgroup::all(node)? {
            let Some(process) = cgroup.first_process() else { continue };
            let known = apps_by_process.entry(process).or_insert(None);
            *known = known.take().or_else(|| cgroup.app());
            if known.as_deref() != Some(app) {
                continue;
            }
            match cgroup.megabytes() {
                Ok(megabytes) => sum += megabytes * seconds,
                // The replica has ended meanwhile.
                Err(_) if cgroup.first_process().is_none() => {}
                Err(failure) => return Err(failure),
            }
        }
    }
    Ok(sum)
}
