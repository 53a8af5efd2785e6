//! Turns what an app has used into fields for its file.
//!
//! `cpu` and `memory` are also limits unless the file says more. Samples miss short peaks, so a suggestion never lowers a limit.

use bellows_core::view::demand::ScalingSignal;
use bellows_types::app::ReplicaLimits;
use bellows_types::{Bytes, Resources};
use maud::{Markup, html};

use super::parts::{bytes, cores, duration};
use super::sizing::ResourceSuggestion;
use super::timeline::DAY_MS;

pub(super) struct CurrentResources<'a> {
    pub(super) declared: Resources,
    pub(super) limits: &'a ReplicaLimits,
    pub(super) signals: &'a [ScalingSignal],
    /// A process was recently killed for lack of memory.
    pub(super) lacks_memory: bool,
}

impl CurrentResources<'_> {
    pub(super) fn advice(&self, suggested: &ResourceSuggestion) -> Markup {
        html! {
            p { strong { "Suggested " } code { "resources: {" (self.fields(suggested.resources)) "}" } }
            p.quiet {
                "Each replica reserves " (cores(self.declared.cpu.0)) " and " (bytes(self.declared.memory.0)) ". The busiest one used up to "
                (cores(suggested.observed.cpu.0)) " for 95 % of the time, and at most " (bytes(suggested.observed.memory.0)) ". "
                @if self.signals.contains(&ScalingSignal::Cpu) {
                    "The CPU stays, because the policy's target is a share of it. "
                } @else if self.limits.no_cpu_limit {
                    "It has no CPU limit now, so add " code { "cpu: " (suggested.resources.cpu) } " only with a generous " code { "cpu_limit" } ". "
                }
                @if self.lacks_memory {
                    "The memory limit is doubled, because a process was killed at it. "
                } @else if self.signals.contains(&ScalingSignal::Memory) {
                    "The memory is not lowered, because the policy's target is a share of it. "
                }
                "This rests on " (duration(suggested.history_ms)) " of history"
                @if suggested.history_ms < DAY_MS / 2 { ", which may miss the day's peak" } "."
            }
        }
    }

    /// A policy keeps the use at its target share of whatever is declared. A suggestion from that use would fall each time it is followed.
    fn fields(&self, needed: Resources) -> String {
        let Self { declared, limits, signals, lacks_memory } = *self;
        let cpu = if signals.contains(&ScalingSignal::Cpu) { declared.cpu } else { needed.cpu };
        let cpu_limit = limits.cpu_limit.unwrap_or(declared.cpu);
        let keeps_memory = lacks_memory || signals.contains(&ScalingSignal::Memory);
        let memory = if keeps_memory { declared.memory.max(needed.memory) } else { needed.memory };
        let memory_limit = Bytes(limits.memory_limit.unwrap_or(declared.memory).0 * if lacks_memory { 2 } else { 1 });
        let mebibytes = |size: Bytes| size.0.div_ceil(1 << 20);
        let fields = [
            (!limits.no_cpu_limit).then(|| format!("cpu: {cpu}")),
            (!limits.no_cpu_limit && cpu_limit > cpu).then(|| format!("cpu_limit: {cpu_limit}")),
            Some(format!("memory: {}Mi", mebibytes(memory))),
            (memory_limit > memory).then(|| format!("memory_limit: {}Mi", mebibytes(memory_limit))),
        ];
        fields.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use bellows_types::CpuMilli;

    use super::*;

    #[test]
    fn a_suggestion_lowers_no_limit() {
        let size = |cpu, mebibytes: u64| Resources { cpu: CpuMilli(cpu), memory: Bytes(mebibytes << 20) };
        let strict = CurrentResources {
            declared: size(100, 64),
            limits: &ReplicaLimits::default(),
            signals: &[],
            lacks_memory: false,
        };
        assert_eq!(strict.fields(size(10, 48)), "cpu: 10m, cpu_limit: 100m, memory: 48Mi, memory_limit: 64Mi");
        assert_eq!(strict.fields(size(120, 80)), "cpu: 120m, memory: 80Mi");
        let limits = &ReplicaLimits { no_cpu_limit: true, memory_limit: Some(Bytes(512 << 20)), ..Default::default() };
        assert_eq!(CurrentResources { limits, ..strict }.fields(size(10, 48)), "memory: 48Mi, memory_limit: 512Mi");
        let killed = CurrentResources { signals: &[ScalingSignal::Cpu], lacks_memory: true, ..strict };
        assert_eq!(killed.fields(size(10, 48)), "cpu: 100m, memory: 64Mi, memory_limit: 128Mi");
    }
}
