//! Events, samples and the audit log: bounded, outside the Raft log, appended to a file and copied between members.
//!
//! The keys of records are unique, so members merge their histories by adding what they lack.

mod audit;
pub(crate) mod fleet;
pub(crate) mod usage;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::ops::Bound::{Excluded, Unbounded};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_image::files::replace_file;
use bellows_proto::member::HistoryRecord;
use bellows_proto::operator::Event;
use bellows_registry::blocking;
use prost::Message;
use tokio::sync::watch;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The sequences of each term begin at a multiple of this, so that they ascend even if the last events of a leader are lost.
const SEQUENCES_PER_TERM: u64 = 1_000_000_000;
/// Bytes that another member gets at once.
const PAGE_BYTES: usize = 1 << 20;

/// The numbers are stored.
#[derive(Clone, Copy)]
pub(crate) enum Series {
    /// Apart from the others, so that a burst of starts does not push out a lost node.
    ReplicaEvents = 0,
    OtherEvents = 1,
    /// One hour, by time.
    FineSamples = 2,
    /// 25 hours, by time.
    CoarseSamples = 3,
    Audit = 4,
    /// These have the times of the samples. See [`usage`].
    FineUsage = 5,
    CoarseUsage = 6,
    FineSignals = 7,
    CoarseSignals = 8,
    /// Only a leader with node pools records these. See [`fleet`].
    FineFleet = 9,
    CoarseFleet = 10,
}

/// Most records and bytes of each series.
const LIMITS: [(usize, usize); 11] = [
    (10_000, 4 << 20),
    (30_000, 8 << 20),
    (720, 16 << 20),
    (750, 16 << 20),
    (100_000, 16 << 20),
    (720, 16 << 20),
    (750, 16 << 20),
    (720, 12 << 20),
    (750, 12 << 20),
    (720, 1 << 20),
    (750, 1 << 20),
];

pub(crate) struct History {
    path: PathBuf,
    records: Mutex<Records>,
    /// Length of the file. `None`: its end may be incomplete.
    file_bytes: Mutex<Option<usize>>,
    changed: watch::Sender<()>,
    /// Signals a new audit record of this member.
    audited: tokio::sync::Notify,
}

#[derive(Default)]
struct Records {
    series: [BTreeMap<u64, Vec<u8>>; LIMITS.len()],
    bytes: [usize; LIMITS.len()],
    last_sequence: u64,
    audit_shares: audit::AuditShares,
    /// Series and key of the records that are not in the file.
    unsaved: Vec<(usize, u64)>,
}

impl Records {
    fn insert(&mut self, HistoryRecord { series, key, data }: HistoryRecord) {
        let series = series as usize;
        let Some(records) = self.series.get_mut(series).filter(|records| !records.contains_key(&key)) else { return };
        self.bytes[series] += data.len();
        let is_audit = series == Series::Audit as usize;
        if is_audit {
            self.audit_shares.add(key, &data);
        }
        records.insert(key, data);
        while records.len() > LIMITS[series].0 || self.bytes[series] > LIMITS[series].1 {
            let oldest = if is_audit { self.audit_shares.pop() } else { records.keys().next().copied() };
            self.bytes[series] -= oldest.and_then(|key| records.remove(&key)).map_or(0, |data| data.len());
        }
        self.unsaved.push((series, key));
        if series <= Series::OtherEvents as usize {
            self.last_sequence = self.last_sequence.max(key);
        }
    }

    fn get(&self, (series, key): (usize, u64)) -> Option<HistoryRecord> {
        Some(HistoryRecord { series: series as u32, key, data: self.series[series].get(&key)?.clone() })
    }

    /// Skips the series for which `position` has no key.
    fn after(&self, position: &[u64]) -> impl Iterator<Item = HistoryRecord> {
        self.series.iter().enumerate().flat_map(move |(series, records)| {
            let later = records.range((Excluded(position.get(series).copied().unwrap_or(u64::MAX)), Unbounded));
            later.filter_map(move |(key, _)| self.get((series, *key)))
        })
    }
}

impl History {
    /// Reads as much as is readable. A controller starts without its history rather than not at all.
    pub(crate) fn open(path: &Path) -> Self {
        let bytes = fs::read(path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read the history; earlier events are missing");
            }
            Vec::new()
        });
        let (mut records, mut rest) = (Records::default(), &bytes[..]);
        while let Some(record) = HistoryRecord::decode_length_delimited(&mut rest).ok().filter(|record| record.key > 0)
        {
            records.insert(record);
        }
        Self {
            path: path.to_owned(),
            records: Mutex::new(records),
            file_bytes: Mutex::default(),
            changed: watch::channel(()).0,
            audited: Default::default(),
        }
    }

    pub(crate) fn begin_term(&self, term: u64) {
        let mut records = self.lock();
        records.last_sequence = records.last_sequence.max(term.saturating_sub(1) * SEQUENCES_PER_TERM);
    }

    pub(crate) fn add_event(&self, mut event: Event) {
        let series = if event.replica.is_some() { Series::ReplicaEvents } else { Series::OtherEvents };
        let mut records = self.lock();
        event.sequence = records.last_sequence + 1;
        records.insert(HistoryRecord { series: series as u32, key: event.sequence, data: event.encode_to_vec() });
        self.changed.send_replace(());
    }

    pub(crate) fn merge(&self, copied: Vec<HistoryRecord>) {
        let mut records = self.lock();
        copied.into_iter().for_each(|record| records.insert(record));
        self.changed.send_replace(());
    }

    /// Returns the events after a sequence. One that does not exist yet is from before a restore: all events are returned then.
    pub(crate) fn events(&self, after: u64) -> Vec<Event> {
        self.events_with("", after).0
    }

    /// The same for the events that contain `text`. Also returns the newest sequence of all.
    pub(crate) fn events_with(&self, text: &str, after: u64) -> (Vec<Event>, u64) {
        let finder = memchr::memmem::Finder::new(text);
        let records = self.lock();
        let position = [if after > records.last_sequence { 0 } else { after }; 2];
        let mut found: Vec<_> = records.after(&position).filter(|record| finder.find(&record.data).is_some()).collect();
        let newest = records.last_sequence;
        drop(records);
        found.sort_by_key(|record| record.key);
        (found.iter().filter_map(|record| Event::decode(&*record.data).ok()).collect(), newest)
    }

    /// Returns the time of the newest event, or 0.
    pub(crate) fn last_event_unix_ms(&self) -> u64 {
        let last = self.lock().last_sequence;
        self.events(last.saturating_sub(1)).last().map_or(0, |event| event.at_unix_ms)
    }

    pub(crate) fn start_position() -> Vec<u64> {
        vec![0; LIMITS.len()]
    }

    /// Returns the next records for a member that has those up to `position`.
    pub(crate) fn page(&self, position: &[u64]) -> Vec<HistoryRecord> {
        let mut bytes = 0;
        let fits = |record: &HistoryRecord| {
            bytes += record.data.len();
            bytes - record.data.len() < PAGE_BYTES
        };
        self.lock().after(position).take_while(fits).collect()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) async fn save_regularly(self: Arc<Self>) {
        let mut failing = false;
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            let history = self.clone();
            let result = blocking(move || history.save()).await;
            if let (false, Err(error)) = (std::mem::replace(&mut failing, result.is_err()), result) {
                tracing::warn!(path = %self.path.display(), %error, "cannot write the history; a restart loses the latest events");
            }
        }
    }

    /// Appends new records, or rewrites the file when it has twice the needed size.
    pub(crate) fn save(&self) -> io::Result<()> {
        let mut file_bytes = self.file_bytes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut records = self.lock();
        let unsaved = std::mem::take(&mut records.unsaved);
        if unsaved.is_empty() {
            return Ok(());
        }
        let kept = file_bytes.take().filter(|length| *length < 2 * records.bytes.iter().sum::<usize>() + PAGE_BYTES);
        let selected: Vec<_> = match kept {
            Some(_) => unsaved.into_iter().filter_map(|key| records.get(key)).collect(),
            None => records.after(&Self::start_position()).collect(),
        };
        drop(records);
        let bytes = selected.iter().map(Message::encode_length_delimited_to_vec).collect::<Vec<_>>().concat();
        match kept {
            Some(_) => OpenOptions::new().append(true).open(&self.path)?.write_all(&bytes)?,
            None => replace_file(&self.path, &bytes, 0o600)?,
        }
        *file_bytes = Some(kept.unwrap_or(0) + bytes.len());
        Ok(())
    }

    pub(crate) fn add_sample(&self, series: Series, at_unix_ms: u64, data: Vec<u8>) {
        self.lock().insert(HistoryRecord { series: series as u32, key: at_unix_ms, data });
    }

    pub(crate) fn samples<T>(
        &self,
        series: Series,
        since_unix_ms: u64,
        decode: impl Fn(&[u8]) -> Option<T>,
    ) -> Vec<(u64, T)> {
        self.lock().series[series as usize]
            .range(since_unix_ms..)
            .filter_map(|(at, data)| Some((*at, decode(data)?)))
            .collect()
    }

    /// Returns the newest events first, up to `limit` of each series. Only those that contain `text` are decoded and offered to `selected`.
    pub(crate) fn latest_events(&self, text: &str, limit: usize, selected: impl Fn(&Event) -> bool) -> Vec<Event> {
        let (records, finder, mut events) = (self.lock(), memchr::memmem::Finder::new(text), Vec::new());
        for series in &records.series[..=Series::OtherEvents as usize] {
            let found = series.values().rev().filter(|data| finder.find(data).is_some());
            events.extend(found.filter_map(|data| Event::decode(&**data).ok()).filter(&selected).take(limit));
        }
        events.sort_by_key(|event| std::cmp::Reverse(event.sequence));
        events
    }

    fn lock(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequences(history: &History, after: u64) -> Vec<u64> {
        history.events(after).iter().map(|event| event.sequence).collect()
    }

    #[test]
    fn events_survive_a_torn_file_and_merge_in_order() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("history");
        let first = History::open(&path);
        for _ in 0..3 {
            first.add_event(Event::default());
            first.save().expect("writable");
        }
        let bytes = fs::read(&path).expect("written");
        fs::write(&path, &bytes[..bytes.len() - 1]).expect("writable");
        let second = History::open(&path);
        second.begin_term(2);
        second.add_event(Event::default());
        assert_eq!(sequences(&second, 1), [2, 1_000_000_001]);
        second.merge(first.page(&History::start_position()));
        second.save().expect("writable");
        assert_eq!(sequences(&History::open(&path), u64::MAX), [1, 2, 3, 1_000_000_001]);
    }

    #[test]
    fn members_of_other_releases_exchange_the_series_that_both_know() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let history = History::open(&dir.path().join("history"));
        history.add_sample(Series::FineSamples, 1, vec![1]);
        history.add_sample(Series::FineUsage, 1, vec![2]);
        history.merge(vec![HistoryRecord { series: 99, key: 1, data: vec![3] }]);
        let series = |known| history.page(&vec![0; known]).iter().map(|record| record.series).collect::<Vec<_>>();
        assert_eq!([series(5), series(100)], [vec![2], vec![2, 5]]);
    }

    #[test]
    fn a_burst_is_bounded_and_keeps_other_events() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let history = History::open(&dir.path().join("history"));
        history.add_event(Event::default());
        for _ in 0..20 {
            let event = Event { replica: Some(Default::default()), app: "a".repeat(100), ..Event::default() };
            (0..3_000).for_each(|_| history.add_event(event.clone()));
            history.save().expect("writable");
        }
        assert_eq!(sequences(&history, 0)[..2], [1, 50_002]);
        assert!(fs::metadata(&history.path).expect("written").len() < 4 << 20);
    }
}
