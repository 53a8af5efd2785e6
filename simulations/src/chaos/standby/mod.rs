//! Standby replicas in every workload: the policies that seeds draw, what the kernel does (`runtime`), and the invariants (`checks`).
//!
//! All draws come from a stream of their own, so a seed without standby runs as it did before the feature.

mod checks;
mod commands;
mod runtime;

pub(crate) use checks::QUIET_MS;
pub use runtime::wake_time;
pub(crate) use runtime::{ProcessStandby, StandbyEvent};

use bellows_types::app::{AppSpec, Autoscaling, Port, Protocol, Scale, ScalingPolicy, StandbyMode, StandbyPolicy};
use bellows_types::units::{Bytes, Millis, Permille, Resources};

use super::{ChaosOptions, SimulatedWorkload};
use crate::random::RandomStream;

/// The longest shutdown of a standby replica. It is longer than the default hold time.
pub(crate) const SLOW_STOP_MS: u64 = 14_000;

pub(crate) struct StandbyWorkload {
    pub(crate) random: RandomStream,
    command_random: RandomStream,
    /// Apps of this seed may have standby replicas.
    pub(crate) is_drawn: bool,
    /// Memory is as scarce as CPU, and standby replicas take long to shut down. So wakes end other replicas, and wait for that.
    pub(crate) is_crowded: bool,
    /// One entry for each server.
    has_swap: Vec<bool>,
    /// When a process was last launched, woken, taken out of service or ended.
    pub(crate) changed_at: u64,
}

impl StandbyWorkload {
    pub(crate) fn new(seed: u64, options: &ChaosOptions, servers: usize) -> Self {
        let mut random = RandomStream::new(seed, "standby");
        let is_scripted = options.release.is_some() || options.restore.is_some();
        let is_allowed = (options.standby || options.workload == SimulatedWorkload::Capacity) && !is_scripted;
        let is_drawn = is_allowed && random.permille(600);
        let has_swap = (0..servers).map(|_| !is_drawn || random.permille(800)).collect();
        let has_traffic = options.workload == SimulatedWorkload::Traffic;
        let is_crowded = is_drawn && has_traffic && RandomStream::new(seed, "crowded").permille(400);
        let command_random = RandomStream::new(seed, "commands");
        Self { random, command_random, is_drawn, is_crowded, has_swap, changed_at: 0 }
    }

    pub(crate) fn limit_memory(&self, capacity: Resources) -> Resources {
        if self.is_crowded { Resources { memory: Bytes(capacity.cpu.0 << 20), ..capacity } } else { capacity }
    }

    /// Call once for each app. A later change would be a release.
    pub(crate) fn allow_slow_stops(&self, spec: &mut AppSpec) {
        if self.is_crowded && !spec.ports().is_empty() {
            spec.stop_grace = Millis(SLOW_STOP_MS + 1_000);
        }
    }

    /// Replaces the standby policy of an autoscaled app. Three of ten draws remove it.
    pub(crate) fn draw_policy(&mut self, spec: &mut AppSpec) {
        let Scale::Auto(bounds) = &mut spec.scale else { return };
        if !self.is_drawn || spec.template.network.ports.is_empty() {
            return;
        }
        let has_http = spec.template.network.ports.iter().any(|port| port.protocol == Protocol::Http);
        let policy = StandbyPolicy {
            replicas: (self.random.between(1, 3) as u32).min(bounds.max),
            mode: if self.random.permille(400) { StandbyMode::Frozen } else { StandbyMode::Running },
            warm_up_path: (has_http && self.random.permille(400)).then(|| "/".to_owned()),
        };
        bounds.standby = if self.random.permille(300) { StandbyPolicy::default() } else { policy };
    }

    /// Lets an app with a fixed count keep one of its replicas in standby instead.
    pub(crate) fn with_one_in_standby(&mut self, mut spec: AppSpec) -> AppSpec {
        if let (Scale::Fixed { replicas }, true) = (&spec.scale, self.is_drawn) {
            let mode = if self.random.permille(500) { StandbyMode::Frozen } else { StandbyMode::Running };
            spec.scale = Scale::Auto(Autoscaling {
                min: replicas - self.random.below(2) as u32,
                max: *replicas,
                idle_grace: Millis(1_000),
                auto_idle_grace: false,
                spare: 0,
                policies: vec![ScalingPolicy::Cpu { target: Permille(500) }],
                up: None,
                down: None,
                standby: StandbyPolicy { replicas: 1, mode, warm_up_path: None },
                metrics: Vec::new(),
                schedule: Vec::new(),
            });
        }
        spec
    }

    /// Like [`Self::draw_policy`], for an app that may lack the port that standby needs.
    pub(crate) fn with_policy(&mut self, mut spec: AppSpec) -> AppSpec {
        if self.is_drawn && matches!(spec.scale, Scale::Auto(_)) && spec.ports().is_empty() {
            spec.template.network.ports.push(Port {
                name: "http".to_owned(),
                port: 80,
                protocol: Protocol::Http,
                proxy_protocol: false,
            });
        }
        self.draw_policy(&mut spec);
        spec
    }
}
