//! Computes how many replicas one policy requires. The largest policy of an app wins.

use crate::state::replica::ReplicaCounts;
use crate::state::scaling::{PolicyResult, ScalingDemand};
use bellows_types::app::{Autoscaling, ScalingPolicy};
use bellows_types::units::{Bytes, CpuMilli, Permille, Resources};

/// `used`: the CPU or memory that counts for this policy. `calculation`: how `demand.concurrent` came about, unless it is the open requests.
pub fn evaluate(
    policy: &ScalingPolicy,
    (demand, calculation): (&ScalingDemand, Option<&str>),
    used: u64,
    declared: &Resources,
) -> PolicyResult {
    match policy {
        ScalingPolicy::Cpu { target } => {
            let (used, declared) = (CpuMilli(used), declared.cpu);
            let required = by_usage(used.0, declared.0, target.0);
            PolicyResult { required, text: format!("cpu: {used} used / ({declared} declared x {target}) = {required}") }
        }
        ScalingPolicy::Memory { target } => {
            let (used, declared) = (Bytes(used), declared.memory);
            let required = by_usage(used.0, declared.0, target.0);
            let text = format!(
                "memory: {used} in replicas that are busy or above the target / ({declared} declared x {target}) = {required}"
            );
            PolicyResult { required, text }
        }
        ScalingPolicy::Concurrency { target } => {
            let ScalingDemand { in_flight, held, concurrent, .. } = *demand;
            let required = replicas_for(concurrent, *target);
            let text = match calculation {
                Some(how) => format!(
                    "concurrency: {concurrent} at once ({how}; now {in_flight} in flight + {held} queued) / {target} = {required}"
                ),
                None => format!("concurrency: ({in_flight} in flight + {held} queued) / {target} = {required}"),
            };
            PolicyResult { required, text }
        }
        ScalingPolicy::RequestsPerSecond { target } => {
            let rate = demand.per_second;
            let required = replicas_for(rate, *target);
            PolicyResult { required, text: format!("requests: {rate} per second / {target} = {required}") }
        }
    }
}

/// An idle worker uses a little CPU to poll its queue. That must not keep an app from zero that a metric or a schedule starts again.
pub fn without_last_replica(policy: &ScalingPolicy, bounds: &Autoscaling, result: PolicyResult) -> PolicyResult {
    if result.required != 1 || bounds.min > 0 || policy.counts_requests() || !bounds.has_metrics_or_schedule() {
        return result;
    }
    PolicyResult { required: 0, text: format!("{}, which does not keep the last replica", result.text) }
}

/// Returns the CPU that the app's work needs. A replica that started a moment ago counts at most as much as the others on average, and
/// at most as its target while there are no others: programs need more CPU while they start than their requests explain.
///
/// Just after a start, the others' use is from before they shared the load. The new ones then cannot raise the count above `wanted`.
pub fn cpu_load(counts: &ReplicaCounts, declared: CpuMilli, target: Permille, wanted: u32) -> CpuMilli {
    let warm = counts.used_cpu - counts.warming_cpu;
    let others = u64::from(counts.measured - counts.warming);
    let each = warm.0.checked_div(others).unwrap_or(declared.0 * u64::from(target.0) / 1_000);
    let load = warm + counts.warming_cpu.min(CpuMilli(each * u64::from(counts.warming)));
    let of_wanted = CpuMilli(declared.0 * u64::from(target.0) / 1_000 * u64::from(wanted));
    if counts.just_started > 0 { load.min(warm.max(of_wanted)) } else { load }
}

pub(super) fn replicas_for(demand: u64, target: u32) -> u32 {
    u32::try_from(demand.div_ceil(u64::from(target.max(1)))).unwrap_or(u32::MAX)
}

/// Returns how many replicas would each use the target share of what they declare.
fn by_usage(used: u64, declared: u64, target_permille: u32) -> u32 {
    let per_replica = u128::from(declared) * u128::from(target_permille);
    u32::try_from((u128::from(used) * 1_000).div_ceil(per_replica.max(1))).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_does_not_count_as_load() {
        let counts = |measured, used, warming, warming_cpu| ReplicaCounts {
            measured,
            used_cpu: CpuMilli(used),
            warming,
            warming_cpu: CpuMilli(warming_cpu),
            ..ReplicaCounts::default()
        };
        // Of 100m declared, with a target of 50%.
        let cases = [
            ("the first replica starts", counts(1, 100, 1, 100), 50),
            ("the first replica starts without load", counts(1, 10, 1, 10), 10),
            ("it runs", counts(1, 100, 0, 0), 100),
            ("a second one starts beside it", counts(2, 190, 1, 100), 180),
            ("all were replaced at once", counts(3, 300, 3, 300), 150),
            ("four have just started", ReplicaCounts { just_started: 4, ..counts(5, 1_100, 4, 800) }, 300),
        ];
        for (what, counts, expected) in cases {
            assert_eq!(cpu_load(&counts, CpuMilli(100), Permille(500), counts.measured), CpuMilli(expected), "{what}");
        }
    }
}
