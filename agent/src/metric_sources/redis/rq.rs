//! The jobs of an RQ queue.

use jiff::Timestamp;

use super::client::{CountResult, KeyQuery, RedisClient};
use super::tally::JobTally;

pub(super) async fn count(client: &mut RedisClient, prefix: &str, queue: &str, tally: &mut JobTally) -> CountResult {
    let queries = [
        KeyQuery::new("EXISTS", format!("{prefix}:suspended")),
        // Delayed jobs and retries, by their time in seconds.
        KeyQuery::new("ZCOUNT", format!("{prefix}:scheduled:{queue}")).arg(("-inf", Timestamp::now().as_second())),
        // Jobs whose dependencies have finished.
        KeyQuery::new("ZCARD", format!("{prefix}:ready:{queue}")),
        KeyQuery::new("LLEN", format!("{prefix}:queue:{queue}")),
        // Jobs that a worker has taken, and not yet started.
        KeyQuery::new("LLEN", format!("{prefix}:queue:{queue}:intermediate")),
        // This includes the jobs of dead workers. Only another worker retries those, or marks them as failed.
        KeyQuery::new("ZCARD", format!("{prefix}:wip:{queue}")),
    ];
    match client.all(&queries).await?[..] {
        [1, .., running] => tally.add([running]),
        ref counts => tally.add(counts.iter().copied()),
    }
    Ok(())
}
