//! Computes the rank of each replica of an app, running or wanted.

use std::cmp::Reverse;

use bellows_types::capacity::{IN_USE_FOR, RESTS_FOR, Rank, Tier};
use bellows_types::report::StandbyState;
use bellows_types::{AppId, AppSpec, Bytes, Millis};

use crate::context::ClusterView;
use crate::state::app::AppStatus;
use crate::state::replica::Replica;
use crate::state::scaling::ScalingState;

/// A start may always take this long, because a new revision may be slower than the measured one.
const SLOW_START: Millis = Millis(30_000);

/// A test replica may fail for a passing cause, such as a database that restarts.
const TRIAL_ATTEMPTS: u32 = 3;

/// What the ranks of an app's replicas depend on.
#[derive(Clone, Copy, Debug, Default)]
pub struct AppRanks {
    pub priority: i32,
    /// The priority of the first replica: the app's own, or that of a caller.
    pub first_priority: i32,
    /// Declared by `min` or `replicas`.
    pub min: u32,
    /// Required by the load now. `spare` counts only while the app is in use.
    needed: u32,
    /// Includes what its policies have required lately, while the app is in use. Otherwise a demand that wavers around
    /// a whole number would lose a replica and take it back again and again.
    pub required: u32,
    /// The tier that the first replica has because of the app's use.
    first_tier: Option<Tier>,
    /// During a rollout or a drain, the replicas beyond the wanted count rank as those that they replace.
    last_position: u32,
    /// Of one replica.
    memory: Bytes,
}

impl AppRanks {
    /// All replicas of a removed app are surplus.
    pub fn of(view: &ClusterView<'_>, app: AppId) -> Self {
        let (Some(declared), Some(status)) = (view.model.apps.get(&app), view.state.apps.get(&app)) else {
            return Self { last_position: u32::MAX, ..Self::default() };
        };
        let wanted = view.wanted(app);
        let priority = view.model.priority_of(&declared.current.spec);
        let fixed = Self {
            priority,
            first_priority: status.callers.priority.map_or(priority, |of_caller| of_caller.max(priority)),
            min: wanted,
            needed: wanted,
            required: wanted,
            first_tier: None,
            last_position: if status.counts.outdated > 0 { wanted.max(1) } else { u32::MAX },
            memory: declared.serving().spec.resources().memory,
        };
        let Some((bounds, scaling)) = view.bounds(declared).zip(status.scaling.as_ref()) else { return fixed };
        let min = bounds.min.min(wanted);
        if is_demand_unknown(view, status, scaling) {
            return Self { min, needed: u32::MAX, required: u32::MAX, first_tier: Some(Tier::Base), ..fixed };
        }

        // An app that needs long to start again stays in use for as long. Otherwise such apps would evict each other.
        let start_time = status.start_time.filter(|_| bounds.standby.replicas == 0).unwrap_or_default();
        let in_use_for = start_time.max(IN_USE_FOR);
        let first_tier = match view.now - scaling.used_at {
            unused if unused <= in_use_for => Some(Tier::Base),
            unused if unused <= RESTS_FOR => Some(Tier::Resting),
            _ => None,
        };
        let needed = view.needed(app);
        let lately = scaling.required_lately(view.now, RESTS_FOR).min(wanted);
        match first_tier {
            Some(Tier::Base) => Self { min, needed, required: lately, first_tier, ..fixed },
            _ => Self { min, needed: 0, required: needed, first_tier, ..fixed },
        }
    }

    /// Returns the rank of the replica at this position. The first one has position 1.
    pub fn at(&self, position: u32) -> Rank {
        let position = position.clamp(1, self.last_position);
        let tier = match self.first_tier.filter(|_| position == 1) {
            _ if position <= self.min => Tier::Base,
            Some(tier) => tier,
            None if position <= self.required => {
                let above_base = u64::from(position - self.min.max(1));
                Tier::Growth(Reverse(Bytes(self.memory.0.saturating_mul(above_base))))
            }
            None => return Rank::Surplus,
        };
        Rank::Needed { priority: if position == 1 { self.first_priority } else { self.priority }, tier }
    }

    /// Returns whether the app can do without the replica at this position at the moment.
    pub fn is_unused(&self, position: u32) -> bool {
        self.at(position).is_unused() || position.min(self.last_position) > self.needed.max(self.min).max(1)
    }

    /// Returns the rank of a test replica: that of the replica which it would replace. An app at zero gets one too.
    pub fn of_trial(&self, status: &AppStatus) -> Rank {
        match status.counts.staying() {
            _ if status.trial.backoff.delay.level >= TRIAL_ATTEMPTS => Rank::Surplus,
            0 | 1 => Rank::Needed { priority: self.priority, tier: Tier::Base },
            staying => self.at(staying),
        }
    }
}

/// Returns how many replicas count as staying, although their agents still look for the capacity to wake them.
pub fn waiting_wakes(view: &ClusterView<'_>, status: &AppStatus) -> u32 {
    let standby = status.standby.replicas.iter().filter_map(|id| view.state.replicas.get(*id));
    standby.map(|one| u32::from(one.standby_state() == Some(StandbyState::WaitingForRoom))).sum()
}

fn is_demand_unknown(view: &ClusterView<'_>, status: &AppStatus, scaling: &ScalingState) -> bool {
    scaling.lacks_metric()
        || scaling.reading.incomplete
        || view.may_miss_replicas()
        || status.requests.silent_ingresses() > 0
}

/// Returns how long a start counts as under way. It may run a migration, so the time of its health checks is respected.
pub fn longest_start(status: &AppStatus, spec: &AppSpec) -> Millis {
    let usual = status.start_time.unwrap_or_default();
    (usual + usual).max(spec.template.main.health.declared_start_time()).max(SLOW_START)
}

/// Returns whether a replica that is not ready has crashed or hangs.
pub fn is_start_hopeless(view: &ClusterView<'_>, status: &AppStatus, replica: &Replica) -> bool {
    let longest = view.spec_of(&replica.origin()).map_or(SLOW_START, |spec| longest_start(status, spec));
    replica.observed.attempt > 1 || replica.observed.running_for > longest
}
