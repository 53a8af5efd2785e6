//! The jobs of a Sidekiq queue.
//!
//! Only waiting jobs have a key for each queue. Scheduled jobs, retries and running jobs must be read to find their queue.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Deserialize;

use super::client::{CountError, CountResult, KeyQuery, RedisClient};
use super::pages::{Pages, SCAN_BYTES};
use super::tally::JobTally;

/// Each reading sends one command for each process.
const MAX_PROCESSES: usize = 1_000;

/// What earlier readings have found.
#[derive(Default)]
pub(super) struct SidekiqJobs {
    scheduled: DueJobs,
    retries: DueJobs,
    /// The latest heartbeat of each busy process, and the number of the queue's jobs in it.
    running: BTreeMap<String, (String, u64)>,
}

impl SidekiqJobs {
    /// `prefix` includes its colon.
    pub(super) async fn count(
        &mut self,
        client: &mut RedisClient,
        prefix: &str,
        queue: &str,
        tally: &mut JobTally,
    ) -> CountResult {
        for (set, due) in [("schedule", &mut self.scheduled), ("retry", &mut self.retries)] {
            tally.go_on_after(due.update(client, &format!("{prefix}{set}"), queue).await);
            tally.add([due.own]);
        }
        tally.add([client.one(KeyQuery::new("LLEN", format!("{prefix}queue:{queue}"))).await?]);
        let updated = self.update_running(client, prefix, queue).await;
        tally.add(self.running.values().map(|(_, jobs)| *jobs));
        updated
    }

    /// A process writes its jobs only with a heartbeat. Its keys expire a minute after it has died.
    async fn update_running(&mut self, client: &mut RedisClient, prefix: &str, queue: &str) -> CountResult {
        let mut known = std::mem::take(&mut self.running);
        // This returns the whole set if it is smaller than the limit.
        let processes: Vec<String> =
            client.one(KeyQuery::new("SRANDMEMBER", format!("{prefix}processes")).arg(MAX_PROCESSES + 1)).await?;
        let queries: Vec<KeyQuery> = processes
            .iter()
            .map(|name| KeyQuery::new("HMGET", format!("{prefix}{name}")).arg(("busy", "beat")))
            .collect();
        let states: Vec<Vec<Option<String>>> = client.all(&queries).await?;

        let mut changed = Vec::new();
        for (process, state) in processes.iter().zip(&states) {
            let [Some(busy), Some(beat)] = &state[..] else { continue };
            match known.remove(process) {
                Some(earlier) if earlier.0 == *beat => drop(self.running.insert(process.clone(), earlier)),
                _ if busy != "0" => changed.push((process, beat)),
                _ => {}
            }
        }

        let mut pages = Pages::new(client, SCAN_BYTES);
        while !changed.is_empty() {
            let cut_off =
                || CountError::CutOff(format!("the jobs of {} Sidekiq processes are not examined yet", changed.len()));
            let length = pages.next_length(client).ok_or_else(cut_off)?;
            let page = changed.split_off(changed.len().saturating_sub(length));
            // Early versions of Sidekiq 6 name the hash `workers`.
            let of_process = |(process, _): &(&String, _)| {
                ["work", "workers"].map(|hash| KeyQuery::new("HVALS", format!("{prefix}{process}:{hash}")))
            };
            let queries: Vec<KeyQuery> = page.iter().flat_map(of_process).collect();
            let jobs: Vec<Vec<Vec<u8>>> = client.all(&queries).await?;
            for ((process, beat), hashes) in page.into_iter().zip(jobs.chunks(2)) {
                self.running.insert(process.clone(), (beat.clone(), count_own(hashes.iter().flatten(), queue)));
            }
        }
        match processes.len() > MAX_PROCESSES {
            true => Err(CountError::CutOff(format!(
                "Sidekiq has more than {MAX_PROCESSES} processes, and only that many are examined"
            ))),
            false => Ok(()),
        }
    }
}

/// The due part of a set whose scores are times in seconds. Jobs join it at its end, and Sidekiq takes them from its start.
#[derive(Default)]
struct DueJobs {
    /// The number of examined jobs, from the start of the set.
    examined: usize,
    /// The last of those. While it keeps its rank, the scan continues after it.
    last: Vec<u8>,
    /// How many of the examined jobs belong to the queue.
    own: u64,
}

impl DueJobs {
    async fn update(&mut self, client: &mut RedisClient, key: &str, queue: &str) -> CountResult {
        let earlier = std::mem::take(self);
        let now = Timestamp::now().as_duration().as_secs_f64();
        let due: usize = client.one(KeyQuery::new("ZCOUNT", key).arg(("-inf", now))).await?;
        if (1..=due).contains(&earlier.examined) {
            let rank = earlier.examined - 1;
            let found: Vec<Vec<u8>> = client.one(KeyQuery::new("ZRANGE", key).arg((rank, rank))).await?;
            if found.first() == Some(&earlier.last) {
                *self = earlier;
            }
        }

        let mut pages = Pages::new(client, SCAN_BYTES);
        while self.examined < due {
            let cut_off = || {
                CountError::CutOff(format!(
                    "{} due jobs in Sidekiq's set {key} are not examined yet",
                    due - self.examined
                ))
            };
            let end = due.min(self.examined + pages.next_length(client).ok_or_else(cut_off)?);
            let mut jobs: Vec<Vec<u8>> = client.one(KeyQuery::new("ZRANGE", key).arg((self.examined, end - 1))).await?;
            self.own += count_own(&jobs, queue);
            self.examined += jobs.len();
            // The set ends early if Sidekiq has taken jobs meanwhile.
            let Some(last) = jobs.pop() else { break };
            self.last = last;
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct Job {
    queue: String,
}

/// Counts a job of unknown origin as the queue's own, so that its worker is not stopped.
fn count_own<'j>(jobs: impl IntoIterator<Item = &'j Vec<u8>>, queue: &str) -> u64 {
    jobs.into_iter().filter(|job| serde_json::from_slice::<Job>(job).map_or(true, |job| job.queue == queue)).count()
        as u64
}
