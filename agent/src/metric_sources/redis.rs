//! The waiting and running jobs of a Redis list or stream.

use std::collections::BTreeMap;
use std::time::Duration;

use bellows_types::app::MetricValue;
use bellows_types::app::metrics::{RedisQueue, RedisSource, SourceOptions, split_address};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, FromRedisValue, RedisConnectionInfo, RedisResult, Value, cmd};
use tokio::io::AsyncReadExt;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::dial::SourceNetwork;
use super::{MAX_ANSWER_BYTES, SourceResult};

/// An open connection would keep an outdated replica of the server running, and would go on reading it.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(5);
/// Unread entries are counted up to this number when the server does not know how many there are.
const MAX_COUNTED_ENTRIES: usize = 50;

pub(super) struct RedisConnection {
    commands: MultiplexedConnection,
    opened: Instant,
    _socket: JoinSet<()>,
}

pub(super) async fn read(
    network: &SourceNetwork,
    source: &RedisSource,
    options: &SourceOptions,
    kept: &mut Option<RedisConnection>,
) -> SourceResult {
    let mut connection = match kept.take() {
        Some(connection) => connection,
        None => connect(network, source, options).await?,
    };
    let jobs = match &source.queue {
        RedisQueue::List { key, in_progress } => count_list(&mut connection.commands, key, in_progress).await,
        RedisQueue::Stream { key, group } => count_stream(&mut connection.commands, key, group.as_deref()).await,
    };
    let is_used_again = connection.opened.elapsed() + super::duration(options.period) < MAX_CONNECTION_AGE;
    *kept = is_used_again.then_some(connection);
    jobs.map(MetricValue::whole).map_err(|error| failure(source, &error))
}

async fn connect(
    network: &SourceNetwork,
    source: &RedisSource,
    options: &SourceOptions,
) -> SourceResult<RedisConnection> {
    let mut info = RedisConnectionInfo::default().set_db(source.database.into()).set_skip_set_lib_name();
    if let Some(name) = &options.username {
        info = info.set_username(name);
    }
    if let Some(password) = network.password(options)? {
        info = info.set_password(password);
    }
    let address = split_address(&source.address).ok_or("the address is invalid")?;
    let (reader, writer) = tokio::io::split(network.connect(address, source.tls, options).await?);
    let limited = tokio::io::join(reader.take(MAX_ANSWER_BYTES as u64), writer);
    // The whole reading has a timeout.
    let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    let opened = MultiplexedConnection::new_with_config(&info, limited, config).await;
    let (commands, driver) = opened.map_err(|error| failure(source, &error))?;
    let mut socket = JoinSet::new();
    socket.spawn(driver);
    Ok(RedisConnection { commands, opened: Instant::now(), _socket: socket })
}

fn failure(source: &RedisSource, error: &redis::RedisError) -> String {
    let advice = if error.is_io_error() {
        "; check that it runs, `tls`, and that an app's port has `protocol: tcp`"
    } else {
        ""
    };
    format!("Redis at {}: {error}{advice}", source.address)
}

/// Returns where RQ and Celery keep the jobs that workers have taken from this list.
fn usual_in_progress(list: &str) -> Vec<String> {
    match list.strip_prefix("rq:queue:") {
        Some(queue) => vec![format!("rq:wip:{queue}")],
        None if list == "celery" => vec!["unacked".to_owned()],
        None => Vec::new(),
    }
}

async fn count_list(redis: &mut MultiplexedConnection, list: &str, in_progress: &[String]) -> RedisResult<u64> {
    // The list comes first, so that a job that is taken meanwhile counts twice instead of not at all.
    let mut jobs: u64 = cmd("LLEN").arg(list).query_async(redis).await?;
    let usual = if in_progress.is_empty() { usual_in_progress(list) } else { Vec::new() };
    for key in in_progress.iter().chain(&usual) {
        let command = match cmd("TYPE").arg(key).query_async::<String>(redis).await?.as_str() {
            "none" => continue,
            "zset" => "ZCARD",
            "set" => "SCARD",
            "hash" => "HLEN",
            _ => "LLEN",
        };
        jobs = jobs.saturating_add(cmd(command).arg(key).query_async(redis).await?);
    }
    Ok(jobs)
}

/// Workers usually create their group, so all entries count while it does not exist.
async fn count_stream(redis: &mut MultiplexedConnection, stream: &str, group: Option<&str>) -> RedisResult<u64> {
    let length: u64 = cmd("XLEN").arg(stream).query_async(redis).await?;
    let Some(group) = group.filter(|_| length > 0) else { return Ok(length) };
    let groups: Vec<BTreeMap<String, Value>> = cmd("XINFO").arg("GROUPS").arg(stream).query_async(redis).await?;
    let Some(found) = groups.iter().find(|one| field::<String>(one, "name").is_some_and(|name| name == group)) else {
        return Ok(length);
    };
    // Redis before 7 has no `lag`, and later versions do not know it after deletions.
    let unread = match field::<u64>(found, "lag") {
        Some(lag) => lag.min(length),
        None => {
            let after = format!("({}", field::<String>(found, "last-delivered-id").unwrap_or_default());
            let entries: Vec<Value> =
                cmd("XRANGE").arg((stream, after, "+", "COUNT", MAX_COUNTED_ENTRIES)).query_async(redis).await?;
            if entries.len() < MAX_COUNTED_ENTRIES { entries.len() as u64 } else { length }
        }
    };
    Ok(unread.saturating_add(field(found, "pending").unwrap_or(0)))
}

fn field<T: FromRedisValue>(group: &BTreeMap<String, Value>, name: &str) -> Option<T> {
    T::from_redis_value_ref(group.get(name)?).ok()
}
