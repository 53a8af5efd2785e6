//! The tasks of a Celery queue.
//!
//! Waiting tasks are in one list for each priority. The tasks that workers have taken are in one hash for all queues, so
//! each entry must be read to find its queue. An entry does not change, and is read once.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use regex::RegexBuilder;
use serde::Deserialize;

use super::client::{CountError, CountResult, KeyQuery, RedisClient, is_wrong_type};
use super::pages::{Pages, SCAN_BYTES};
use super::tally::JobTally;

pub(super) const UNACKED: &str = "unacked";
pub(super) const BINDINGS: &str = "_kombu.binding.";
/// Joins a queue with a priority, and the parts of a binding.
pub(super) const DEFAULT_SEPARATOR: &str = "\x06\x16";
/// Celery's manual recommends the colon for the option `sep`.
const SEPARATORS: [&str; 2] = [DEFAULT_SEPARATOR, ":"];
/// Each reading lists the tags of all taken tasks, which takes Redis about a millisecond at this number.
const MAX_TAKEN_TASKS: u64 = 10_000;
pub(super) const MAX_BINDINGS: usize = 1_000;
const MAX_PATTERN_BYTES: usize = 1 << 16;

/// Returns the lists for priorities that Celery uses by default.
pub(super) fn default_priority_lists(queue: &str) -> [String; 3] {
    [3, 6, 9].map(|priority| format!("{queue}{DEFAULT_SEPARATOR}{priority}"))
}

pub(super) async fn count_waiting(
    client: &mut RedisClient,
    prefix: &str,
    queue: &str,
    tally: &mut JobTally,
) -> CountResult {
    // The option `priority_steps` may name any of these.
    let of_priorities =
        SEPARATORS.iter().flat_map(|separator| (1..=9).map(move |step| format!("{queue}{separator}{step}")));
    let names: Vec<String> = [queue.to_owned()].into_iter().chain(of_priorities).collect();
    let queries: Vec<KeyQuery> = names.iter().map(|name| KeyQuery::new("LLEN", format!("{prefix}{name}"))).collect();
    let replies = client.replies(&queries).await?;
    for ((name, query), reply) in names.iter().zip(&queries).zip(replies) {
        // `mail:1` may also be another program's key, or another queue.
        let is_ambiguous = name[queue.len()..].starts_with(':');
        let length = if is_ambiguous && is_wrong_type(&reply) { 0 } else { query.parse(reply)? };
        let is_other_queue = is_ambiguous
            && length > 0
            && client.one(KeyQuery::new("EXISTS", format!("{prefix}{BINDINGS}{name}"))).await?;
        tally.add((!is_other_queue).then_some(length));
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum TakenTask {
    OfOtherQueue,
    Own { eta: Option<Timestamp> },
}

/// What earlier readings have found in the hash, by delivery tag.
#[derive(Default)]
pub(super) struct TakenTasks(BTreeMap<Vec<u8>, TakenTask>);

impl TakenTasks {
    /// Includes the tasks of dead workers. Only another worker returns those to the queue, after the visibility timeout.
    pub(super) async fn count(
        &mut self,
        client: &mut RedisClient,
        prefix: &str,
        queue: &str,
        tally: &mut JobTally,
    ) -> CountResult {
        let key = format!("{prefix}{UNACKED}");
        let tags: BTreeSet<Vec<u8>> = match client.one(KeyQuery::new("HLEN", &key)).await? {
            0 => BTreeSet::new(),
            1..=MAX_TAKEN_TASKS => client.one(KeyQuery::new("HKEYS", &key)).await?,
            taken => {
                return Err(CountError::CutOff(format!(
                    "Celery's workers hold {taken} tasks, and at most {MAX_TAKEN_TASKS} are examined; prefetch or delay fewer tasks"
                )));
            }
        };
        self.0.retain(|tag, _| tags.contains(tag));
        let new: Vec<Vec<u8>> = tags.into_iter().filter(|tag| !self.0.contains_key(tag)).collect();
        let examined = self.examine(client, QueueRoutes { prefix, queue, bindings: BTreeMap::new() }, &new).await;

        // Tasks with a future time wait inside a worker. Without any worker they would return to the list, and start one.
        let now = Timestamp::now();
        let own =
            || self.0.values().filter_map(|task| if let TakenTask::Own { eta } = task { Some(*eta) } else { None });
        let due = own().filter(|eta| eta.is_none_or(|eta| eta <= now)).count();
        tally.add([due.max(own().next().map_or(0, |_| 1)) as u64]);
        examined
    }

    async fn examine(
        &mut self,
        client: &mut RedisClient,
        mut routes: QueueRoutes<'_>,
        mut tags: &[Vec<u8>],
    ) -> CountResult {
        let mut pages = Pages::new(client, SCAN_BYTES);
        while !tags.is_empty() {
            let cut_off =
                || CountError::CutOff(format!("{} tasks that Celery's workers hold are not examined yet", tags.len()));
            let (page, rest) = tags.split_at(pages.next_length(client).ok_or_else(cut_off)?.min(tags.len()));
            let entries: Vec<Option<Vec<u8>>> =
                client.one(KeyQuery::new("HMGET", format!("{}{UNACKED}", routes.prefix)).arg(page)).await?;
            // A task that has finished meanwhile has no entry.
            for (tag, entry) in page.iter().zip(entries).filter_map(|(tag, entry)| Some((tag, entry?))) {
                self.0.insert(tag.clone(), routes.classify(client, &entry).await?);
            }
            tags = rest;
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct Message {
    #[serde(default)]
    headers: MessageHeaders,
}

#[derive(Default, Deserialize)]
struct MessageHeaders {
    eta: Option<String>,
}

/// Finds out whether an exchange and a routing key lead to one queue.
struct QueueRoutes<'q> {
    prefix: &'q str,
    queue: &'q str,
    /// The bindings of each exchange that this reading has met.
    bindings: BTreeMap<String, Vec<String>>,
}

impl QueueRoutes<'_> {
    /// Counts a task of unknown origin as the queue's own, so that its worker is not stopped.
    async fn classify(&mut self, client: &mut RedisClient, entry: &[u8]) -> CountResult<TakenTask> {
        let Ok((message, exchange, routing_key)) = serde_json::from_slice::<(Message, Option<String>, String)>(entry)
        else {
            return Ok(TakenTask::Own { eta: None });
        };
        let is_own = match exchange.filter(|exchange| !exchange.is_empty()) {
            Some(exchange) => self.is_bound(client, exchange, &routing_key).await?,
            None => routing_key == self.queue,
        };
        let eta = message.headers.eta.and_then(|eta| eta.parse().ok());
        Ok(if is_own { TakenTask::Own { eta } } else { TakenTask::OfOtherQueue })
    }

    async fn is_bound(&mut self, client: &mut RedisClient, exchange: String, routing_key: &str) -> CountResult<bool> {
        if !self.bindings.contains_key(&exchange) {
            // This returns the whole set if it is smaller than the limit.
            let query = KeyQuery::new("SRANDMEMBER", format!("{}{BINDINGS}{exchange}", self.prefix)).arg(MAX_BINDINGS);
            self.bindings.insert(exchange.clone(), client.one(query).await?);
        }
        let bindings = &self.bindings[&exchange];
        let is_unknown = bindings.is_empty() || bindings.len() == MAX_BINDINGS;
        Ok(is_unknown || bindings.iter().any(|binding| leads_to(binding, routing_key, self.queue)))
    }
}

/// A binding has a routing key, a pattern and a queue. Only that of a topic exchange has a pattern, which begins with `^`.
fn leads_to(binding: &str, routing_key: &str, queue: &str) -> bool {
    SEPARATORS.iter().any(|separator| {
        let Some(route) = binding.strip_suffix(&format!("{separator}{queue}")) else { return false };
        match route.split_once(&format!("{separator}^")) {
            Some((_, pattern)) => {
                let pattern = RegexBuilder::new(&format!("^{pattern}")).size_limit(MAX_PATTERN_BYTES).build();
                pattern.map_or(true, |pattern| pattern.is_match(routing_key))
            }
            None => route.strip_suffix(separator) == Some(routing_key),
        }
    })
}
