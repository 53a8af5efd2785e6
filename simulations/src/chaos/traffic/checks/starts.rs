//! Checks of a replica that starts: whether it is needed, where it runs, and how soon it serves.

use bellows_agent_core::traffic::WAKE_TIMEOUT;
use bellows_core::state::placement::StartReason;
use bellows_core::state::replica::PlacementRecord;
use bellows_types::app::ScalingPolicy;

use crate::chaos::event::{Attempt, ServerIndex};
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::apps::{LONG_REQUEST_MS, WorkKind};
use crate::chaos::traffic::programs::RunningProgram;
use crate::chaos::traffic::{AppIndex, TrafficEvent};

/// Replicas that may start before a service time is measured.
const FEW: u64 = 4;
/// From this age on, the leader takes a replica's first answers for the service time.
const WARM_UP_MS: u64 = 3_000;
/// A node reports its load within this time.
const LOAD_REPORT_MS: u64 = 2_500;
/// The leader avoids a node that it has lost more often.
const HARMLESS_LOSSES: u32 = 2;
/// Longer than pulling an image and launching.
const LAUNCH_MS: u64 = 300;
/// Start-up CPU has a deadline. It is not shorter than this.
const STARTUP_CPU_MS: u64 = 30_000;

impl Simulation {
    pub(in crate::chaos::traffic) fn check_started(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt).filter(|_| !self.traffic.is_replay()) else { return };
        let (app, server) = (running.app, running.server);
        if self.is_standby_for_agent(server, attempt.0) {
            return self.event_log.note(self.now, "standby replica of an app starts", app as u64, server as u64);
        }
        // A pool drains its servers without the operator.
        let is_draining = self.open_servers().count() < self.servers.iter().filter(|server| server.on).count();
        let is_moving = self.is_moving(app) || (is_draining && self.has_capacity_workload());
        let record = &mut self.traffic.apps[app].record;
        record.was_changed |= is_moving;
        record.last_start = self.now;
        if !record.was_changed {
            record.last_growth = self.now;
        }
        self.event_log.note(self.now, "replica of an app starts on a server", app as u64, server as u64);
        if self.is_undisturbed(self.now) {
            self.check_count(app);
            self.traffic_at(self.now + LAUNCH_MS, TrafficEvent::CheckPlacement { attempt });
        }
    }

    /// Returns whether rebalancing replaces a replica of the app. As in a release, one more runs meanwhile.
    fn is_moving(&self, app: AppIndex) -> bool {
        let status = self
            .leader()
            .zip(self.app_id(app))
            .and_then(|(leader, id)| self.controllers[leader].core.state()?.apps.get(&id));
        status.is_some_and(|status| !status.moves.running.is_empty())
    }

    fn is_replacement_of_move(&self, (replica, _): Attempt) -> bool {
        let known = self.leader().and_then(|leader| self.controllers[leader].core.state()?.replicas.get(replica));
        known.is_some_and(|one| matches!(&one.placement, PlacementRecord::Decided(decision) if decision.reason == StartReason::Rebalance))
    }

    fn check_count(&mut self, index: AppIndex) {
        let app = &self.traffic.apps[index];
        let Some(bounds) = app.bounds().filter(|_| !app.record.was_changed) else { return };
        let count = self.traffic.programs_of(index).filter(|(_, running)| running.retired.is_none()).count() as u64;
        let arrivals = app.record.arrivals_since_zero;
        let for_one_request = u64::from(bounds.min.max(1 + bounds.spare));
        // A wake that has waited for room may get it just when the leader starts a replica on another node.
        let is_delayed = |wake: u64| app.record.arrivals.iter().all(|arrived| arrived + WAKE_TIMEOUT.0 <= wake);
        let crosses_wake = app.record.last_wake.is_some_and(|wake| is_delayed(wake) && self.now <= wake + LAUNCH_MS);
        let is_first_request = bounds.min + bounds.spare == 0 && arrivals == 1 && !crosses_wake;
        let is_unused = bounds.min + bounds.spare > 0 && app.phase == 0 && app.record.arrivals.is_empty();
        let most = self.most_replicas_needed(index).saturating_add(bounds.spare.into());
        self.require_of_app(count <= 1 || !is_first_request, 32, index, || format!("one request has {count} replicas"));
        let holds = count <= for_one_request || !is_unused;
        self.require_of_app(holds, 33, index, || format!("{count} replicas run without load"));
        self.require_of_app(count <= most, 33, index, || format!("{count} replicas run, and {most} are plenty"));
    }

    /// Returns a generous bound from the clients' rate and the real service time, and from the most open requests.
    fn most_replicas_needed(&self, index: AppIndex) -> u64 {
        let app = &self.traffic.apps[index];
        let policy = app.bounds().and_then(|bounds| bounds.policies.first());
        let Some(ScalingPolicy::Concurrency { target }) = policy else { return u64::MAX };
        let target = u64::from(*target);
        let callers = || self.traffic.apps.iter().filter(|other| other.program.work == WorkKind::Calls(index));
        let loads = || callers().map(|caller| caller.load).chain([app.load]);
        // However long requests take, each needs one place. A queue is also expected to grow while replicas start.
        let during_start: u64 = loads().map(|load| app.program.start_ms / load.gap_ms).sum();
        let open = app.record.most_open;
        let for_open_requests = FEW + 1 + (open + (3 * open).min(3 * during_start)).div_ceil(target);

        let is_in_doubt = match app.program.work {
            _ if app.program.listens_first && !app.record.has_answered => true,
            WorkKind::Queries => self.traffic.database_stalled_until > 0,
            _ => false,
        };
        let work_ms = match app.program.work {
            // Requests that queue at a limit get replicas, unless answers show that the queue clears sooner.
            _ if app.spec.traffic.limit.is_some() && is_in_doubt => return for_open_requests,
            // Without an earlier answer, a stall looks like requests that take long.
            WorkKind::Queries if !app.record.has_answered && self.traffic.database_stalled_until > 0 => {
                return for_open_requests;
            }
            // So does a callee's start that outlasts the caller's warm-up.
            WorkKind::Calls(callee)
                if !app.record.has_answered && self.traffic.apps[callee].program.start_ms >= WARM_UP_MS =>
            {
                return for_open_requests;
            }
            // Answers that stay slow are the service time.
            WorkKind::Calls(callee) if self.traffic.apps[callee].record.was_slow => return for_open_requests,
            WorkKind::Calls(callee) => app.program.work_ms + 2 * self.traffic.apps[callee].program.work_ms,
            // Twice their share, because long requests also come close together.
            _ => app.program.work_ms + 2 * app.program.long_permille * LONG_REQUEST_MS / 1_000,
        };
        // In thousandths of a request. Requests of a second or more count whole in a burst, and so may several bursts.
        let bursts = 1 + work_ms / 10_000;
        let of_bursts = |burst: u64| bursts * burst * (2 * work_ms).min(1_000);
        let in_flight: u64 = loads().map(|load| work_ms * 1_000 / load.gap_ms + of_bursts(load.burst)).sum();
        for_open_requests.min(FEW + 1 + (5 * in_flight).div_ceil(1_000 * target))
    }

    /// Comes `LAUNCH_MS` after the start, so that the servers show all replicas that the leader had placed by then.
    pub(in crate::chaos::traffic) fn check_placement(&mut self, attempt: Attempt) {
        let Some(&RunningProgram { app, server, started_at, .. }) = self.traffic.programs.get(&attempt) else { return };
        let spec = &self.traffic.apps[app].spec;
        if spec.spread.is_some() || !spec.volumes().is_empty() || !self.is_undisturbed(started_at) {
            return;
        }
        let outside = self.traffic.outside_load.get(&server);
        let is_hot = outside.is_some_and(|(from, until)| from + LOAD_REPORT_MS <= started_at && self.now < *until);
        let light = self.light_servers(app, 300).find(|other| is_hot && *other != server);

        let id = self.app_id(app);
        let runs_app =
            |other: ServerIndex| self.servers[other].runtime.processes.values().any(|one| Some(one.app) == id);
        let here = self
            .traffic
            .programs_of(app)
            .filter(|(_, one)| one.server == server && one.retired.is_none() && one.started_at <= started_at);
        // A move goes to the node that is being filled.
        let is_shared =
            here.count() > 1 && !self.traffic.apps[app].record.was_changed && !self.is_replacement_of_move(attempt);
        let unused = self.light_servers(app, 100).find(|other| is_shared && !runs_app(*other));
        self.require_of_app(light.is_none(), 34, app, || {
            format!("a replica starts on the overloaded server {server}, and server {light:?} is light")
        });
        self.require_of_app(unused.is_none(), 35, app, || {
            format!("replicas share server {server}, and the almost empty server {unused:?} has none")
        });
    }

    /// Returns the servers with room for the app, on which at most this share is reserved.
    fn light_servers(&self, app: AppIndex, most_permille: u64) -> impl Iterator<Item = ServerIndex> {
        let has_changed =
            |server| self.traffic.last_freed.get(&server).is_some_and(|at| self.now < at + LOAD_REPORT_MS);
        let unloaded =
            self.open_servers().filter(move |server| !self.was_loaded_from_outside(*server) && !has_changed(*server));
        unloaded
            .filter(|server| self.traffic.power_losses.get(server).is_none_or(|losses| *losses <= HARMLESS_LOSSES))
            .filter(move |server| {
                self.has_unbooked_room_for(*server, app) && self.reserved_permille(*server) <= most_permille
            })
    }

    fn was_loaded_from_outside(&self, server: ServerIndex) -> bool {
        self.traffic.outside_load.get(&server).is_some_and(|(_, until)| self.now < until + LOAD_REPORT_MS)
    }

    fn reserved_permille(&self, server: ServerIndex) -> u64 {
        let reserved = self.servers[server].runtime.reserved() + self.shutting_down_in_standby(server);
        let capacity = self.servers[server].capacity;
        // Standby replicas reserve only memory.
        (reserved.cpu.0 * 1_000 / capacity.cpu.0).max(reserved.memory.0 * 1_000 / capacity.memory.0)
    }

    pub(in crate::chaos::traffic) fn note_ready(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get_mut(&attempt).filter(|running| !running.was_ready) else {
            return;
        };
        running.was_ready = true;
        let (app, started_at, start_ms) = (running.app, running.started_at, running.program.start_ms);
        let is_undisturbed = self.is_undisturbed(started_at);
        self.traffic.apps[app].record.has_started_once |= is_undisturbed;
        let took = self.now - started_at;
        let is_late = is_undisturbed && took > start_ms + start_ms / 10 + 200;
        self.require_of_app(!is_late, 36, app, || format!("a replica became ready after {took} ms"));
    }

    pub(crate) fn check_cpu_limit(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt) else { return };
        let has_port = !matches!(running.program.work, WorkKind::Jobs { .. });
        let is_early = has_port && !running.is_loaded && self.now < running.started_at + STARTUP_CPU_MS;
        let holds = !is_early || !self.is_undisturbed(running.started_at);
        self.require_of_app(holds, 37, running.app, || "its CPU was limited while it loaded".to_owned());
    }
}
