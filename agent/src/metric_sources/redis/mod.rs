//! The waiting, due and running jobs of a queue in Redis. Only commands that read are used, and no scripts.
//!
//! Keys are read in the order in which a job passes them. A job that moves meanwhile counts twice instead of not at all.

mod bullmq;
mod celery;
mod client;
mod key;
mod pages;
mod rq;
mod sidekiq;
mod stream;
mod tally;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bellows_types::app::metrics::{QueueLibrary, RedisQueue, RedisSource, SourceOptions};
use redis::RedisConnectionInfo;

use self::celery::{TakenTasks, UNACKED};
use self::client::{CountResult, Dial, RedisClient};
use self::key::LibraryQueue;
use self::sidekiq::SidekiqJobs;
use self::stream::UnreadEntries;
use self::tally::JobTally;
use super::dial::SourceNetwork;
use super::{ReadingResult, SourceResult};

/// An open connection would keep an outdated replica of the server running, and would go on reading it.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(5);

/// Reads one queue repeatedly. What it remembers only saves transfers, and outlives connections.
pub(super) struct RedisReader {
    client: RedisClient,
    period: Duration,
    /// The queue that the key in `list` has turned out to belong to.
    found: Option<LibraryQueue>,
    celery: TakenTasks,
    sidekiq: SidekiqJobs,
    stream: UnreadEntries,
}

impl RedisReader {
    pub(super) fn for_app(
        network: &SourceNetwork,
        source: &RedisSource,
        options: &SourceOptions,
    ) -> SourceResult<Self> {
        let mut login = RedisConnectionInfo::default().set_db(source.database.into()).set_skip_set_lib_name();
        if let Some(name) = &options.username {
            login = login.set_username(name);
        }
        if let Some(password) = network.password(options)? {
            login = login.set_password(password);
        }
        let period = super::duration(options.period);
        let has_tls = source.tls;
        let shared = (network.clone(), options.clone());
        let dial: Dial = Box::new(move |host, port| {
            let (network, options) = shared.clone();
            Box::pin(async move { network.connect((&host, port), has_tls, &options).await })
        });
        Ok(Self::new(RedisClient::new(dial, source.address.clone(), login), period))
    }

    fn new(client: RedisClient, period: Duration) -> Self {
        Self {
            client,
            period,
            found: None,
            celery: TakenTasks::default(),
            sidekiq: SidekiqJobs::default(),
            stream: UnreadEntries::default(),
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.client.disconnect();
    }

    pub(super) async fn read(&mut self, queue: &RedisQueue) -> ReadingResult {
        self.client.begin_reading();
        let mut tally = JobTally::default();
        let counted = match queue {
            RedisQueue::Named { library, name, prefix } => {
                let queue = LibraryQueue { library: *library, name: name.clone(), prefix: prefix.clone() };
                self.count_queue(&queue, &mut tally).await
            }
            RedisQueue::List { key, in_progress } => self.count_list(key, in_progress, &mut tally).await,
            RedisQueue::Stream { key, group } => {
                self.stream.count(&mut self.client, key, group.as_deref(), &mut tally).await
            }
        };
        tally.go_on_after(counted);
        if self.client.age().is_some_and(|age| age + self.period >= MAX_CONNECTION_AGE) {
            self.disconnect();
        }
        tally.into_value()
    }

    async fn count_queue(&mut self, queue: &LibraryQueue, tally: &mut JobTally) -> CountResult {
        let client = &mut self.client;
        let prefix = queue.prefix.as_deref();
        match queue.library {
            QueueLibrary::Celery => {
                celery::count_waiting(client, prefix.unwrap_or_default(), &queue.name, tally).await?;
                self.celery.count(client, prefix.unwrap_or_default(), &queue.name, tally).await
            }
            QueueLibrary::Rq => rq::count(client, prefix.unwrap_or("rq"), &queue.name, tally).await,
            QueueLibrary::BullMq => bullmq::count(client, prefix.unwrap_or("bull"), &queue.name, tally).await,
            QueueLibrary::Sidekiq => {
                let prefix = prefix.map(|namespace| format!("{namespace}:")).unwrap_or_default();
                self.sidekiq.count(client, &prefix, &queue.name, tally).await
            }
        }
    }

    /// Counts the list of a library as its queue, unless `in_progress` names the other keys.
    async fn count_list(&mut self, list: &str, in_progress: &[String], tally: &mut JobTally) -> CountResult {
        // A library may write its keys at any time, so each new connection looks for them.
        if self.found.is_none() && self.client.age().is_none() {
            self.found = key::find_queue(&mut self.client, list).await?;
        }
        let queue = match in_progress {
            [] => self.found.clone(),
            _ if in_progress.iter().any(|key| key == UNACKED) => {
                Some(LibraryQueue { library: QueueLibrary::Celery, name: list.to_owned(), prefix: None })
            }
            _ => None,
        };
        if let Some(queue) = &queue {
            let counted = self.count_queue(queue, tally).await;
            tally.go_on_after(counted);
            if !tally.has_unfit_key() {
                return self.add_sizes(in_progress.iter().filter(|key| *key != UNACKED), tally).await;
            }
            // The ACL allows only the sizes of fewer keys, or the keys only have the names that a library uses.
            *tally = JobTally::default();
        }
        let keys = basic_keys(list, in_progress, queue.as_ref().or(self.found.as_ref()));
        self.add_sizes(keys.iter(), tally).await
    }

    async fn add_sizes(&mut self, keys: impl Iterator<Item = &String>, tally: &mut JobTally) -> CountResult {
        for key in keys {
            tally.add([key::size(&mut self.client, key).await?]);
        }
        Ok(())
    }
}

/// Returns the keys whose sizes stand for a list if its queue is not counted as a whole.
fn basic_keys(list: &str, in_progress: &[String], queue: Option<&LibraryQueue>) -> Vec<String> {
    let mut keys = vec![list.to_owned()];
    let usual = match queue {
        Some(LibraryQueue { library: QueueLibrary::Celery, .. }) => {
            keys.extend(celery::default_priority_lists(list));
            Some(UNACKED.to_owned())
        }
        Some(LibraryQueue { library: QueueLibrary::Rq, name, .. }) => Some(format!("rq:wip:{name}")),
        _ => None,
    };
    keys.extend(in_progress.iter().cloned().chain(usual.filter(|_| in_progress.is_empty())));
    keys
}
