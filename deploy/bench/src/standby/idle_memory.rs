//! Measures the memory of replicas that have been idle for long. Other parts run during the wait.

use std::collections::BTreeSet;
use std::time::Duration;

use bellows_appfile::units;
use bellows_cli::failure::Failure;
use tokio::task::JoinHandle;

use super::charges::MemoryCgroup;
use super::cluster::StandbyCluster;
use super::programs::{MAIN_PAGE, MeasuredApp, MeasuredProgram, WhenIdle};
use crate::rows::Row;

const MAX_SHARE_OF_AWAKE: f64 = 0.3;
const MAX_FROZEN_MB: f64 = 3.0;

const STATES: [WhenIdle; 3] = [WhenIdle::StaysAwake, WhenIdle::Standby, WhenIdle::Frozen];

/// Requests that each replica serves before the wait.
const REQUESTS: u32 = 10;

/// Three replicas of each program that wait: awake, in standby and frozen.
pub struct IdleReplicas {
    apps: Vec<MeasuredApp>,
    attempts: BTreeSet<(String, u32)>,
    wait_ms: u64,
    /// Returns the memory of each app, read at the end of the wait.
    megabytes: JoinHandle<Result<Vec<f64>, Failure>>,
}

impl IdleReplicas {
    pub async fn start(
        cluster: &mut StandbyCluster,
        programs: &[MeasuredProgram],
        wait_ms: u64,
    ) -> Result<Self, Failure> {
        let of_program = |program: &MeasuredProgram| STATES.map(|state| MeasuredApp::new(*program, state, "memory"));
        let apps: Vec<_> = programs.iter().flat_map(of_program).collect();
        cluster.declare(&apps, "2s").await?;
        let mut cgroups = Vec::new();
        for app in &apps {
            for _ in 0..REQUESTS {
                cluster.first_byte_ms(app, MAIN_PAGE).await?;
            }
            // The lookup reads the replica's memory, so it is done while the replica is awake.
            let cgroup = MemoryCgroup::of_app(&cluster.cgroup(), &app.name)?.pop();
            cgroups.push(cgroup.ok_or_else(|| Failure::failed(format!("cannot find the cgroup of {}", app.name)))?);
        }
        // The leader's view of the last wake may lag behind.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.wait_until_idle(&apps).await?;
        let megabytes = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
            cgroups.iter().map(MemoryCgroup::megabytes).collect()
        });
        Ok(Self { attempts: attempts_of(cluster, &apps).await?, apps, wait_ms, megabytes })
    }

    /// Waits for the rest of the time.
    pub async fn rows(self, cluster: &mut StandbyCluster) -> Result<Vec<Row>, Failure> {
        let megabytes = self.megabytes.await.map_err(|error| Failure::from_error(&error))??;
        // The agent swaps out a replica again when it has grown.
        cluster.wait_until_idle(&self.apps).await?;
        let attempts = attempts_of(cluster, &self.apps).await?;
        if let Some((id, _)) = self.attempts.difference(&attempts).next() {
            return Err(Failure::failed(format!("replica {id} ended or restarted while its memory was measured")));
        }
        cluster.remove(&self.apps).await?;
        let programs = self.apps.chunks(STATES.len()).map(|apps| apps[0].program);
        let all = programs.zip(megabytes.chunks(STATES.len()));
        Ok(all.flat_map(|(program, megabytes)| program_rows(program, megabytes, self.wait_ms)).collect())
    }
}

/// Returns the id and the attempt of each replica of these apps.
async fn attempts_of(cluster: &mut StandbyCluster, apps: &[MeasuredApp]) -> Result<BTreeSet<(String, u32)>, Failure> {
    let mut replicas = cluster.replicas().await?;
    replicas.retain(|replica| apps.iter().any(|app| app.name == replica.app));
    Ok(replicas.into_iter().map(|replica| (replica.id, replica.attempt)).collect())
}

/// `megabytes` has the order of [`STATES`].
fn program_rows(program: MeasuredProgram, megabytes: &[f64], wait_ms: u64) -> [Row; 3] {
    let wait = units::show_ms(wait_ms);
    let row = |state: &str, value| Row::new(format!("{}: memory after {wait} {state}", program.label()), value, "MB");
    let awake = row("awake", megabytes[0]);
    let mut standby = row("in standby", megabytes[1]).beside("awake", awake.value);
    let mut frozen = row("frozen", megabytes[2]);
    if program.has_targets() {
        standby = standby.at_most_times("awake", awake.value, MAX_SHARE_OF_AWAKE);
        frozen = frozen.at_most(MAX_FROZEN_MB);
    }
    [awake, standby, frozen]
}
