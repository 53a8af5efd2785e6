//! What an app's history says about its size: the resources that a replica needs, and the replica time that scaling saves.

use bellows_types::app::bounds;
use bellows_types::{Bytes, CpuMilli, Resources};

use super::timeline::TimelinePoint;

/// Less history shows only the start of a program.
pub(super) const MIN_HISTORY_MS: u64 = 60_000;
/// A short lack of CPU only slows a replica down, so rare peaks are left out. A lack of memory ends it, so every peak counts.
const CPU_QUANTILE: f64 = 0.95;
const CPU_MARGIN: f64 = 1.15;
const MEMORY_MARGIN: f64 = 1.25;
const CPU_STEP_MILLI: u64 = 10;
const MEMORY_STEP_MIB: u64 = 16;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ResourceSuggestion {
    /// For each replica.
    pub(super) resources: Resources,
    /// What the busiest replica used, without a margin.
    pub(super) observed: Resources,
    /// The time with running replicas that it rests on.
    pub(super) history_ms: u64,
}

/// Returns `None` if replicas have run for less than [`MIN_HISTORY_MS`].
pub(super) fn suggest_resources(points: &[TimelinePoint]) -> Option<ResourceSuggestion> {
    let measured = points.iter().filter_map(|point| Some((point.usage?, point.length_ms)));
    let mut measured: Vec<_> =
        measured.filter(|(usage, _)| usage.running > 0.0 && usage.memory_of_largest > 0.0).collect();
    let history_ms = Some(measured.iter().map(|(_, length)| length).sum()).filter(|sum| *sum >= MIN_HISTORY_MS)?;
    measured.sort_by(|(a, _), (b, _)| a.cpu_of_busiest.total_cmp(&b.cpu_of_busiest));
    let mut covered_ms = 0;
    let (at_quantile, _) = measured.iter().find(|(_, length)| {
        covered_ms += length;
        covered_ms as f64 >= CPU_QUANTILE * history_ms as f64
    })?;
    let milli = (f64::from(at_quantile.cpu_of_busiest) * 1e3).round();
    let mebibytes = f64::from(measured.iter().map(|(usage, _)| usage.memory_of_largest).fold(0.0, f32::max));
    let cpu = ((milli * CPU_MARGIN).ceil() as u64).next_multiple_of(CPU_STEP_MILLI).max(bounds::CPU_MILLI.min);
    let memory = ((mebibytes * MEMORY_MARGIN).ceil() as u64).next_multiple_of(MEMORY_STEP_MIB) << 20;
    Some(ResourceSuggestion {
        resources: Resources { cpu: CpuMilli(cpu), memory: Bytes(memory) },
        observed: Resources { cpu: CpuMilli(milli as u64), memory: Bytes((mebibytes * 1_048_576.0) as u64) },
        history_ms,
    })
}

#[derive(Debug, PartialEq)]
pub(super) struct ReplicaHours {
    /// Without standby replicas.
    pub(super) used: f64,
    pub(super) peak: f64,
    /// If the peak count had run all the time.
    pub(super) at_peak: f64,
}

/// Returns `None` if no replica has run. Intervals without a record count for neither figure.
pub(super) fn replica_hours(points: &[TimelinePoint]) -> Option<ReplicaHours> {
    let (mut used, mut hours, mut peak) = (0.0, 0.0, 0.0_f64);
    for (point, usage) in points.iter().filter_map(|point| Some((point, point.usage?))) {
        let length = point.length_ms as f64 / 3.6e6;
        used += f64::from(usage.running) * length;
        hours += length;
        // The mean of a coarse point can be a rounding error above a whole number.
        peak = peak.max(point.sample.ready.max((usage.running - 0.01).ceil()).into());
    }
    (peak > 0.0).then_some(ReplicaHours { used, peak, at_peak: peak * hours })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::UsageSample;

    /// Each part has its minutes, its replicas, and the CPUs and MiB of the busiest replica.
    fn history(parts: &[(u64, f32, f32, f32)]) -> Vec<TimelinePoint> {
        let point = |&(minutes, running, cpu_of_busiest, memory_of_largest): &(u64, f32, f32, f32)| TimelinePoint {
            length_ms: minutes * 60_000,
            usage: Some(UsageSample { running, cpu_of_busiest, memory_of_largest, ..UsageSample::default() }),
            ..TimelinePoint::default()
        };
        parts.iter().map(point).collect()
    }

    #[test]
    fn the_suggestion_covers_usual_cpu_and_peak_memory() {
        let check = |what: &str, parts: &[_], expected: Option<(u64, u64, u64)>| {
            let found = suggest_resources(&history(parts));
            let found = found.map(|one| (one.resources.cpu.0, one.resources.memory.0 >> 20, one.history_ms / 60_000));
            assert_eq!(found, expected, "{what}");
        };
        check("no history", &[], None);
        check("always at zero", &[(60, 0.0, 0.0, 0.0)], None);
        check("an idle replica", &[(1, 1.0, 0.0, 0.5)], Some((10, 16, 1)));
        check("a rare peak", &[(2, 1.0, 2.0, 400.0), (98, 1.0, 0.2, 100.0)], Some((230, 512, 100)));
        check("a frequent peak", &[(10, 1.0, 2.0, 100.0), (90, 1.0, 0.2, 100.0)], Some((2_300, 128, 100)));
        check("time at zero does not count", &[(600, 0.0, 0.0, 0.0), (5, 3.0, 0.4, 50.0)], Some((460, 64, 5)));
    }

    #[test]
    fn replica_hours_stand_beside_those_of_the_peak_count() {
        let mut points = history(&[(60, 8.0, 0.0, 0.0), (120, 1.0, 0.0, 0.0), (60, 0.0, 0.0, 0.0)]);
        points.push(TimelinePoint { length_ms: 3_600_000, ..TimelinePoint::default() });
        assert_eq!(replica_hours(&points), Some(ReplicaHours { used: 10.0, peak: 8.0, at_peak: 32.0 }));
        assert_eq!(replica_hours(&points[2..]), None);
    }
}
