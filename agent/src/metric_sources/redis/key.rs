//! A key that the app file names in `list` or `in_progress`.

use bellows_types::app::metrics::QueueLibrary;

use super::celery::{BINDINGS, DEFAULT_SEPARATOR, MAX_BINDINGS, default_priority_lists};
use super::client::{CountError, CountResult, KeyQuery, RedisClient, is_wrong_type};

/// A longer string is not a count.
const MAX_COUNTER_BYTES: usize = 20;

/// A queue of a library.
#[derive(Clone)]
pub(super) struct LibraryQueue {
    pub(super) library: QueueLibrary,
    pub(super) name: String,
    pub(super) prefix: Option<String>,
}

/// Returns the number of elements of a key of any type, or the value of a counter.
pub(super) async fn size(client: &mut RedisClient, key: &str) -> CountResult<u64> {
    // Most keys are lists, whose user then needs no other command.
    let length = KeyQuery::new("LLEN", key);
    let reply = client.reply(&length).await?;
    if !is_wrong_type(&reply) {
        return length.parse(reply);
    }
    let command = match client.one::<String>(KeyQuery::new("TYPE", key)).await?.as_str() {
        "none" | "list" => "LLEN",
        "zset" => "ZCARD",
        "set" => "SCARD",
        "hash" => "HLEN",
        "stream" => "XLEN",
        "string" => return counter(client, key).await,
        other => {
            return Err(CountError::Failed(format!(
                "key {key} has the type {other}, which has no size; name another key"
            )));
        }
    };
    client.one(KeyQuery::new(command, key)).await
}

async fn counter(client: &mut RedisClient, key: &str) -> CountResult<u64> {
    let bytes: Vec<u8> = client.one(KeyQuery::new("GETRANGE", key).arg((0, MAX_COUNTER_BYTES))).await?;
    let text = str::from_utf8(&bytes).ok().filter(|text| text.len() <= MAX_COUNTER_BYTES);
    text.and_then(|text| text.parse().ok()).ok_or_else(|| {
        CountError::Failed(format!("key {key} is a string, but not a whole number from 0; name another key"))
    })
}

/// Returns the queue whose list of waiting jobs this key is, if Redis shows that.
pub(super) async fn find_queue(client: &mut RedisClient, key: &str) -> CountResult<Option<LibraryQueue>> {
    let found = |library, name: &str, prefix: Option<&str>| {
        Ok(Some(LibraryQueue { library, name: name.to_owned(), prefix: prefix.map(str::to_owned) }))
    };
    // This also finds the key's node in a cluster.
    if is_wrong_type(&client.reply(&KeyQuery::new("LLEN", key)).await?) {
        return Ok(None);
    }
    if let Some(name) = key.strip_prefix("rq:queue:") {
        return found(QueueLibrary::Rq, name, None);
    }
    if let Some((prefix, name)) = key.strip_suffix(":wait").and_then(|queue| queue.rsplit_once(':'))
        && client.probe(key, KeyQuery::new("EXISTS", format!("{prefix}:{name}:meta"))).await? == Some(true)
    {
        return found(QueueLibrary::BullMq, name, Some(prefix));
    }
    if let Some(name) = key.strip_prefix("queue:")
        && client.probe(key, KeyQuery::new("SISMEMBER", "queues").arg(name)).await? == Some(true)
    {
        return found(QueueLibrary::Sidekiq, name, None);
    }
    if key == "celery" || is_of_celery(client, key).await? {
        return found(QueueLibrary::Celery, key, None);
    }
    Ok(None)
}

/// A queue is bound to the exchange with its own name, to the default exchange, or to one that only its tasks name.
async fn is_of_celery(client: &mut RedisClient, key: &str) -> CountResult<bool> {
    let traces = KeyQuery::new("EXISTS", format!("{BINDINGS}{key}")).arg(&default_priority_lists(key));
    if client.probe::<u64>(key, traces).await?.is_some_and(|keys| keys > 0) {
        return Ok(true);
    }
    let of_default = KeyQuery::new("SRANDMEMBER", format!("{BINDINGS}celery")).arg(MAX_BINDINGS);
    let bindings: Option<Vec<String>> = client.probe(key, of_default).await?;
    Ok(bindings.iter().flatten().any(|binding| binding.ends_with(&format!("{DEFAULT_SEPARATOR}{key}"))))
}
