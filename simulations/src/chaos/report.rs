//! Results of simulation runs.

use super::counts::EventCounts;
use super::data::SERVERS;
use super::traffic::MAX_SERVERS;
use super::{ChaosOptions, InjectedBug, SimulatedWorkload};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Debug, Serialize)]
pub struct SeedReport {
    pub seed: u64,
    pub events: u64,
    pub virtual_ms: u64,
    /// The same for every run of a seed by the same program.
    pub log_hash: u64,
    pub failure: Option<SeedFailure>,
    /// How often each fault and each action occurred.
    pub counts: BTreeMap<&'static str, u64>,
    /// Empty unless [`super::ChaosOptions::keep_event_log`] was set.
    #[serde(rename = "diary", skip_serializing_if = "Vec::is_empty")]
    pub event_log: Vec<String>,
}

impl SeedReport {
    /// Combines two runs of one seed.
    pub(crate) fn followed_by(mut self, next: Self) -> Self {
        next.counts.into_iter().for_each(|(what, count)| *self.counts.entry(what).or_default() += count);
        self.event_log.extend(next.event_log);
        Self {
            events: self.events + next.events,
            virtual_ms: self.virtual_ms + next.virtual_ms,
            log_hash: self.log_hash.rotate_left(1) ^ next.log_hash,
            failure: self.failure.or(next.failure),
            ..self
        }
    }
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SeedFailure {
    pub seed: u64,
    /// Virtual time.
    pub at_ms: u64,
    /// Number in [`super::INVARIANTS`].
    #[serde(rename = "law")]
    pub invariant: u32,
    /// The invariant in words.
    pub rule: &'static str,
    /// What was observed.
    pub text: String,
}

/// Results of all seeds.
#[derive(Clone, Debug, Serialize)]
pub struct ChaosReport {
    pub seeds: u64,
    #[serde(rename = "planted")]
    pub injected_bug: InjectedBug,
    pub nodes: u32,
    pub events: u64,
    /// Fewest events of a seed that did not fail.
    pub events_least: u64,
    pub virtual_ms: u64,
    /// Combines the hashes of all seeds in order.
    pub log_hash: u64,
    pub failures: Vec<SeedFailure>,
    /// Sums over all seeds.
    pub counts: BTreeMap<&'static str, u64>,
}

impl ChaosReport {
    pub(crate) fn of(options: &ChaosOptions, reports: Vec<SeedReport>) -> Self {
        let mut counts = EventCounts::default();
        let mut log_hash = 0u64;
        for report in &reports {
            counts.add(&EventCounts(report.counts.clone()));
            log_hash = log_hash.rotate_left(5) ^ report.log_hash;
        }
        let whole = reports.iter().filter(|report| report.failure.is_none());
        Self {
            seeds: reports.len() as u64,
            injected_bug: options.injected_bug,
            nodes: match options.workload {
                SimulatedWorkload::Data | SimulatedWorkload::Files => SERVERS,
                SimulatedWorkload::Jobs => super::jobs::JOB_SERVERS,
                SimulatedWorkload::Traffic | SimulatedWorkload::Capacity => MAX_SERVERS,
                _ => options.nodes,
            },
            events: reports.iter().map(|report| report.events).sum(),
            events_least: whole.map(|report| report.events).min().unwrap_or(0),
            virtual_ms: reports.iter().map(|report| report.virtual_ms).sum(),
            log_hash,
            failures: reports.into_iter().filter_map(|report| report.failure).collect(),
            counts: counts.0,
        }
    }

    pub fn holds(&self) -> bool {
        self.failures.is_empty()
    }
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seeds, nodes, events) = (self.seeds, self.nodes, self.events);
        let hours = self.virtual_ms / 3_600_000;
        let minutes = self.virtual_ms / 60_000 % 60;
        writeln!(
            f,
            "{seeds} seeds, up to {nodes} nodes each, {events} events in {hours} h {minutes} min of virtual time"
        )?;
        writeln!(f, "event log hash {:016x}", self.log_hash)?;
        writeln!(f)?;
        for (what, count) in &self.counts {
            writeln!(f, "{count:>12}  {what}")?;
        }
        writeln!(f)?;
        if self.failures.is_empty() {
            return writeln!(f, "all invariants held for every seed");
        }
        writeln!(f, "{} seeds failed", self.failures.len())?;
        self.failures.iter().try_for_each(|failure| writeln!(f, "{failure}"))
    }
}

impl fmt::Display for SeedFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, millis) = (self.at_ms / 1_000, self.at_ms % 1_000);
        write!(
            f,
            "seed {} at {seconds}.{millis:03} s: invariant {} ({}): {}",
            self.seed, self.invariant, self.rule, self.text
        )
    }
}
