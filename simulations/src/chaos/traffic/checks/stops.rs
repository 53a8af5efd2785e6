//! Checks of a replica that is retired or stopped.

use bellows_core::effect::{Order, OrderAction};
use bellows_types::report::{Lifecycle, ReplicaReport};

use crate::chaos::event::Attempt;
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::apps::WorkKind;
use crate::chaos::traffic::programs::RunningProgram;
use crate::chaos::traffic::{AppIndex, QUOTA_TENANT, TrafficEvent};

/// The leader learns of a request within this time, and an agent of an order.
const MESSAGE_MS: u64 = 200;
/// An agent holds the stop signal back for this long after a worker has polled its queue.
const AFTER_POLL_MS: u64 = 300;
/// The leader learns of a busy mark with the next heartbeat at the latest.
const HEARTBEAT_MS: u64 = 1_500;
const SHORTEST_AUTO_GRACE_MS: u64 = 5_000;
/// The longest time between SIGTERM and SIGKILL for a worker whose room another app needs.
const GRACE_FOR_ROOM_MS: u64 = 45_000;
/// Reason codes of releases and drains.
const REPLACED: [&str; 2] = ["outdated", "drained"];

impl Simulation {
    pub(crate) fn check_retirement(&mut self, order: &Order) {
        let attempts = (order.replica, 0)..=(order.replica, u32::MAX);
        let is_past =
            self.traffic.programs.range(attempts.clone()).any(|(_, one)| self.is_past_drain_deadline(one.server));
        let Some((_, running)) = self.traffic.programs.range_mut(attempts).next() else {
            if matches!(order.action, OrderAction::Stop { .. } | OrderAction::StopAfterJob { .. }) {
                self.traffic.stopped_before_start.insert(order.replica, (self.now, order.reason.code.clone()));
            }
            return;
        };
        running.is_past_drain_deadline |= is_past;
        match order.action {
            OrderAction::Start { .. } | OrderAction::HoldFiles(_) => {}
            OrderAction::Unpark => running.retired = None,
            OrderAction::Wake(_) => {
                running.retired = None;
                self.traffic.apps[running.app].record.capacity.wake_ordered_at = Some(self.now);
            }
            OrderAction::Standby(_) => {
                running.retired = None;
                running.standby_ordered_at = Some(self.now);
            }
            _ if running.retired.is_some() => {}
            _ => {
                running.retired = Some((self.now, order.reason.code.clone()));
                running.evicted_for = None;
                if order.reason.code == "room" {
                    self.traffic.evicted_at = self.now;
                }
                let app = running.app;
                self.event_log.note(self.now, "replica of an app is retired", app as u64, order.replica.counter);
                let enters_standby = running.standby_ordered_at.is_some_and(|at| self.now <= at + MESSAGE_MS);
                if order.reason.code == "scale_down" && !running.standby.is_out_of_service() && !enters_standby {
                    // After the other orders of this step, which may unpark a replica instead.
                    self.traffic_at(self.now, TrafficEvent::CheckScaleDown { app });
                }
            }
        }
    }

    /// An order that has not arrived is lost with its session.
    pub(crate) fn forget_lost_retirements(&mut self, inventory: &[ReplicaReport]) {
        for report in inventory.iter().filter(|report| !report.parked && report.lifecycle == Lifecycle::Running) {
            if let Some(running) = self.traffic.programs.get_mut(&(report.id, report.attempt)) {
                running.retired = None;
            }
        }
    }

    pub(in crate::chaos::traffic) fn check_scale_down(&mut self, index: AppIndex) {
        let app = &self.traffic.apps[index];
        // A quota caps the count at once.
        let has_quota = self.has_capacity_workload() && self.options.accounts && app.spec.tenant == QUOTA_TENANT;
        let Some(bounds) = app.bounds().filter(|_| !app.record.was_changed && !has_quota) else { return };
        let (now, grace) =
            (self.now, if bounds.auto_idle_grace { SHORTEST_AUTO_GRACE_MS } else { bounds.idle_grace.0 });
        // The same step may take another replica for its room, which the idle grace does not prevent.
        let stays = |one: &RunningProgram| one.retired.as_ref().is_none_or(|(at, code)| *at == now && code == "room");
        let left = self.traffic.programs_of(index).filter(|(_, running)| stays(running)).count();
        // A replica is also retired in exchange for a busy one, or because two starts have crossed.
        if left >= app.record.serving.min(bounds.max as usize) {
            return;
        }
        let is_known = |at: &&u64| **at + MESSAGE_MS <= now && self.is_undisturbed(**at);
        let used = app.record.arrivals.iter().rfind(is_known).copied().filter(|at| left == 0 && now < at + grace);
        // A replica that has waited for room is younger than the demand for it.
        let has_waited = app.record.capacity.lacked_room_at + HEARTBEAT_MS >= app.record.last_growth;
        let is_early = now + HEARTBEAT_MS < app.record.last_growth + grace && !has_waited;
        let age = now - app.record.last_growth;
        let overloaded = app.record.overloaded_since.filter(|since| since + 2 * HEARTBEAT_MS <= now);
        self.require_of_app(used.is_none(), 38, index, || format!("it goes to zero, and had a request at {used:?}"));
        self.require_of_app(!is_early, 39, index, || format!("it shrinks {age} ms after it has grown"));
        self.require_of_app(overloaded.is_none(), 40, index, || format!("it shrinks, overloaded since {overloaded:?}"));
    }

    pub(in crate::chaos::traffic) fn check_stop_signal(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt).filter(|running| running.holds_mark()) else { return };
        let is_known = running.job_since.is_some_and(|since| since + HEARTBEAT_MS <= self.now);
        let by_autoscaler = running.retired.as_ref().is_some_and(|(_, code)| code == "scale_down" || code == "room");
        // The release also takes over a replica that was retired during the trial.
        let app = &self.traffic.apps[running.app];
        let is_released = app.record.released_at.is_some_and(|at| at + app.spec.drain_deadline.0 <= self.now);
        let has_had_time =
            running.retired.as_ref().is_some_and(|(since, _)| since + app.spec.drain_deadline.0 <= self.now);
        let holds = !is_known
            || !by_autoscaler
            || running.is_past_drain_deadline
            || (running.is_preempted && has_had_time)
            || (is_released && app.record.was_changed);
        self.require_of_app(holds, 41, running.app, || format!("{} is stopped with its busy mark", attempt.0));
    }

    pub(in crate::chaos::traffic) fn check_new_job(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt) else { return };
        let Some((since, code)) = running.retired.clone() else { return };
        let signal_at = since + MESSAGE_MS + if running.polls_queue() { AFTER_POLL_MS } else { 0 };
        let is_late = REPLACED.contains(&code.as_str()) && signal_at <= self.now && self.is_undisturbed(since);
        self.require_of_app(!is_late, 42, running.app, || format!("{} takes a job, retired at {since}", attempt.0));
    }

    pub(in crate::chaos::traffic) fn check_killed(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt).filter(|running| running.job_since.is_some()) else {
            return;
        };
        let Some((since, code)) = running.retired.clone() else { return };
        let spec = &self.traffic.apps[running.app].spec;
        let is_worker = matches!(running.program.work, WorkKind::Jobs { .. });
        let allowed = spec.drain_deadline.0 + spec.stop_grace.0;
        let is_early = self.now < since + if code == "room" { allowed.min(GRACE_FOR_ROOM_MS) } else { allowed };
        let holds = !(is_worker && is_early) || running.is_past_drain_deadline;
        self.require_of_app(holds, 42, running.app, || format!("{} is killed in a job, retired at {since}", attempt.0));
    }
}
