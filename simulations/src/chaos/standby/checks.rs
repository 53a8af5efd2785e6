//! The invariants of standby that need no requests. `traffic::checks::standby` has the others.

use bellows_agent_core as agent;
use bellows_core::effect::Order;
use bellows_core::model::Model;
use bellows_types::app::Scale;
use bellows_types::report::{StandbyState, memory_pressure_threshold};

use super::ProcessStandby;
use crate::chaos::event::{Attempt, ControllerIndex, ServerIndex};
use crate::chaos::runtime::SimulatedProcess;
use crate::chaos::simulation::Simulation;

/// A run ends when no replica has changed for this long. It is longer than any delay of a background start.
pub(crate) const QUIET_MS: u64 = 40_000;

impl Simulation {
    pub(crate) fn standby_of(&self, server: ServerIndex, attempt: Attempt) -> ProcessStandby {
        self.servers[server].runtime.processes.get(&attempt).map(|process| process.standby).unwrap_or_default()
    }

    /// Returns whether the agent has the replica as a standby replica, also before its first effect.
    pub(crate) fn is_standby_for_agent(&self, server: ServerIndex, replica: agent::ReplicaId) -> bool {
        self.standby_state(server, replica).is_some_and(|state| state != StandbyState::Awake)
    }

    pub(crate) fn standby_state(&self, server: ServerIndex, replica: agent::ReplicaId) -> Option<StandbyState> {
        let known = &self.servers[server];
        let core = known.agent.as_ref().filter(|_| self.standby.is_drawn)?;
        let report = core.inventory(known.clock(self.now)).into_iter().find(|report| report.id == replica);
        Some(report?.standby?.state)
    }

    pub(crate) fn waits_for_room(&self, server: ServerIndex, replica: agent::ReplicaId) -> bool {
        matches!(
            self.standby_state(server, replica),
            Some(StandbyState::WaitingForRoom | StandbyState::WaitingForStops)
        )
    }

    pub(super) fn check_wake(&mut self, server: ServerIndex, attempt: Attempt, before: ProcessStandby) {
        self.note_borrower_without_leader(server, attempt.0);
        let known = &self.servers[server];
        let (reserved, capacity) = (known.runtime.reserved_without_borrowed_cpu(), known.capacity);
        // Without swap, a replica keeps its memory in standby, so its wake takes none.
        let takes_memory =
            |one: &&SimulatedProcess| before.swapped.is_some_and(|was| was.settled < one.resources.memory);
        if let Some(app) = known.runtime.processes.get(&attempt).filter(takes_memory).map(|one| one.app) {
            self.check_beside_bookings(server, app, agent::Bytes(0));
        }
        self.invariants.require(reserved.fits(&capacity), 50, || {
            format!("server {server} has {capacity:?}, and needs {reserved:?} after the wake of {}", attempt.0)
        });
        self.check_woken_program(attempt, before);
    }

    pub(crate) fn check_health_check(&mut self, server: ServerIndex, attempt: Attempt) {
        let is_asleep = self.standby_of(server, attempt).asleep_since.is_some();
        self.invariants.require(!is_asleep, 52, || format!("{} gets a health check in standby", attempt.0));
    }

    /// Call after the agent has got this reading.
    pub(crate) fn check_memory_pressure(&mut self, server: ServerIndex, load: &agent::NodeUsage) {
        let known = &self.servers[server];
        let is_short = load.age.0 == 0 && load.used.memory > memory_pressure_threshold(known.capacity.memory);
        let Some(core) = known.agent.as_ref().filter(|_| is_short && !self.standby.has_swap[server]) else { return };
        let reports = core.inventory(known.clock(self.now));
        let state =
            |report: &agent::ReplicaReport| report.standby.as_ref().map_or(StandbyState::Awake, |one| one.state);
        let running = |wanted| {
            reports.iter().filter(move |one| one.lifecycle == agent::Lifecycle::Running && state(one) == wanted)
        };
        let is_freeing = core.stopping_count() > 0 || running(StandbyState::SwappingOut).next().is_some();
        let kept = running(StandbyState::SwappedOut).find(|one| matches!(one.activity, agent::Activity::Idle { .. }));
        let Some((kept, serving)) = kept.zip(running(StandbyState::Awake).next()) else { return };
        self.invariants.require(is_freeing, 58, || {
            format!("server {server} uses {}, and keeps {} beside {}", load.used.memory, kept.id, serving.id)
        });
    }

    pub(crate) fn check_wake_order(&mut self, leader: ControllerIndex, order: &Order) {
        let mut processes = self.servers.iter().flat_map(|server| &server.runtime.processes);
        let process = processes.find(|((replica, _), _)| *replica == order.replica).map(|(_, process)| process);
        let is_outdated = process.is_some_and(|one| self.is_outdated(self.controllers[leader].core.model(), one));
        // The same order also carries new settings to a replica that is awake.
        // After a restore, a release with a volume that the backup lacks goes on serving.
        let is_from_before_restore =
            order.replica.fence.incarnation != self.controllers[leader].core.model().incarnation;
        let has_volume =
            process.and_then(|one| self.specs.get(&one.spec)).is_some_and(|spec| !spec.volumes().is_empty());
        let holds = !is_outdated || order.reason.code != "woken" || (is_from_before_restore && has_volume);
        self.invariants.require(holds, 53, || format!("the leader wakes {}, which is outdated", order.replica));
    }

    /// The releases of the workloads change the image or the environment.
    pub(crate) fn is_outdated(&self, model: &Model, process: &SimulatedProcess) -> bool {
        let Some((own, app)) = self.specs.get(&process.spec).zip(model.apps.get(&process.app)) else { return false };
        let serving = &app.serving().spec;
        (&own.template.main.image_digest, &own.template.main.env)
            != (&serving.template.main.image_digest, &serving.template.main.env)
    }

    /// Returns why the standby of some app is not as declared, or has not come to rest.
    pub(crate) fn unsettled_standby(&self, leader: ControllerIndex) -> Option<String> {
        if !self.standby.is_drawn {
            return None;
        }
        let model = self.controllers[leader].core.model();
        let wrong = model.apps.values().find_map(|app| self.unfilled_standby(model, app));
        let changed_at = self.standby.changed_at;
        wrong.or_else(|| (self.now < changed_at + QUIET_MS).then(|| format!("a replica has changed at {changed_at}")))
    }

    fn unfilled_standby(&self, model: &Model, app: &bellows_core::model::App) -> Option<String> {
        let spec = &app.current.spec;
        let Scale::Auto(bounds) = &spec.scale else { return None };
        let all = self.servers.iter().flat_map(|server| server.runtime.processes.values());
        let (kept, awake): (Vec<_>, Vec<_>) =
            all.filter(|one| one.app == app.id).partition(|one| one.standby.is_out_of_service());
        let is_frozen = bounds.standby.mode == bellows_types::app::StandbyMode::Frozen;
        let is_wrong = |one: &&&SimulatedProcess| {
            one.standby.swapped.is_none() || one.standby.is_frozen != is_frozen || self.is_outdated(model, one)
        };
        if let Some(wrong) = kept.iter().find(is_wrong) {
            return Some(format!("{} keeps {wrong:?} in standby", spec.name));
        }
        let target = (bounds.standby.replicas as usize).min((bounds.max as usize).saturating_sub(awake.len()));
        let has_room = spec.volumes().is_empty()
            && !model.access.quotas.contains_key(&spec.tenant)
            && (0..self.servers.len()).any(|server| self.has_ample_room(model, server, spec.resources()));
        let is_filled = kept.len() == target || (kept.len() < target && !has_room);
        (!is_filled).then(|| format!("{} has {} of {target} replicas in standby", spec.name, kept.len()))
    }

    /// Leaves a margin, because placement also counts allowances, and avoids nodes whose measured use is high.
    fn has_ample_room(&self, model: &Model, server: ServerIndex, needed: agent::Resources) -> bool {
        let known = &self.servers[server];
        let node = known.node.and_then(|node| model.nodes.get(&node)).filter(|_| !known.removed);
        let is_active = node.is_some_and(|node| node.state == bellows_core::model::command::NodeState::Active);
        let taken = known.runtime.reserved() + known.runtime.used(self.now);
        is_active && (taken + needed + needed).fits(&known.capacity)
    }
}
