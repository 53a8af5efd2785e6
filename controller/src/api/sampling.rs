//! Adds samples to the history while this member leads.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_types::{AppId, NodeId};

use super::Services;
use crate::history::{History, Series};
use crate::telemetry::samples::{Sampler, encode, merge};

pub(super) const FINE_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const COARSE_INTERVAL: Duration = Duration::from_secs(120);

pub(crate) async fn record_samples(services: Services) {
    let (mut sampler, mut last) = (Sampler::default(), Instant::now());
    loop {
        tokio::time::sleep(FINE_INTERVAL).await;
        let Ok((gauges, nodes)) = services.driver.read(read).await else { continue };
        let mut telemetry = services.telemetry.lock();
        telemetry.apps.retain(|app, _| gauges.binary_search_by_key(app, |(id, _)| *id).is_ok());
        telemetry.servers.retain(|node, _| nodes.contains(node));
        let apps: Vec<_> = gauges
            .into_iter()
            .map(|(app, gauges)| (app, gauges, telemetry.apps.get(&app).map(|one| one.responses).unwrap_or_default()))
            .collect();
        let samples = sampler.sample(&apps, std::mem::replace(&mut last, Instant::now()).elapsed().as_secs_f32());
        for (app, sample) in &samples {
            telemetry.apps.entry(*app).and_modify(|counters| counters.latest = *sample);
        }
        drop(telemetry);
        if services.driver.leads() {
            add_record(&services.history, services.clock.now().0, encode(&samples));
        }
    }
}

/// Also merges each finished interval into a coarse record. All members have the fine records, so a new leader leaves no gap.
fn add_record(history: &History, now_unix_ms: u64, record: Vec<u8>) {
    history.add_sample(Series::FineSamples, now_unix_ms, record);
    let interval = COARSE_INTERVAL.as_millis() as u64;
    let merged_until = history.samples(Series::CoarseSamples, 0, |_| Some(())).last().map_or(0, |(end, ())| *end);
    let fine = history.samples(Series::FineSamples, merged_until + 1, |record| Some(record.to_vec()));
    for part in fine.chunk_by(|a, b| a.0.div_ceil(interval) == b.0.div_ceil(interval)) {
        let end = part[0].0.next_multiple_of(interval);
        if end <= now_unix_ms {
            let records: Vec<&[u8]> = part.iter().map(|(_, record)| &**record).collect();
            history.add_sample(Series::CoarseSamples, end, merge(&records));
        }
    }
}

fn read(core: &Core) -> (Vec<(AppId, [f32; 3])>, BTreeSet<NodeId>) {
    let Some(state) = core.state() else { return Default::default() };
    let held = |app| state.apps.get(&app).map_or(0, |status| status.requests.held);
    let apps =
        core.view().apps().into_iter().map(|app| (app.id, [app.wanted as f32, app.ready as f32, held(app.id) as f32]));
    (apps.collect(), core.model().nodes.keys().copied().collect())
}

#[cfg(test)]
mod tests {
    use bellows_dashboard::AppSample;

    use super::*;
    use crate::telemetry::samples::find_sample;

    #[test]
    fn a_short_burst_is_visible_a_day_later_despite_a_restart_right_after_it() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let open = || History::open(&folder.path().join("history"));
        let record = |ready, rate| {
            encode(&[(AppId(1), AppSample { ready, responses: [0.0, rate, 0.0, 0.0, 0.0], ..AppSample::default() })])
        };
        let before = open();
        add_record(&before, 5_000, record(40.0, 2_400.0));
        before.save().expect("writable");
        let after = open();
        (2..=24 * 720).for_each(|tick| add_record(&after, tick * 5_000, record(1.0, 0.0)));
        let day = after.samples(Series::CoarseSamples, 0, |record| find_sample(record, AppId(1)));
        let day: Vec<_> = day.iter().map(|(at, sample)| (*at, sample.ready, sample.requests())).collect();
        assert_eq!((day.len(), day[0], day[1]), (720, (120_000, 40.0, 100.0), (240_000, 1.0, 0.0)));
    }
}
