//! The unread and pending entries of a stream.
//!
//! The `lag` that Redis reports can be too high, because it may include deleted and trimmed entries. Redis before 7 has none,
//! and later versions lose it after deletions, or for a group that began at the end. So the agent lists the unread entries.

use std::collections::{BTreeMap, VecDeque};

use redis::{FromRedisValue, Value};

use super::client::{CountError, CountResult, KeyQuery, RedisClient};
use super::pages::{Pages, SCAN_BYTES};
use super::tally::JobTally;

const MAX_LISTED_ENTRIES: usize = 100_000;
/// What a reading may transfer only to correct a reported lag.
const LAG_CHECK_BYTES: usize = 32 << 10;

/// Milliseconds and a sequence number.
type EntryId = (u64, u64);

/// The ids of the first unread entries, in order. Each entry is transferred once while it waits.
#[derive(Default)]
pub(super) struct UnreadEntries(VecDeque<EntryId>);

impl UnreadEntries {
    /// Workers usually create their group, so all entries count while it does not exist.
    pub(super) async fn count(
        &mut self,
        client: &mut RedisClient,
        key: &str,
        group: Option<&str>,
        tally: &mut JobTally,
    ) -> CountResult {
        let length: u64 = client.one(KeyQuery::new("XLEN", key)).await?;
        let Some(group) = find_group(client, key, group, length).await? else {
            tally.add([length]);
            return Ok(());
        };
        tally.add(field(&group, "pending"));
        let lag: Option<u64> = field(&group, "lag");
        if length == 0 || lag == Some(0) {
            self.0.clear();
            return Ok(());
        }

        let delivered = field::<String>(&group, "last-delivered-id").and_then(|id| parse_id(&id));
        let bytes = if lag.is_some() { LAG_CHECK_BYTES } else { SCAN_BYTES };
        match (self.update(client, key, delivered.unwrap_or_default(), bytes).await, lag) {
            (Err(CountError::CutOff(_) | CountError::Denied(_)), Some(lag)) => tally.add([lag.min(length)]),
            (updated, _) => {
                tally.add([length.min(self.0.len() as u64)]);
                updated?;
            }
        }
        Ok(())
    }

    /// An entry that is deleted after it was listed counts until it would be the next one to be read.
    async fn update(&mut self, client: &mut RedisClient, key: &str, delivered: EntryId, bytes: usize) -> CountResult {
        let mut listed = std::mem::take(&mut self.0);
        let mut pages = Pages::new(client, bytes);
        let Some(&first) = ids_after(client, key, delivered, 1).await?.first() else { return Ok(()) };
        self.0 = match listed.binary_search(&first) {
            Ok(index) => {
                listed.drain(..index);
                listed
            }
            Err(_) => [first].into(),
        };

        while let Some(length) = pages.next_length(client).filter(|_| self.0.len() < MAX_LISTED_ENTRIES) {
            let page = ids_after(client, key, self.0.back().copied().unwrap_or(first), length).await?;
            self.0.extend(&page);
            if page.len() < length {
                return Ok(());
            }
        }
        Err(CountError::CutOff(format!(
            "Redis does not know the lag of stream {key}, and not all unread entries are counted yet"
        )))
    }
}

async fn find_group(
    client: &mut RedisClient,
    key: &str,
    name: Option<&str>,
    length: u64,
) -> CountResult<Option<BTreeMap<String, Value>>> {
    // Entries stay pending when they are trimmed. XINFO fails for a missing key.
    if name.is_none() || (length == 0 && !client.one::<bool>(KeyQuery::new("EXISTS", key)).await?) {
        return Ok(None);
    }
    let groups: Vec<BTreeMap<String, Value>> = client.one(KeyQuery::new("XINFO GROUPS", key)).await?;
    Ok(groups.into_iter().find(|group| field::<String>(group, "name").as_deref() == name))
}

async fn ids_after(
    client: &mut RedisClient,
    key: &str,
    (time, sequence): EntryId,
    most: usize,
) -> CountResult<Vec<EntryId>> {
    // Redis before 6.2 has no exclusive ranges.
    let next = sequence.checked_add(1).map(|sequence| (time, sequence)).or_else(|| Some((time.checked_add(1)?, 0)));
    let Some((time, sequence)) = next else { return Ok(Vec::new()) };
    let entries: Vec<Vec<Value>> =
        client.one(KeyQuery::new("XRANGE", key).arg((format!("{time}-{sequence}"), "+", "COUNT", most))).await?;
    let ids = entries.iter().map(|entry| parse_id(&String::from_redis_value_ref(entry.first()?).ok()?));
    ids.collect::<Option<_>>()
        .ok_or_else(|| CountError::Failed(format!("stream {key} has an entry with an invalid id")))
}

fn parse_id(id: &str) -> Option<EntryId> {
    let (time, sequence) = id.split_once('-')?;
    Some((time.parse().ok()?, sequence.parse().ok()?))
}

fn field<T: FromRedisValue>(group: &BTreeMap<String, Value>, name: &str) -> Option<T> {
    T::from_redis_value_ref(group.get(name)?).ok()
}
