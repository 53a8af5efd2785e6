//! Reads real Redis servers as a user that may only read.

mod cluster;
mod keys;
mod libraries;
mod server;
mod streams;

use bellows_types::app::MetricValue;
use bellows_types::app::metrics::{QueueLibrary, RedisQueue};

use super::RedisReader;

fn list(key: &str, in_progress: &[&str]) -> RedisQueue {
    RedisQueue::List { key: key.to_owned(), in_progress: in_progress.iter().map(|key| (*key).to_owned()).collect() }
}

fn mail(library: QueueLibrary, prefix: Option<&str>) -> RedisQueue {
    RedisQueue::Named { library, name: "mail".to_owned(), prefix: prefix.map(str::to_owned) }
}

fn whole(value: MetricValue) -> u64 {
    value.0 / 1_000
}

async fn jobs(reader: &mut RedisReader, queue: &RedisQueue) -> u64 {
    whole(reader.read(queue).await.expect("the reading is complete"))
}

/// Returns the lower bound of a reading that must be incomplete for this cause.
async fn at_least(reader: &mut RedisReader, queue: &RedisQueue, cause: &str) -> u64 {
    let missing = reader.read(queue).await.expect_err("the reading is incomplete");
    assert!(missing.cause.contains(cause), "{missing:?}");
    whole(missing.at_least)
}

/// Checks that a scan is cut off at first, never overstates, completes, and then transfers only `most_bytes`.
async fn check_scan(reader: &mut RedisReader, queue: &RedisQueue, expected: u64, most_bytes: usize) {
    let mut bounds = Vec::new();
    while let Err(missing) = reader.read(queue).await {
        assert!(missing.cause.ends_with(" yet") && bounds.len() < 20, "{missing:?} after {bounds:?}");
        assert!(reader.client.received() < 2 << 20, "a reading took {} bytes", reader.client.received());
        bounds.push(whole(missing.at_least));
    }
    assert!(bounds.first() > Some(&0) && bounds.is_sorted() && bounds.last() <= Some(&expected), "{bounds:?}");
    assert_eq!(jobs(reader, queue).await, expected);
    assert!(reader.client.received() <= most_bytes, "a repeated reading took {} bytes", reader.client.received());
}
