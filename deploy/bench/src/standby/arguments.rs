//! The flags of the benchmark of standby replicas.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bellows_appfile::units;
use clap::{Args, ValueEnum, value_parser};

use super::programs::MeasuredProgram;

#[derive(Args, Debug)]
pub struct StandbyBenchArgs {
    /// Run only these parts [default: all but cold]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "PART")]
    only: Vec<StandbyPart>,
    /// Programs to measure
    #[arg(long, value_enum, value_delimiter = ',', value_name = "APP", default_value = "node,django,tomcat,jvm")]
    apps: Vec<MeasuredProgram>,
    /// Keep the built images in this folder, and use those that are there
    #[arg(long, value_name = "FOLDER")]
    pub image_cache: Option<PathBuf>,
    /// Add a swap file in /var/tmp for this run; 8Gi is enough for all parts. It is not encrypted, and other processes may use it too
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    pub add_swap: Option<u64>,
    /// Number of wakes of each app in each mode. Below 100, the p99 is the slowest one
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u32).range(1..=1_000))]
    pub rounds: u32,
    /// Number of cold starts, of requests for a page not seen before, and of rounds in the part `together`
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..=100))]
    pub starts: u32,
    /// Time in standby before the memory is read
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = units::duration_ms)]
    pub standby_time: u64,
    /// Number of requests at the same time in the parts `together` and `many`
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=20))]
    pub at_once: u32,
    /// Number of bursts
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=100))]
    pub bursts: u32,
    /// Length of a burst; the pause after it is twice as long
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(2..=60))]
    pub burst_seconds: u32,
    /// Number of apps in the part `many`
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000))]
    pub many: u32,
    /// Number of those apps for which the node has memory while they are awake
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(2..=1_000))]
    pub room: u32,
    /// Number of requests to those apps
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=10_000))]
    pub requests: u32,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyPart {
    /// Time to the first byte from zero and awake; `wake` includes it
    Cold,
    /// Time to the first byte from standby and frozen
    Wake,
    /// Memory awake, in standby and frozen
    Memory,
    /// Ten replicas that wake at once, beside ten cold starts; not for `jvm`
    Together,
    /// Late requests in bursts to an app that starts in 5 s, beside no standby
    Bursts,
    /// Many frozen apps on a small node: Django, or without it the first of --apps
    Many,
}

impl StandbyBenchArgs {
    pub fn includes(&self, part: StandbyPart) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }

    /// Returns the programs of all parts but `bursts` and `many`, each once.
    pub fn programs(&self) -> Vec<MeasuredProgram> {
        let parts = [StandbyPart::Cold, StandbyPart::Wake, StandbyPart::Memory, StandbyPart::Together];
        if !parts.into_iter().any(|part| self.includes(part)) {
            return Vec::new();
        }
        self.apps.iter().copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the program of the part `many`, if that runs.
    pub fn program_of_many(&self) -> Option<MeasuredProgram> {
        let django = self.apps.iter().find(|program| **program == MeasuredProgram::Django);
        django.or(self.apps.first()).copied().filter(|_| self.includes(StandbyPart::Many))
    }
}
