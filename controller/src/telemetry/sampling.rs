//! Adds samples to the history while this member leads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bellows_core::Core;
use bellows_core::view::demand::DemandRow;
use bellows_core::view::usage::AppUsage;
use bellows_dashboard::{AppSample, CLUSTER, FleetSample, SampleResolution, SignalSample, UsageSample, read_rows};
use bellows_types::{AppId, Bytes, CpuMilli, NodeId};
use tonic::Status;

use crate::history::fleet::{encode_fleet, merge_fleet};
use crate::history::usage::{SignalKey, encode_signals, encode_usage, merge_signals, merge_usage};
use crate::history::{History, Series};
use crate::services::Services;
use crate::telemetry::recent::EarlierResponses;
use crate::telemetry::samples::{Sampler, encode, find_sample, merge};

/// A burst and the starts that it causes are often over within one sample, so the demand is read more often.
const READINGS_PER_SAMPLE: u32 = 5;

/// One kind of samples, in both resolutions.
pub(crate) struct SampleKind {
    fine: Series,
    coarse: Series,
    merge: fn(&[&[u8]]) -> Vec<u8>,
}

pub(crate) const REQUESTS: SampleKind = SampleKind { fine: Series::FineSamples, coarse: Series::CoarseSamples, merge };
pub(crate) const USAGE: SampleKind =
    SampleKind { fine: Series::FineUsage, coarse: Series::CoarseUsage, merge: merge_usage };
pub(crate) const SIGNALS: SampleKind =
    SampleKind { fine: Series::FineSignals, coarse: Series::CoarseSignals, merge: merge_signals };
pub(crate) const FLEET: SampleKind =
    SampleKind { fine: Series::FineFleet, coarse: Series::CoarseFleet, merge: merge_fleet };

impl SampleKind {
    pub(crate) fn series(&self, resolution: SampleResolution) -> Series {
        match resolution {
            SampleResolution::Fine => self.fine,
            SampleResolution::Coarse => self.coarse,
        }
    }
}

pub(crate) async fn record_samples(services: Services) {
    let (mut sampler, mut last) = (Sampler::default(), Instant::now());
    loop {
        // A new leader has counted only a part of its first interval, which would look like a drop in requests.
        let mut has_led = services.driver.leads();
        let mut interval = DemandInterval::default();
        for _ in 0..READINGS_PER_SAMPLE {
            tokio::time::sleep(SampleResolution::Fine.interval() / READINGS_PER_SAMPLE).await;
            // It fails only while the controller stops or the leader changes.
            if let Ok(rows) = read_apps(&services, |core, app| core.view().demand(app)).await {
                interval.add(rows);
            }
        }
        let Ok((usage, nodes)) = read_usage(&services).await else { continue };
        let Ok(fleet) = services.driver.read(|core| FleetSample::of(&core.view().pools())).await else { continue };
        interval.apps.retain(|app, _| usage.contains_key(app));
        let mut telemetry = services.telemetry.lock();
        telemetry.apps.retain(|app, _| usage.contains_key(app));
        telemetry.servers.retain(|node, _| nodes.contains(node));
        let responses = |app| telemetry.apps.get(app).map(|one| one.responses).unwrap_or_default();
        let apps: Vec<_> = interval.apps.iter().map(|(app, one)| (*app, one.gauges(), responses(app))).collect();
        let length = std::mem::replace(&mut last, Instant::now()).elapsed();
        // After a pause of this process, another member may lead already.
        has_led &= length < 2 * SampleResolution::Fine.interval();
        let samples = sampler.sample(&apps, length.as_secs_f32());
        for (app, sample) in &samples {
            telemetry.apps.entry(*app).and_modify(|counters| counters.latest = *sample);
        }
        for (app, one) in &interval.apps {
            // An app that has never answered under this leader has no counters yet.
            if one.latest.unanswered > 0 || telemetry.apps.contains_key(app) {
                telemetry.apps.entry(*app).or_default().recent.set_unanswered(last, one.latest.unanswered);
            }
        }
        drop(telemetry);
        if has_led && services.driver.leads() {
            let now = services.clock.now().0;
            add_records(&services.history, now, &samples, &interval, &usage);
            if let Some(fleet) = fleet {
                add_record(&services.history, &FLEET, now, encode_fleet(fleet));
            }
        }
    }
}

/// `samples` has the busiest apps first. The other records keep that order when they cannot hold all.
fn add_records(
    history: &History,
    now_unix_ms: u64,
    samples: &[(AppId, AppSample)],
    interval: &DemandInterval,
    usage: &BTreeMap<AppId, AppUsage>,
) {
    let apps = || samples.iter().map(|(app, _)| *app);
    let of_apps: Vec<_> = apps().filter_map(|app| Some((app, interval.usage(app, usage.get(&app)?)))).collect();
    let total = of_apps.iter().fold(UsageSample::default(), |sum, (_, one)| UsageSample {
        starting: sum.starting + one.starting,
        standby: sum.standby + one.standby,
        running: sum.running + one.running,
        cpu_used: sum.cpu_used + one.cpu_used,
        cpu_reserved: sum.cpu_reserved + one.cpu_reserved,
        memory_used: sum.memory_used + one.memory_used,
        memory_reserved: sum.memory_reserved + one.memory_reserved,
        ..sum
    });
    add_record(history, &USAGE, now_unix_ms, encode_usage([(CLUSTER, total)].into_iter().chain(of_apps)));
    add_record(history, &SIGNALS, now_unix_ms, encode_signals(apps().flat_map(|app| interval.signals(app))));
    // Last, because a chart shows a time when it has this record.
    add_record(history, &REQUESTS, now_unix_ms, encode(samples));
}

/// Also merges each finished interval into a coarse record. All members have the fine records, so a new leader leaves no gap.
fn add_record(history: &History, kind: &SampleKind, now_unix_ms: u64, record: Vec<u8>) {
    history.add_sample(kind.fine, now_unix_ms, record);
    let interval = SampleResolution::Coarse.interval().as_millis() as u64;
    let merged_until = history.samples(kind.coarse, 0, |_| Some(())).last().map_or(0, |(end, ())| *end);
    let fine = history.samples(kind.fine, merged_until + 1, |record| Some(record.to_vec()));
    for part in fine.chunk_by(|a, b| a.0.div_ceil(interval) == b.0.div_ceil(interval)) {
        let end = part[0].0.next_multiple_of(interval);
        if end <= now_unix_ms {
            let records: Vec<&[u8]> = part.iter().map(|(_, record)| &**record).collect();
            history.add_sample(kind.coarse, end, (kind.merge)(&records));
        }
    }
}

/// Returns the app's responses of the last day, also those under earlier leaders. Fine samples are used as far as they reach.
pub(crate) fn earlier_responses(
    history: &History,
    app: AppId,
    latency_ms: fn(&AppSample) -> f32,
) -> Vec<EarlierResponses> {
    let [fine, coarse] = [SampleResolution::Fine, SampleResolution::Coarse].map(|resolution| {
        history.samples(REQUESTS.series(resolution), 0, |record| {
            let sample = find_sample(record, app)?;
            Some(EarlierResponses {
                latency_ms: latency_ms(&sample),
                // Time-outs must not become the usual latency.
                count: (sample.requests() - sample.responses[4]) * resolution.interval().as_secs_f32(),
            })
        })
    });
    let fine_since = fine.first().map_or(u64::MAX, |(at, _)| *at);
    coarse.into_iter().filter(|(at, _)| *at < fine_since).chain(fine).map(|(_, responses)| responses).collect()
}

async fn read_apps<T: Send + 'static>(
    services: &Services,
    read: fn(&Core, AppId) -> Option<T>,
) -> Result<Vec<(AppId, T)>, Status> {
    let declared = |core: &Core| Ok(core.model().declared_apps().map(|app| app.id).collect());
    read_rows(&services.driver, declared, move |core, app| Some((app, read(core, app)?))).await
}

/// Also returns the nodes. A follower has neither.
async fn read_usage(services: &Services) -> Result<(BTreeMap<AppId, AppUsage>, BTreeSet<NodeId>), Status> {
    let usage = read_apps(services, |core, app| core.view().usage(app)).await?;
    let nodes =
        services.driver.read(|core| if core.view().leads() { core.view().node_ids() } else { Vec::new() }).await?;
    Ok((usage.into_iter().collect(), nodes.into_iter().collect()))
}

/// The readings since the previous sample.
#[derive(Default)]
struct DemandInterval {
    readings: u32,
    apps: BTreeMap<AppId, DemandPeaks>,
}

#[derive(Default)]
struct DemandPeaks {
    latest: DemandRow,
    starting: u32,
    held: u64,
    running_sum: u64,
    signals: BTreeMap<SignalKey, SignalSample>,
}

impl DemandPeaks {
    fn gauges(&self) -> [f32; 3] {
        [self.latest.wanted as f32, self.latest.ready as f32, self.held as f32]
    }
}

impl DemandInterval {
    fn add(&mut self, rows: Vec<(AppId, DemandRow)>) {
        self.readings += 1;
        for (app, row) in rows {
            let peaks = self.apps.entry(app).or_default();
            peaks.starting = peaks.starting.max(row.starting);
            peaks.held = peaks.held.max(row.held);
            peaks.running_sum += u64::from(row.running);
            for signal in &row.signals {
                let sample = SignalSample::from(signal);
                let peak = peaks.signals.entry((&signal.signal).into()).or_insert(sample);
                *peak = peak.peak(sample);
            }
            peaks.latest = row;
        }
    }

    fn usage(&self, app: AppId, usage: &AppUsage) -> UsageSample {
        let Some(peaks) = self.apps.get(&app) else { return UsageSample::default() };
        let cpus = |cpu: CpuMilli| cpu.0 as f32 / 1e3;
        let mebibytes = |memory: Bytes| memory.0 as f32 / 1_048_576.0;
        UsageSample {
            starting: peaks.starting as f32,
            standby: peaks.latest.standby as f32,
            running: peaks.running_sum as f32 / self.readings as f32,
            max: peaks.latest.max.unwrap_or(0) as f32,
            cpu_used: cpus(usage.used.cpu),
            cpu_reserved: cpus(usage.reserved.cpu),
            cpu_of_busiest: cpus(usage.largest.cpu),
            memory_used: mebibytes(usage.used.memory),
            memory_reserved: mebibytes(usage.reserved.memory),
            memory_of_largest: mebibytes(usage.largest.memory),
        }
    }

    fn signals(&self, app: AppId) -> impl Iterator<Item = ((AppId, SignalKey), SignalSample)> {
        let signals = self.apps.get(&app).into_iter().flat_map(|peaks| &peaks.signals);
        signals.map(move |(key, sample)| ((app, *key), *sample))
    }
}

#[cfg(test)]
mod tests {
    use bellows_core::view::demand::{ScalingSignal, SignalRow};

    use super::*;

    #[test]
    fn a_short_burst_is_visible_a_day_later_despite_a_restart_right_after_it() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let open = || History::open(&folder.path().join("history"));
        let record = |ready, rate| {
            encode(&[(AppId(1), AppSample { ready, responses: [0.0, rate, 0.0, 0.0, 0.0], ..AppSample::default() })])
        };
        let before = open();
        add_record(&before, &REQUESTS, 5_000, record(40.0, 2_400.0));
        before.save().expect("writable");
        let after = open();
        (2..=24 * 720).for_each(|tick| add_record(&after, &REQUESTS, tick * 5_000, record(1.0, 0.0)));
        let day = after.samples(Series::CoarseSamples, 0, |record| find_sample(record, AppId(1)));
        let day: Vec<_> = day.iter().map(|(at, sample)| (*at, sample.ready, sample.requests())).collect();
        assert_eq!((day.len(), day[0], day[1]), (720, (120_000, 40.0, 100.0), (240_000, 1.0, 0.0)));
        assert_eq!(
            earlier_responses(&after, AppId(1), |one| one.p50_ms).iter().map(|one| one.count).sum::<f32>(),
            12_000.0
        );
    }

    #[test]
    fn a_burst_between_two_samples_shows_in_the_signal_and_the_starting_replicas() {
        let mut interval = DemandInterval::default();
        for (running, starting, value) in [(1, 0, 2_000), (6, 5, 24_000), (6, 0, 0), (6, 0, 0), (6, 0, 1_000)] {
            let signals = vec![SignalRow { signal: ScalingSignal::Concurrency, value: Some(value), target: 4_000 }];
            interval.add(vec![(AppId(1), DemandRow { running, starting, signals, ..DemandRow::default() })]);
        }
        let usage = interval.usage(AppId(1), &AppUsage::default());
        assert_eq!((usage.starting, usage.running), (5.0, 5.0));
        let signals: Vec<_> = interval.signals(AppId(1)).map(|(_, sample)| sample).collect();
        assert_eq!(signals, [SignalSample { value: Some(24.0), target: 4.0 }]);
    }
}
