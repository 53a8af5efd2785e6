//! The records with what apps use, and with the signals that scale them.
//!
//! A record has rows of a fixed size, sorted by app, so that a chart decodes only its own. These records have series of their own.

use std::collections::BTreeMap;

use bellows_core::view::demand::ScalingSignal;
use bellows_dashboard::{SignalSample, UsageSample};
use bellows_types::AppId;
use sha2::{Digest, Sha256};

/// The busiest apps, and the sum of all.
const MAX_USAGE_ROWS: usize = 501;
const MAX_SIGNAL_ROWS: usize = 1_000;

/// The id of an app, and the numbers of its sample.
type UsageRow = [[u8; 4]; 11];
/// The id of an app, the key of a signal, its value and its target.
type EncodedSignal = [[u8; 4]; 4];

/// Identifies a signal among those of its app. It is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SignalKey(u32);

impl From<&ScalingSignal> for SignalKey {
    fn from(signal: &ScalingSignal) -> Self {
        Self(match signal {
            ScalingSignal::Concurrency => 0,
            ScalingSignal::RequestsPerSecond => 1,
            ScalingSignal::Cpu => 2,
            ScalingSignal::Memory => 3,
            ScalingSignal::Metric(name) => {
                let digest = Sha256::digest(name);
                u32::from_le_bytes([digest[0], digest[1], digest[2], digest[3] | 0x80])
            }
        })
    }
}

fn rows<const WORDS: usize>(record: &[u8]) -> &[[[u8; 4]; WORDS]] {
    record.as_chunks().0.as_chunks().0
}

/// Keeps the first samples, as many as fit.
pub(crate) fn encode_usage(samples: impl Iterator<Item = (AppId, UsageSample)>) -> Vec<u8> {
    let kept: BTreeMap<_, _> = samples.filter(|(_, one)| *one != UsageSample::default()).take(MAX_USAGE_ROWS).collect();
    let row = |(app, one): (AppId, UsageSample)| {
        let numbers = [
            one.starting,
            one.standby,
            one.running,
            one.max,
            one.cpu_used,
            one.cpu_reserved,
            one.cpu_of_busiest,
            one.memory_used,
            one.memory_reserved,
            one.memory_of_largest,
        ];
        app.0.to_le_bytes().into_iter().chain(numbers.into_iter().flat_map(f32::to_le_bytes))
    };
    kept.into_iter().flat_map(row).collect()
}

fn decode_usage(row: &UsageRow) -> (AppId, UsageSample) {
    let [_, starting, standby, running, max, cpu_used, cpu_reserved, cpu_of_busiest, memory @ ..] =
        row.map(f32::from_le_bytes);
    let [memory_used, memory_reserved, memory_of_largest] = memory;
    let sample = UsageSample {
        starting,
        standby,
        running,
        max,
        cpu_used,
        cpu_reserved,
        cpu_of_busiest,
        memory_used,
        memory_reserved,
        memory_of_largest,
    };
    (AppId(u32::from_le_bytes(row[0])), sample)
}

/// Returns `None` if the record is full and the app was not busy enough for it.
pub(crate) fn find_usage(record: &[u8], app: AppId) -> Option<UsageSample> {
    let rows: &[UsageRow] = rows(record);
    match rows.binary_search_by_key(&app.0, |row| u32::from_le_bytes(row[0])) {
        Ok(index) => Some(decode_usage(&rows[index]).1),
        Err(_) => (rows.len() < MAX_USAGE_ROWS).then(UsageSample::default),
    }
}

/// Merges records into one. It has the mean of what adds up over time, and the peak of everything else.
pub(crate) fn merge_usage(records: &[&[u8]]) -> Vec<u8> {
    let (mut apps, count) = (BTreeMap::<AppId, UsageSample>::new(), records.len() as f32);
    for (app, one) in records.iter().flat_map(|record| rows(record)).map(decode_usage) {
        let merged = apps.entry(app).or_default();
        *merged = UsageSample {
            starting: merged.starting.max(one.starting),
            standby: merged.standby.max(one.standby),
            running: merged.running + one.running / count,
            max: merged.max.max(one.max),
            cpu_used: merged.cpu_used + one.cpu_used / count,
            cpu_reserved: merged.cpu_reserved + one.cpu_reserved / count,
            cpu_of_busiest: merged.cpu_of_busiest.max(one.cpu_of_busiest),
            memory_used: merged.memory_used.max(one.memory_used),
            memory_reserved: merged.memory_reserved.max(one.memory_reserved),
            memory_of_largest: merged.memory_of_largest.max(one.memory_of_largest),
        };
    }
    let mut samples = Vec::from_iter(apps);
    samples.sort_by(|(_, a), (_, b)| b.running.total_cmp(&a.running));
    encode_usage(samples.into_iter())
}

/// Keeps the first samples, as many as fit.
pub(crate) fn encode_signals(samples: impl Iterator<Item = ((AppId, SignalKey), SignalSample)>) -> Vec<u8> {
    let kept: BTreeMap<_, _> = samples.take(MAX_SIGNAL_ROWS).collect();
    let row = |((app, key), one): ((AppId, SignalKey), SignalSample)| {
        let value = one.value.unwrap_or(f32::NAN);
        [app.0.to_le_bytes(), key.0.to_le_bytes(), value.to_le_bytes(), one.target.to_le_bytes()]
    };
    kept.into_iter().flat_map(row).flatten().collect()
}

fn decode_signal([app, key, value, target]: &EncodedSignal) -> ((AppId, SignalKey), SignalSample) {
    let value = Some(f32::from_le_bytes(*value)).filter(|value| !value.is_nan());
    let sample = SignalSample { value, target: f32::from_le_bytes(*target) };
    ((AppId(u32::from_le_bytes(*app)), SignalKey(u32::from_le_bytes(*key))), sample)
}

pub(crate) fn find_signal(record: &[u8], app: AppId, key: SignalKey) -> Option<SignalSample> {
    let rows: &[EncodedSignal] = rows(record);
    let index = rows.binary_search_by_key(&(app, key), |row| decode_signal(row).0).ok()?;
    Some(decode_signal(&rows[index]).1)
}

/// Merges records into one, with the sample of each signal that required the most replicas.
pub(crate) fn merge_signals(records: &[&[u8]]) -> Vec<u8> {
    let mut signals = BTreeMap::new();
    for (key, one) in records.iter().flat_map(|record| rows(record)).map(decode_signal) {
        signals.entry(key).and_modify(|peak: &mut SignalSample| *peak = peak.peak(one)).or_insert(one);
    }
    let mut samples = Vec::from_iter(signals);
    let required = |one: &SignalSample| one.required().unwrap_or(0.0);
    samples.sort_by(|(_, a), (_, b)| required(b).total_cmp(&required(a)));
    encode_signals(samples.into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{LIMITS, Series};

    #[test]
    fn full_records_keep_the_first_apps_and_fit_into_their_series() {
        let apps = || (0..2_000).rev().map(AppId);
        let sample = UsageSample { running: 2.0, memory_of_largest: 7.0, ..UsageSample::default() };
        let usage = encode_usage(apps().map(|app| (app, sample)));
        assert_eq!([1_999, 0].map(|id| find_usage(&usage, AppId(id))), [Some(sample), None]);
        let (key, signal) = (SignalKey::from(&ScalingSignal::Cpu), SignalSample { value: None, target: 4.0 });
        let signals = encode_signals(apps().map(|app| ((app, key), signal)));
        assert_eq!([1_999, 0].map(|id| find_signal(&signals, AppId(id), key)), [Some(signal), None]);
        for (series, record) in [(Series::CoarseUsage, usage), (Series::CoarseSignals, signals)] {
            let (records, bytes) = LIMITS[series as usize];
            assert!(records * record.len() <= bytes);
        }
    }

    #[test]
    fn merging_keeps_replica_time_and_peaks() {
        let usage = [(6.0, 90.0), (0.0, 0.0), (3.0, 30.0)].map(|(running, memory_used)| {
            encode_usage([(AppId(1), UsageSample { running, memory_used, ..UsageSample::default() })].into_iter())
        });
        let merged = find_usage(&merge_usage(&usage.each_ref().map(Vec::as_slice)), AppId(1));
        assert_eq!(merged.map(|one| (one.running, one.memory_used)), Some((3.0, 90.0)));

        let [metric, policy] = [ScalingSignal::Metric("cpu".to_owned()), ScalingSignal::Cpu].map(|one| (&one).into());
        let signals = [None, Some(80.0), Some(20.0), None]
            .map(|value| encode_signals([((AppId(1), metric), SignalSample { value, target: 10.0 })].into_iter()));
        let merged = merge_signals(&signals.each_ref().map(Vec::as_slice));
        let required = [metric, policy].map(|key| find_signal(&merged, AppId(1), key)?.required());
        assert_eq!(required, [Some(8.0), None]);
    }
}
