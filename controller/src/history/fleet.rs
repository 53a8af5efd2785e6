//! The records with the number and the cost of the node pools' servers.
//!
//! A record has the mean and the peak of the servers. If the pools have prices, the mean and the peak of their cost follow.

use bellows_dashboard::{FleetSample, MeanAndPeak};

pub(crate) fn encode_fleet(sample: FleetSample) -> Vec<u8> {
    let figures = [sample.servers].into_iter().chain(sample.hourly_cost);
    figures.flat_map(|figure| [figure.mean, figure.peak]).flat_map(f32::to_le_bytes).collect()
}

pub(crate) fn decode_fleet(record: &[u8]) -> Option<FleetSample> {
    let pairs: &[[[u8; 4]; 2]] = record.as_chunks().0.as_chunks().0;
    let mut figures = pairs
        .iter()
        .map(|[mean, peak]| MeanAndPeak { mean: f32::from_le_bytes(*mean), peak: f32::from_le_bytes(*peak) });
    Some(FleetSample { servers: figures.next()?, hourly_cost: figures.next() })
}

pub(crate) fn merge_fleet(records: &[&[u8]]) -> Vec<u8> {
    let samples = || records.iter().filter_map(|record| decode_fleet(record));
    encode_fleet(FleetSample {
        servers: merge(samples().map(|sample| sample.servers).collect()).unwrap_or_default(),
        hourly_cost: merge(samples().filter_map(|sample| sample.hourly_cost).collect()),
    })
}

fn merge(figures: Vec<MeanAndPeak>) -> Option<MeanAndPeak> {
    let peak = figures.iter().map(|figure| figure.peak).reduce(f32::max)?;
    Some(MeanAndPeak { mean: figures.iter().map(|figure| figure.mean).sum::<f32>() / figures.len() as f32, peak })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_keeps_the_total_and_the_peak_and_invents_no_cost() {
        let merged = |price: Option<f32>| {
            let records = [1.0, 7.0, 1.0].map(|servers: f32| {
                let hourly_cost = price.map(|price| (servers * price).into());
                encode_fleet(FleetSample { servers: servers.into(), hourly_cost })
            });
            decode_fleet(&merge_fleet(&records.each_ref().map(Vec::as_slice)))
        };
        let servers = MeanAndPeak { mean: 3.0, peak: 7.0 };
        let hourly_cost = Some(MeanAndPeak { mean: 1.5, peak: 3.5 });
        assert_eq!(merged(Some(0.5)), Some(FleetSample { servers, hourly_cost }));
        assert_eq!(merged(None), Some(FleetSample { servers, hourly_cost: None }));
    }
}
