//! Checks of states that must not last: overload without growth, uneven shares and an uneven spread.

use std::collections::BTreeMap;

use bellows_agent_core::Bytes;
use bellows_agent_core::traffic::RequestDecision;
use bellows_core::view::settled::Settled;
use bellows_types::app::Scale;

use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::apps::{LONG_REQUEST_MS, WorkKind};
use crate::chaos::traffic::programs::RunningProgram;
use crate::chaos::traffic::{AppIndex, TrafficEvent};

const INTERVAL_MS: u64 = 500;
/// CPU use counts 10 s after a start, and a service time is measured within a few requests.
const GROWTH_MS: u64 = 20_000;
/// An overload of this length changes the service time of the callers.
const SLOW_MS: u64 = 10_000;
/// Enough to move a few replicas, each with its drain deadline.
const SPREAD_MS: u64 = 45_000;
/// A report of the agent, a batch of the leader, and a margin.
const FALLBACK_MS: u64 = 3_000;

impl Simulation {
    pub(in crate::chaos::traffic) fn observe_apps(&mut self) {
        self.note_outdated_programs();
        self.note_use();
        if self.has_capacity_workload() {
            self.report_metrics();
        }
        let mut open = vec![0; self.traffic.apps.len()];
        self.traffic.requests.values().for_each(|request| open[request.app] += 1);
        for (app, requests) in open.into_iter().enumerate() {
            self.note_settled(app, requests);
            self.check_first_replica(app);
            self.check_booking_starts(app);
            self.check_growth(app, requests);
            self.check_shares(app);
            self.check_spread(app);
            self.check_fallback(app);
            self.check_held_beside_standby(app);
            self.note_wait_for_stops(app);
        }
        self.traffic_at(self.now + INTERVAL_MS, TrafficEvent::Observe);
    }

    fn note_settled(&mut self, app: AppIndex, requests: usize) {
        let Some((leader, declared)) = self.leader().zip(self.clients.declared[app].as_ref()) else { return };
        let is_quiet = self.clients.open.is_empty() && self.traffic.drained.is_none() && self.is_undisturbed(self.now);
        let view = self.controllers[leader].core.view();
        if is_quiet && view.settled(declared.app, declared.generation) == Settled::Yes {
            let is_at_zero = requests == 0 && view.app(declared.app).is_some_and(|row| row.wanted == 0);
            let record = &mut self.traffic.apps[app].record;
            record.was_changed = false;
            record.arrivals_since_zero *= u64::from(!is_at_zero);
            record.most_open *= u64::from(!is_at_zero);
        }
    }

    fn check_growth(&mut self, index: AppIndex, requests: usize) {
        let app = &self.traffic.apps[index];
        let Some(max) = app.bounds().map(|bounds| bounds.max as usize) else { return };
        let serving = || self.traffic.programs_of(index).map(|(_, one)| one).filter(|one| one.retired.is_none());
        let count = serving().count();
        let capacity = count * app.program.threads.max(app.concurrency_target().unwrap_or(0)) as usize;
        let is_overloaded = match app.program.work {
            WorkKind::Jobs { .. } => {
                let has_more_jobs = app.spec.metrics().is_empty() || self.known_jobs(index) > count as u64;
                app.is_active() && has_more_jobs && serving().all(|one| one.job_since.is_some() && !one.is_job_waiting)
            }
            WorkKind::Requests | WorkKind::Connections => requests > 2 * capacity + 2,
            WorkKind::Queries | WorkKind::Calls(_) | WorkKind::BackgroundJobs(_) => false,
        };
        let is_overloaded = is_overloaded && count > 0 && serving().all(|running| running.is_loaded);
        let since = is_overloaded.then(|| app.record.overloaded_since.unwrap_or(self.now));
        // Without a limit, the leader has no service time until the first requests have ended.
        let longest_ms = if app.program.long_permille > 0 { LONG_REQUEST_MS } else { app.program.work_ms };
        // Nor while the requests that have piled up in a loading program are worked off.
        let loading_ms = if app.program.listens_first { app.program.start_ms } else { 0 };
        let needs_answers = app.program.work == WorkKind::Requests
            && (app.spec.traffic.limit.is_none() || app.concurrency_target().is_none());
        let patience = GROWTH_MS + loading_ms + if needs_answers { 3 * longest_ms } else { 0 };
        // A further replica cannot take requests that are queued inside another one.
        let idle_at = if serving().all(RunningProgram::is_busy) { app.record.had_idle_replica_at } else { self.now };
        let is_stuck = since.map(|since| since.max(app.record.last_start).max(idle_at)).is_some_and(|since| {
            since + patience <= self.now
                && self.is_undisturbed(since)
                && count < max
                && !self.is_at_quota(index)
                && !self.is_cluster_full(index)
        });
        let record = &mut self.traffic.apps[index].record;
        record.overloaded_since = since;
        record.was_slow |= since.is_some_and(|since| since + SLOW_MS <= self.now);
        (record.serving, record.had_idle_replica_at) = (count, idle_at);
        self.require_of_app(!is_stuck, 43, index, || format!("{count} replicas are overloaded since {since:?}"));
    }

    /// Room for a single replica may have been freed a moment ago.
    fn is_cluster_full(&self, app: AppIndex) -> bool {
        let need = self.traffic.apps[app].spec.resources().cpu.0;
        !self.open_servers().any(|server| self.free_room(server).cpu.0 >= 1_000 + need)
    }

    /// Compares replicas that were started together, just after their start.
    fn check_shares(&mut self, index: AppIndex) {
        let app = &self.traffic.apps[index];
        let Some(target) = app.concurrency_target().filter(|_| !app.record.was_changed) else { return };
        let loaded_at = |running: &RunningProgram| running.started_at + running.program.start_ms;
        let is_new = |running: &&RunningProgram| {
            running.was_ready
                && running.retired.is_none()
                && (500..1_000).contains(&self.now.saturating_sub(loaded_at(running)))
        };
        if app.program.listens_first || app.program.start_ms < 1_000 || app.program.work_ms < 2_000 {
            return;
        }
        let was_held = |number: u64| self.traffic.requests.get(&number).is_some_and(|request| request.was_held);
        let held_in = |one: &RunningProgram| one.working.iter().chain(&one.waiting).filter(|n| was_held(**n)).count();
        let new = || self.traffic.programs_of(index).map(|(_, running)| running).filter(is_new);
        let most = new().map(held_in).max().unwrap_or(0);
        // Each of the three ingresses may fill a replica up to the target.
        let is_uneven = most > 3 * target as usize && new().any(|running| running.requests() == 0);
        let holds = !is_uneven || !self.is_undisturbed(self.now.saturating_sub(app.program.start_ms + 1_000));
        self.require_of_app(holds, 44, index, || format!("one new replica got {most} held requests, another none"));
    }

    fn check_spread(&mut self, index: AppIndex) {
        let Some(spread) = &self.traffic.apps[index].spec.spread else { return };
        let domain = |server: usize| if spread.by == "node" { server } else { server % 3 };
        let mut counts: BTreeMap<usize, u32> = self.open_servers().map(|server| (domain(server), 0)).collect();
        for (_, running) in self.traffic.programs_of(index).filter(|(_, running)| running.retired.is_none()) {
            counts.entry(domain(running.server)).and_modify(|count| *count += 1);
        }
        let fullest = counts.values().copied().max().unwrap_or(0);
        // Moves use only free capacity, not what is booked.
        let fits = |server| self.has_unbooked_room_for(server, index);
        let takes_more = |server| counts[&domain(server)] + spread.max_skew < fullest && fits(server);
        let is_skewed = self.is_undisturbed(self.now) && self.open_servers().any(takes_more);
        let record = &mut self.traffic.apps[index].record;
        record.skewed_since = is_skewed.then(|| record.skewed_since.unwrap_or(self.now));
        let holds = record.skewed_since.is_none_or(|since| self.now < since + SPREAD_MS);
        self.require_of_app(holds, 45, index, || format!("its replicas are spread as {counts:?}"));
    }

    /// Asks each ingress where it would send its first request for the app if the leader were gone.
    fn check_fallback(&mut self, index: AppIndex) {
        let app = &self.traffic.apps[index];
        let Some(id) = self.app_id(index).filter(|_| !app.spec.ports().is_empty()) else { return };
        let serves = |one: &RunningProgram| {
            one.was_ready && one.is_loaded && one.retired.is_none() && one.failed_check_at.is_none()
        };
        let reaches_a_replica = |server: usize| {
            let now = self.servers[server].clock(self.now);
            let (_, decision) = self.servers[server].ingress.new_balancer(now, id).arrive(now, Bytes(0), None);
            self.traffic.programs.keys().any(|(replica, _)| decision == RequestDecision::Forward(*replica))
        };
        let is_judged = self.is_undisturbed(self.now) && !app.record.was_changed;
        let runs = is_judged && self.traffic.programs_of(index).any(|(_, running)| serves(running));
        let cut_off =
            (0..self.servers.len()).find(|server| runs && self.servers[*server].on && !reaches_a_replica(*server));
        if runs {
            self.counts.count("fallback routes checked");
        }
        let record = &mut self.traffic.apps[index].record;
        record.cut_off_since = cut_off.map(|_| record.cut_off_since.unwrap_or(self.now));
        let holds = record.cut_off_since.is_none_or(|since| self.now < since + FALLBACK_MS);
        self.require_of_app(holds, 47, index, || format!("server {cut_off:?} knows none of its replicas"));
    }

    /// Returns why the apps have not come to rest after their last requests.
    pub(crate) fn unsettled_traffic(&self) -> Option<String> {
        if let Some(request) = self.traffic.requests.values().next() {
            return Some(format!("{request:?} has not ended"));
        }
        self.traffic.apps.iter().enumerate().find_map(|(index, app)| {
            let least = match &app.spec.scale {
                Scale::Auto(bounds) => bounds.min.max(bounds.spare),
                Scale::Fixed { replicas } => *replicas,
            };
            let count = self.traffic.programs_of(index).count();
            (count != least as usize)
                .then(|| format!("{} has {count} replicas without load: {}", app.spec.name, self.leader_view_of(index)))
        })
    }

    pub(super) fn leader_view_of(&self, app: AppIndex) -> String {
        let found = self.leader().zip(self.app_id(app));
        let answers =
            found.map(|(leader, id)| self.controllers[leader].core.view().explain_app(id)).unwrap_or_default();
        answers.into_iter().take(1).flat_map(|answer| answer.facts).collect::<Vec<_>>().join("; ")
    }
}
