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
/// Counts the entries after an id on the server, because Redis has no command that returns only their number. It stops after the given
/// number of entries or 4 MB, so that it does not block the server. The second result says whether it has reached the end.
const COUNT_UNREAD: &str = "
local last, count, bytes = ARGV[1], 0, 0
while count < tonumber(ARGV[2]) and bytes < 4000000 do
  local from = last
  for _, entry in ipairs(redis.call('XRANGE', KEYS[1], from, '+', 'COUNT', 101)) do
    if entry[1] ~= from then
      last, count = entry[1], count + 1
      for _, text in ipairs(entry[2]) do bytes = bytes + #text end
    end
  end
  if last == from then return {count, 1} end
end
return {count, 0}";
const MAX_COUNTED_ENTRIES: u32 = 10_000;
/// With more unread entries, the lag that Redis reports is used.
const MAX_CHECKED_LAG: u32 = 1_000;

/// Celery keeps the tasks that have a priority in these further lists.
const CELERY_PRIORITIES: [&str; 3] = ["\x06\x163", "\x06\x166", "\x06\x169"];

pub(super) struct RedisConnection {
    commands: MultiplexedConnection,
    opened: Instant,
    /// Celery has declared the list as one of its queues.
    is_celery: bool,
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
        RedisQueue::List { key, in_progress } => count_list(&mut connection, key, in_progress).await,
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
    let (mut commands, driver) = opened.map_err(|error| failure(source, &error))?;
    let mut socket = JoinSet::new();
    socket.spawn(driver);
    let is_celery = match &source.queue {
        RedisQueue::List { key, .. } => {
            key == "celery"
                || exists(&mut commands, &format!("_kombu.binding.{key}"))
                    .await
                    .map_err(|error| failure(source, &error))?
        }
        RedisQueue::Stream { .. } => false,
    };
    Ok(RedisConnection { commands, opened: Instant::now(), is_celery, _socket: socket })
}

async fn exists(redis: &mut MultiplexedConnection, key: &str) -> RedisResult<bool> {
    match cmd("EXISTS").arg(key).query_async(redis).await {
        // The user may be allowed to read only its queue.
        Err(error) if error.code() == Some("NOPERM") => Ok(false),
        result => result,
    }
}

fn failure(source: &RedisSource, error: &redis::RedisError) -> String {
    let advice = if error.to_string().contains("CertificateRequired") {
        "; Bellows sends no client certificate, so set `tls-auth-clients no` or `optional` there"
    } else if error.is_io_error() || error.kind() == redis::ErrorKind::Parse {
        "; check that it runs, `tls`, and that an app's port has `protocol: tcp`"
    } else {
        ""
    };
    format!("Redis at {}: {error}{advice}", source.address)
}

/// Returns where RQ and Celery keep the jobs that workers have taken from this list.
fn usual_in_progress(list: &str, is_celery: bool) -> Vec<String> {
    match list.strip_prefix("rq:queue:") {
        Some(queue) => vec![format!("rq:wip:{queue}")],
        None if is_celery => vec!["unacked".to_owned()],
        None => Vec::new(),
    }
}

async fn count_list(connection: &mut RedisConnection, list: &str, in_progress: &[String]) -> RedisResult<u64> {
    let (redis, is_celery) = (&mut connection.commands, connection.is_celery);
    // The list comes first, so that a job that is taken meanwhile counts twice instead of not at all.
    let mut jobs: u64 = cmd("LLEN").arg(list).query_async(redis).await?;
    if is_celery || in_progress.iter().any(|key| key == "unacked") {
        let mut lengths = redis::pipe();
        for suffix in CELERY_PRIORITIES {
            lengths.cmd("LLEN").arg(format!("{list}{suffix}"));
        }
        jobs = lengths.query_async::<Vec<u64>>(redis).await?.into_iter().fold(jobs, u64::saturating_add);
    }
    let usual = if in_progress.is_empty() { usual_in_progress(list, is_celery) } else { Vec::new() };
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
    let Some(group) = group else { return Ok(length) };
    // Entries stay pending when they are trimmed. XINFO fails for a missing key.
    if length == 0 && !exists(redis, stream).await? {
        return Ok(0);
    }
    let groups: Vec<BTreeMap<String, Value>> = cmd("XINFO").arg("GROUPS").arg(stream).query_async(redis).await?;
    let Some(found) = groups.iter().find(|one| field::<String>(one, "name").is_some_and(|name| name == group)) else {
        return Ok(length);
    };
    let last = field::<String>(found, "last-delivered-id").unwrap_or_default();
    let unread = match field::<u64>(found, "lag") {
        _ if length == 0 => 0,
        Some(0) => 0,
        // The lag goes on counting deleted and trimmed entries after the group has passed them.
        Some(lag) => match count_unread(redis, stream, &last, MAX_CHECKED_LAG).await {
            Ok((all, true)) => all,
            // The user may not be allowed to run scripts.
            Err(error) if error.code() != Some("NOPERM") => return Err(error),
            _ => lag.min(length),
        },
        // Redis before 7 has no `lag`, and later versions do not know it after deletions, or for a group that began at the end.
        None => count_unread(redis, stream, &last, MAX_COUNTED_ENTRIES).await?.0,
    };
    Ok(unread.saturating_add(field(found, "pending").unwrap_or(0)))
}

async fn count_unread(
    redis: &mut MultiplexedConnection,
    stream: &str,
    last: &str,
    limit: u32,
) -> RedisResult<(u64, bool)> {
    cmd("EVAL").arg((COUNT_UNREAD, 1, stream, last, limit)).query_async(redis).await
}

fn field<T: FromRedisValue>(group: &BTreeMap<String, Value>, name: &str) -> Option<T> {
    T::from_redis_value_ref(group.get(name)?).ok()
}
