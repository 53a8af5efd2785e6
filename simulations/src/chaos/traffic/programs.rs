//! The processes of apps: they load, work on requests and jobs, use CPU and answer health checks.

use std::collections::{BTreeSet, VecDeque};

use bellows_agent_core as agent;
use bellows_agent_core::traffic::RequestOutcome;

use super::apps::{LONG_REQUEST_MS, ProgramBehavior, WorkKind};
use super::requests::{RequestNumber, RequestSender};
use super::{AppIndex, TrafficEvent};
use crate::chaos::event::{Attempt, RuntimeEvent, ServerIndex};
use crate::chaos::simulation::Simulation;
use crate::chaos::standby::ProcessStandby;

/// Time between two jobs of a worker while its queue has some.
const NEXT_JOB_MS: u64 = 20;
/// A worker looks into an empty queue this often.
const POLL_MS: u64 = 500;
/// Longer than any run.
const NEVER_MS: u64 = 100_000_000;
const IDLE_CPU_MILLI: u64 = 2;
/// Timeout of the apps' health checks.
const CHECK_TIMEOUT_MS: u64 = 1_000;

#[derive(Clone, Debug)]
pub(super) struct RunningProgram {
    pub(super) app: AppIndex,
    pub(super) server: ServerIndex,
    pub(super) program: ProgramBehavior,
    pub(super) started_at: u64,
    pub(super) listens_at: u64,
    pub(super) is_loaded: bool,
    pub(super) was_ready: bool,
    /// When it last left a health check unanswered.
    pub(super) failed_check_at: Option<u64>,
    /// Requests that it works on, and open connections.
    pub(super) working: BTreeSet<RequestNumber>,
    pub(super) waiting: VecDeque<RequestNumber>,
    /// Start of the job that it works on.
    pub(super) job_since: Option<u64>,
    /// That job began during a stall of the database, and uses no CPU.
    pub(super) is_job_waiting: bool,
    /// When it last had something to do.
    pub(super) busy_at: u64,
    /// When the leader began to retire it, and the code of the reason.
    pub(super) retired: Option<(u64, String)>,
    /// A higher priority or a `min` has booked its capacity, so its work may be cut.
    pub(super) is_preempted: bool,
    /// The highest priority among the apps with bookings on its server when it was evicted, and that app.
    pub(super) evicted_for: Option<(i32, AppIndex)>,
    /// It got an order after the deadline of its node's drain. Cancelling the drain does not undo that.
    pub(super) is_past_drain_deadline: bool,
    /// When the leader last ordered it into standby.
    pub(super) standby_ordered_at: Option<u64>,
    pub(super) has_stop_signal: bool,
    pub(super) has_answered: bool,
    /// A copy from its process.
    pub(super) standby: ProcessStandby,
    /// Events that came while it was frozen.
    pub(super) suspended: Vec<TrafficEvent>,
    /// Until then it reads its pages back after a wake.
    pub(super) resumes_at: u64,
    /// Since when another revision has served.
    pub(super) outdated_since: Option<u64>,
    is_mark_watched: bool,
    cpu_milli: u64,
    cpu_us: u64,
    cpu_counted_at: u64,
}

impl RunningProgram {
    /// A worker without the mark exchanges data with its queue once a second.
    pub(super) fn polls_queue(&self) -> bool {
        matches!(self.program.work, WorkKind::Jobs { holds_mark: false })
    }

    pub(super) fn holds_mark(&self) -> bool {
        self.job_since.is_some() && self.program.work != WorkKind::Jobs { holds_mark: false }
    }

    pub(super) fn requests(&self) -> usize {
        self.working.len() + self.waiting.len()
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.is_loaded || self.requests() > 0 || self.job_since.is_some()
    }

    fn current_cpu(&self) -> u64 {
        if self.standby.is_frozen {
            return 0;
        }
        let working = match self.program.work {
            _ if !self.is_loaded => self.cpu_milli,
            WorkKind::Jobs { .. } if self.job_since.is_some() && !self.is_job_waiting => self.cpu_milli,
            WorkKind::Requests => self.cpu_milli * self.working.len() as u64 / u64::from(self.program.threads),
            _ => 0,
        };
        working.max(IDLE_CPU_MILLI)
    }

    /// Must be called before each change of what the program does.
    fn advance(&mut self, now: u64) -> &mut Self {
        self.cpu_us += self.current_cpu() * (now - self.cpu_counted_at);
        self.cpu_counted_at = now;
        if self.is_busy() {
            self.busy_at = now;
        }
        self
    }
}

impl Simulation {
    pub(super) fn program_mut(&mut self, attempt: Attempt) -> Option<&mut RunningProgram> {
        self.traffic.programs.get_mut(&attempt).map(|running| running.advance(self.now))
    }

    pub(crate) fn start_program(&mut self, server: ServerIndex, attempt: Attempt, spec: agent::SpecDigest) {
        let name = self.specs.get(&spec).map(|spec| &spec.name);
        let Some(app) = self.traffic.apps.iter().position(|app| Some(&app.spec.name) == name) else { return };
        let (now, mut program) = (self.now, self.traffic.apps[app].program);
        if program.hangs_permille > 0 && self.faults_active() && self.traffic.random.permille(program.hangs_permille) {
            self.counts.count("starts that hang");
            program.start_ms = NEVER_MS;
        }
        let running = RunningProgram {
            app,
            server,
            program,
            started_at: now,
            listens_at: if program.listens_first { now } else { now + program.start_ms },
            is_loaded: false,
            // No ingress learns of a worker, which is ready at once.
            was_ready: matches!(program.work, WorkKind::Jobs { .. }),
            failed_check_at: None,
            working: BTreeSet::new(),
            waiting: VecDeque::new(),
            job_since: None,
            is_job_waiting: false,
            busy_at: now,
            retired: self.traffic.stopped_before_start.remove(&attempt.0),
            is_preempted: false,
            evicted_for: None,
            is_past_drain_deadline: false,
            standby_ordered_at: None,
            has_stop_signal: false,
            has_answered: false,
            standby: ProcessStandby::default(),
            suspended: Vec::new(),
            resumes_at: 0,
            outdated_since: None,
            is_mark_watched: false,
            cpu_milli: self.traffic.apps[app].spec.resources().cpu.0,
            cpu_us: 0,
            cpu_counted_at: now,
        };
        self.traffic.programs.insert(attempt, running);
        self.traffic_at(now + program.start_ms, TrafficEvent::Loaded { attempt });
        self.note_replica_count();
        self.check_started(attempt);
    }

    pub(crate) fn time_until_listening(&self, attempt: Attempt) -> Option<u64> {
        self.traffic.programs.get(&attempt).map(|running| running.listens_at.saturating_sub(self.now))
    }

    pub(super) fn program_loaded(&mut self, attempt: Attempt) {
        let Some(running) = self.program_mut(attempt) else { return };
        running.is_loaded = true;
        match running.program.work {
            WorkKind::Jobs { .. } => self.take_job(attempt),
            _ => self.take_waiting_requests(attempt),
        }
    }

    pub(super) fn enter_program(&mut self, number: RequestNumber, (server, attempt): (ServerIndex, Attempt)) {
        self.check_entered(attempt);
        let has_answered = self.has_answered(attempt);
        if let Some(request) = self.traffic.requests.get_mut(&number) {
            request.reached = Some((server, attempt));
            request.met_loaded_process = has_answered;
        }
        if let Some(running) = self.program_mut(attempt) {
            running.waiting.push_back(number);
        }
        self.take_waiting_requests(attempt);
    }

    pub(super) fn leave_program(&mut self, attempt: Attempt, number: RequestNumber) {
        let Some(running) = self.program_mut(attempt) else { return };
        if !running.working.remove(&number) {
            running.waiting.retain(|other| *other != number);
        }
        self.take_waiting_requests(attempt);
    }

    fn take_waiting_requests(&mut self, attempt: Attempt) {
        while let Some(running) = self.program_mut(attempt).filter(|running| running.is_loaded) {
            let (work, server) = (running.program.work, running.server);
            let has_thread = work == WorkKind::Connections || running.working.len() < running.program.threads as usize;
            let Some(number) = has_thread.then(|| running.waiting.pop_front()).flatten() else { return };
            running.working.insert(number);
            match work {
                WorkKind::Calls(callee) if self.send_to_ingress(callee, server, RequestSender::Caller(number)) => {}
                _ => self.schedule_work(number),
            }
            if work == WorkKind::Connections {
                self.begin_response(number);
            }
        }
    }

    fn draw_length(&mut self, program: ProgramBehavior) -> u64 {
        if program.long_permille > 0 && self.traffic.random.permille(program.long_permille) {
            return LONG_REQUEST_MS;
        }
        self.traffic.random.between(program.work_ms - program.variation_ms, program.work_ms + program.variation_ms)
    }

    pub(super) fn schedule_work(&mut self, request: RequestNumber) {
        let Some(open) = self.traffic.requests.get(&request) else { return };
        let running = open.reached.and_then(|(_, attempt)| self.traffic.programs.get(&attempt));
        let begins_at = running.map_or(self.now, |running| running.resumes_at.max(self.now));
        let ends_at = match open.requester {
            RequestSender::Replay(index) => self.begin_replayed_work(request, index, begins_at),
            _ => begins_at + self.draw_length(self.traffic.apps[open.app].program),
        };
        self.traffic_at(ends_at, TrafficEvent::WorkDone { request });
    }

    pub(super) fn work_done(&mut self, request: RequestNumber) {
        let Some(open) = self.traffic.requests.get(&request) else { return };
        let Some((_, attempt)) = open.reached else { return };
        let app = &mut self.traffic.apps[open.app];
        let has_waited = matches!(app.program.work, WorkKind::Calls(_)) && self.now > open.arrived + 5_000;
        app.record.has_answered |= self.traffic.database_stalled_until == 0 && !has_waited && open.met_loaded_process;
        match app.program.work {
            WorkKind::Queries if self.now < self.traffic.database_stalled_until => {
                return self.traffic_at(self.traffic.database_stalled_until, TrafficEvent::WorkDone { request });
            }
            WorkKind::BackgroundJobs(length) => self.begin_job(attempt, length),
            _ => {}
        }
        self.counts.count("requests answered");
        self.begin_response(request);
        self.end_request(request, RequestOutcome::Answered);
    }

    pub(super) fn take_job(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt).filter(|running| !running.has_stop_signal) else {
            return;
        };
        if !self.traffic.apps[running.app].is_active() {
            return self.traffic_at(self.now + POLL_MS, TrafficEvent::NextJob { attempt });
        }
        let length = self.draw_length(running.program);
        self.check_new_job(attempt);
        self.begin_job(attempt, length);
    }

    fn begin_job(&mut self, attempt: Attempt, length: u64) {
        let (now, is_stalled) = (self.now, self.now < self.traffic.database_stalled_until);
        let Some(running) = self.program_mut(attempt).filter(|running| running.job_since.is_none()) else { return };
        (running.job_since, running.is_job_waiting) = (Some(now), is_stalled);
        self.counts.count("jobs begun");
        self.traffic_at(now + length, TrafficEvent::JobDone { attempt });
    }

    pub(super) fn job_done(&mut self, attempt: Attempt) {
        let Some(running) = self.program_mut(attempt) else { return };
        running.job_since = None;
        let (server, is_watched) = (running.server, std::mem::take(&mut running.is_mark_watched));
        let (has_stop_signal, work) = (running.has_stop_signal, running.program.work);
        if is_watched {
            self.schedule_runtime_event(server, 2, RuntimeEvent::BusyMarkReleased { attempt });
        }
        if has_stop_signal {
            self.end_process(server, attempt, agent::ExitStatus::Code(0));
        } else if matches!(work, WorkKind::Jobs { .. }) {
            self.traffic_at(self.now + NEXT_JOB_MS, TrafficEvent::NextJob { attempt });
        }
    }

    pub(crate) fn watch_busy_mark(&mut self, server: ServerIndex, attempt: Attempt) {
        let polls = self.traffic.programs.get(&attempt).is_some_and(RunningProgram::polls_queue);
        let silent_ms = polls.then_some(self.now % 1_000);
        match self.program_mut(attempt).filter(|running| running.holds_mark()) {
            Some(running) => running.is_mark_watched = true,
            None => self.schedule_runtime_event(server, 2, RuntimeEvent::WorkerSampled { attempt, silent_ms }),
        }
    }

    pub(crate) fn stop_time(&self, attempt: Attempt) -> u64 {
        self.traffic.programs.get(&attempt).map_or(0, |running| running.program.stop_ms)
    }

    pub(crate) fn was_evicted(&self, attempt: Attempt) -> bool {
        let retired = self.traffic.programs.get(&attempt).and_then(|running| running.retired.as_ref());
        retired.is_some_and(|(_, code)| code == bellows_types::reason::ROOM)
    }

    pub(crate) fn has_answered(&self, attempt: Attempt) -> bool {
        self.traffic.programs.get(&attempt).is_some_and(|running| running.has_answered)
    }

    /// Returns whether the program finishes a job before it exits.
    pub(crate) fn signal_program(&mut self, attempt: Attempt) -> bool {
        self.check_stop_signal(attempt);
        let Some(running) = self.program_mut(attempt) else { return false };
        running.has_stop_signal = true;
        running.job_since.is_some()
    }

    pub(crate) fn end_program(&mut self, attempt: Attempt, exit: agent::ExitStatus) {
        if exit == agent::ExitStatus::Signal(9) {
            self.check_killed(attempt);
        }
        let Some(running) = self.traffic.programs.remove(&attempt) else { return };
        self.traffic.last_freed.insert(running.server, self.now);
        self.note_replica_count();
        for number in running.working.into_iter().chain(running.waiting) {
            self.counts.count("requests cut off");
            self.end_request(number, RequestOutcome::Failed);
        }
    }

    pub(crate) fn end_programs_on(&mut self, server: ServerIndex) {
        self.traffic.programs.retain(|_, running| running.server != server);
    }

    /// The check waits behind the requests in the program.
    pub(crate) fn run_check(&mut self, server: ServerIndex, attempt: Attempt, probe: agent::Probe) {
        let Some(running) = self.traffic.programs.get_mut(&attempt) else { return };
        let wait = match running.is_loaded {
            true => running.waiting.len() as u64 * running.program.work_ms / u64::from(running.program.threads),
            false => (running.started_at + running.program.start_ms).saturating_sub(self.now),
        };
        let (delay, outcome) = match running.listens_at <= self.now {
            false => (1, agent::CheckOutcome::Failed("connection refused".to_owned())),
            true if wait < CHECK_TIMEOUT_MS => (1 + wait, agent::CheckOutcome::Passed),
            true => (CHECK_TIMEOUT_MS, agent::CheckOutcome::Failed("no answer".to_owned())),
        };
        // A restarted agent takes a program that is still starting for ready, until its check is refused.
        if running.was_ready && outcome != agent::CheckOutcome::Passed {
            running.failed_check_at = Some(self.now);
        }
        self.schedule_runtime_event(server, delay, RuntimeEvent::Checked { attempt, probe, outcome });
    }

    /// Adds what the program does to the counters of its process.
    pub(crate) fn read_program(&mut self, attempt: Attempt, counters: &mut agent::input::UsageCounters) {
        if let Some(running) = self.program_mut(attempt) {
            counters.cpu_us = running.cpu_us;
            counters.busy_mark = running.holds_mark();
        }
    }

    /// Returns the CPU that programs inside and outside the cluster use on a server.
    pub(crate) fn cpu_of_programs(&self, server: ServerIndex) -> agent::CpuMilli {
        if self.traffic.outside_load.get(&server).is_some_and(|(_, until)| self.now < *until) {
            return self.servers[server].capacity.cpu;
        }
        let here = self.traffic.programs.values().filter(|running| running.server == server);
        agent::CpuMilli(here.map(RunningProgram::current_cpu).sum())
    }
}
