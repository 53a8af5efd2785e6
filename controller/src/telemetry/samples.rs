//! Samples for the dashboard's plots. A record of the history has one row of fixed size for each app, sorted, so that a plot decodes only its own.

use std::collections::BTreeMap;

use bellows_dashboard::{AppSample, CLUSTER};
use bellows_types::AppId;

use super::responses::ResponseCounts;

/// The busiest apps are recorded.
const MAX_APPS: usize = 500;

/// The id of an app and the numbers of its sample.
type EncodedRow = [[u8; 4]; 11];

fn sample_of([wanted, ready, held]: [f32; 3], counts: &ResponseCounts, seconds: f32) -> AppSample {
    AppSample {
        wanted,
        ready,
        held,
        p50_ms: counts.quantile_ms(0.5).unwrap_or_default(),
        p99_ms: counts.quantile_ms(0.99).unwrap_or_default(),
        responses: counts.by_class.map(|count| count as f32 / seconds),
    }
}

/// Returns `None` if the record is full and the app was not busy enough for it.
pub(crate) fn find_sample(record: &[u8], app: AppId) -> Option<AppSample> {
    let rows = rows(record);
    let Ok(index) = rows.binary_search_by_key(&app.0, |row| u32::from_le_bytes(row[0])) else {
        return (rows.len() <= MAX_APPS).then(AppSample::default);
    };
    Some(decode(&rows[index]).1)
}

fn rows(record: &[u8]) -> &[EncodedRow] {
    record.as_chunks().0.as_chunks().0
}

fn decode(row: &EncodedRow) -> (AppId, AppSample) {
    let [_, wanted, ready, held, p50_ms, p99_ms, responses @ ..] = row.map(f32::from_le_bytes);
    (AppId(u32::from_le_bytes(row[0])), AppSample { wanted, ready, held, p50_ms, p99_ms, responses })
}

/// Merges records into one. It has the mean of the request rates and the peak of everything else, so that a short burst stays visible.
pub(crate) fn merge(records: &[&[u8]]) -> Vec<u8> {
    let mut apps = BTreeMap::<AppId, AppSample>::new();
    for (app, sample) in records.iter().flat_map(|record| rows(record)).map(decode) {
        let merged = apps.entry(app).or_default();
        *merged = AppSample {
            wanted: merged.wanted.max(sample.wanted),
            ready: merged.ready.max(sample.ready),
            held: merged.held.max(sample.held),
            p50_ms: merged.p50_ms.max(sample.p50_ms),
            p99_ms: merged.p99_ms.max(sample.p99_ms),
            responses: std::array::from_fn(|class| {
                merged.responses[class] + sample.responses[class] / records.len() as f32
            }),
        };
    }
    let mut samples = Vec::from_iter(apps);
    sort_busiest_first(&mut samples);
    encode(&samples)
}

fn sort_busiest_first(samples: &mut [(AppId, AppSample)]) {
    samples.sort_by(|(_, a), (_, b)| b.requests().total_cmp(&a.requests()).then(b.wanted.total_cmp(&a.wanted)));
}

/// Turns running totals into samples.
#[derive(Default)]
pub(crate) struct Sampler(BTreeMap<AppId, ResponseCounts>);

impl Sampler {
    /// Each app comes with its wanted and ready replicas and its held requests. Returns the busiest first.
    pub(crate) fn sample(
        &mut self,
        apps: &[(AppId, [f32; 3], ResponseCounts)],
        seconds: f32,
    ) -> Vec<(AppId, AppSample)> {
        let before = std::mem::replace(&mut self.0, apps.iter().map(|(app, _, counts)| (*app, *counts)).collect());
        let (mut samples, mut sums, mut all) = (Vec::new(), [0.0; 3], ResponseCounts::default());
        for (app, gauges, counts) in apps {
            let counts = before.get(app).map_or(*counts, |before| counts.since(before));
            all.add(&counts);
            sums.iter_mut().zip(gauges).for_each(|(sum, value)| *sum += value);
            samples.push((*app, sample_of(*gauges, &counts, seconds)));
        }
        sort_busiest_first(&mut samples);
        samples.insert(0, (CLUSTER, sample_of(sums, &all, seconds)));
        samples
    }
}

pub(crate) fn encode(samples: &[(AppId, AppSample)]) -> Vec<u8> {
    let rows: BTreeMap<_, _> =
        samples.iter().copied().filter(|(_, sample)| *sample != AppSample::default()).take(MAX_APPS + 1).collect();
    let row = |(app, AppSample { wanted, ready, held, p50_ms, p99_ms, responses }): (AppId, _)| {
        app.0
            .to_le_bytes()
            .into_iter()
            .chain([wanted, ready, held, p50_ms, p99_ms].into_iter().chain(responses).flat_map(f32::to_le_bytes))
    };
    rows.into_iter().flat_map(row).collect()
}

#[cfg(test)]
mod tests {
    use bellows_proto::node::AppStatistics;

    use super::*;

    #[test]
    fn a_record_keeps_the_busiest_apps_and_the_sum_of_all() {
        let app = |id: u32| {
            let counts = ResponseCounts::from(&AppStatistics {
                responses: vec![0, id.into()],
                fine_latencies: vec![0, 0, 0, 0, 0, id.into()],
                ..AppStatistics::default()
            });
            (AppId(id), [2.0, 1.0, 0.0], counts)
        };
        let (mut sampler, apps) = (Sampler::default(), (1..=600).map(app).collect::<Vec<_>>());
        let record = encode(&sampler.sample(&apps, 5.0));
        let found =
            |id| find_sample(&record, AppId(id)).map(|sample| (sample.wanted, sample.requests(), sample.p50_ms));
        assert_eq!([0, 600, 100].map(found), [Some((1_200.0, 36_060.0, 6.25)), Some((2.0, 120.0, 6.25)), None]);
        assert_eq!(sampler.sample(&apps, 5.0)[0].1.requests(), 0.0);
    }
}
