//! The jobs of a BullMQ queue.

use jiff::Timestamp;

use super::client::{CountResult, KeyQuery, RedisClient};
use super::tally::JobTally;

/// The score of a delayed job is its time in milliseconds, followed by 12 bits for the order within a millisecond.
const SCORES_PER_MILLISECOND: i64 = 1 << 12;

pub(super) async fn count(client: &mut RedisClient, prefix: &str, queue: &str, tally: &mut JobTally) -> CountResult {
    let key = |name| format!("{prefix}:{queue}:{name}");
    let last_due = (Timestamp::now().as_millisecond() + 1) * SCORES_PER_MILLISECOND - 1;
    let queries = [
        KeyQuery::new("HEXISTS", key("meta")).arg("paused"),
        // Delayed jobs, retries, and the next run of each scheduler.
        KeyQuery::new("ZCOUNT", key("delayed")).arg(("-inf", last_due)),
        KeyQuery::new("ZCARD", key("prioritized")),
        KeyQuery::new("LLEN", key("wait")),
        // This includes the jobs of dead workers. Only another worker finds that those have stalled.
        KeyQuery::new("LLEN", key("active")),
    ];
    match client.all(&queries).await?[..] {
        [1, .., running] => tally.add([running]),
        ref counts => tally.add(counts.iter().copied()),
    }
    Ok(())
}
