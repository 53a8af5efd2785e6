//! Adds samples to the history while this member leads.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_types::{AppId, NodeId};

use super::Services;
use crate::history::Series;
use crate::telemetry::samples::{Sampler, encode};

pub(super) const FINE_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const COARSE_INTERVAL: Duration = Duration::from_secs(120);

pub(crate) async fn record_samples(services: Services) {
    let series = [(Series::FineSamples, FINE_INTERVAL), (Series::CoarseSamples, COARSE_INTERVAL)];
    let mut samplers = series.map(|(series, interval)| (series, interval, Sampler::default(), Instant::now()));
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
        for (series, interval, sampler, last) in
            samplers.iter_mut().filter(|(_, interval, _, last)| last.elapsed() >= *interval)
        {
            let samples = sampler.sample(&apps, std::mem::replace(last, Instant::now()).elapsed().as_secs_f32());
            if services.driver.leads() {
                services.history.add_sample(*series, services.clock.now().0, encode(&samples));
            }
            for (app, sample) in samples.into_iter().filter(|_| *interval == FINE_INTERVAL) {
                telemetry.apps.entry(app).and_modify(|counters| counters.latest = sample);
            }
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
