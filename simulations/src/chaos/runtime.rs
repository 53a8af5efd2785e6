//! The container runtime and kernel of a simulated server: which processes really exist.

use super::InjectedBug;
use super::event::{Attempt, LaunchOutcome, RuntimeEvent, ServerIndex, SimulationEvent};
use super::release::ReleaseStep;
use super::simulation::Simulation;
use super::standby::{ProcessStandby, SLOW_STOP_MS};
use crate::random::RandomStream;
use bellows_agent_core as agent;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessStage {
    /// Ends with the agent's process.
    Launching,
    Running,
}

/// The process of one attempt.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedProcess {
    pub(crate) stage: ProcessStage,
    pub(crate) app: agent::AppId,
    pub(crate) spec: agent::SpecDigest,
    pub(crate) resources: agent::Resources,
    pub(crate) since: u64,
    pub(crate) listens: bool,
    pub(crate) standby: ProcessStandby,
    /// Whether it ignores SIGTERM.
    ignores_stop: bool,
    busy_until: u64,
    cpu_us: u64,
    read_at: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct SimulatedRuntime {
    pub(crate) processes: BTreeMap<Attempt, SimulatedProcess>,
    /// Exits that the agent has not acknowledged yet.
    ended: BTreeMap<Attempt, agent::ExitStatus>,
    /// The first replicas that were started or woken with the right to borrow CPU.
    pub(crate) borrowers: BTreeSet<agent::ReplicaId>,
    pub(crate) slow_until: u64,
    pub(crate) failing_until: u64,
}

impl SimulatedRuntime {
    /// Returns what a new agent finds. `clock` converts to its time.
    pub(crate) fn found(
        &self,
        clock: impl Fn(u64) -> agent::Timestamp,
        is_unready: impl Fn(Attempt) -> bool,
    ) -> Vec<agent::input::FoundAttempt> {
        let alive = self.processes.iter().map(|(attempt, process)| agent::input::FoundAttempt {
            replica: attempt.0,
            attempt: attempt.1,
            state: agent::input::FoundState::Alive {
                address: address_of(*attempt),
                started_at: clock(process.since),
                was_unready: is_unready(*attempt),
            },
        });
        let ended = self.ended.iter().map(|(attempt, exit)| agent::input::FoundAttempt {
            replica: attempt.0,
            attempt: attempt.1,
            state: agent::input::FoundState::Ended(*exit),
        });
        alive.chain(ended).collect()
    }

    pub(crate) fn abort_launches(&mut self) {
        self.processes.retain(|_, process| process.stage == ProcessStage::Running);
    }

    pub(crate) fn used(&self, now: u64) -> agent::Resources {
        let use_of = |process: &SimulatedProcess| agent::Resources {
            cpu: if process.busy_until > process.read_at { process.resources.cpu } else { agent::CpuMilli(2) },
            memory: process.memory(now),
        };
        self.processes.values().fold(agent::Resources::default(), |sum, process| sum + use_of(process))
    }

    /// Returns the declared resources of all processes, less what swap-outs have freed.
    pub(crate) fn reserved(&self) -> agent::Resources {
        self.processes.values().fold(agent::Resources::default(), |sum, process| sum + process.reservation())
    }

    pub(crate) fn reserved_without_borrowed_cpu(&self) -> agent::Resources {
        let borrowers = self.processes.iter().filter(|((replica, _), _)| self.borrowers.contains(replica));
        let cpu = borrowers.fold(self.reserved().cpu, |rest, (_, process)| rest - process.reservation().cpu);
        agent::Resources { cpu, ..self.reserved() }
    }

    pub(crate) fn running(&self) -> Vec<Attempt> {
        let running = self.processes.iter().filter(|(_, process)| process.stage == ProcessStage::Running);
        running.map(|(attempt, _)| *attempt).collect()
    }

    pub(crate) fn set_busy(&mut self, attempt: Attempt, until: u64) {
        if let Some(process) = self.processes.get_mut(&attempt).filter(|process| !process.standby.is_frozen) {
            process.busy_until = until;
        }
    }
}

fn address_of(attempt: Attempt) -> String {
    format!("10.{}.{}.{}", attempt.0.fence.term % 256, attempt.0.counter / 256 % 256, attempt.0.counter % 256)
}

impl Simulation {
    pub(crate) fn perform_runtime_effect(&mut self, index: ServerIndex, effect: agent::Effect) {
        match effect {
            agent::Effect::Pull { image } => self.pull(index, image),
            agent::Effect::Launch { replica, attempt, digest, .. } => self.launch(index, (replica, attempt), digest),
            agent::Effect::WatchPort { replica, attempt, .. } | agent::Effect::WatchListeners { replica, attempt } => {
                self.watch_port(index, (replica, attempt))
            }
            agent::Effect::Sample { replica, attempt } => {
                self.schedule_runtime_event(index, 1, RuntimeEvent::Sampled { attempt: (replica, attempt) });
            }
            agent::Effect::Check { replica, attempt, probe } => self.run_check(index, (replica, attempt), probe),
            agent::Effect::WatchBusyMark { replica, attempt } => self.watch_busy_mark(index, (replica, attempt)),
            agent::Effect::LimitCpu { replica, attempt, .. } => self.check_cpu_limit((replica, attempt)),
            agent::Effect::LowerCpu { replica, attempt } => self.lower_cpu(index, (replica, attempt)),
            agent::Effect::WarmUp { replica, attempt, .. } => self.warm_up(index, (replica, attempt)),
            agent::Effect::SwapOut { replica, attempt, run, mode, .. } => {
                self.begin_swap_out(index, (replica, attempt), run, mode)
            }
            agent::Effect::Wake { replica, attempt } => self.wake_process(index, (replica, attempt)),
            agent::Effect::Thaw { replica, attempt } => self.thaw_process(index, (replica, attempt)),
            agent::Effect::LearnPages { replica, attempt } => self.learn_pages(index, (replica, attempt)),
            agent::Effect::Stop { replica, attempt, .. } => self.signal(index, (replica, attempt)),
            agent::Effect::Kill { replica, attempt } => {
                let (attempt, exit) = ((replica, attempt), agent::ExitStatus::Signal(9));
                self.thaw_process(index, attempt);
                self.schedule_runtime_event(index, 3, RuntimeEvent::Exits { attempt, exit });
            }
            agent::Effect::Forget { replica, attempt } => {
                self.servers[index].runtime.ended.remove(&(replica, attempt));
            }
            agent::Effect::CreateVolumes { replica, .. } => {
                self.invariants.violate(25, format!("no workload with the files of {replica} announces a shutdown"));
            }
            agent::Effect::HoldFiles { replica, .. } => self.hold_temporary_layer(index, replica),
            agent::Effect::DeleteFiles { replica } => self.delete_temporary_layer(index, replica),
            agent::Effect::UnknownContainer { .. } => self.counts.count("unknown containers found"),
            _ => {}
        }
    }

    pub(crate) fn schedule_runtime_event(&mut self, index: ServerIndex, delay: u64, news: RuntimeEvent) {
        let boot = self.servers[index].boot;
        self.schedule_in(delay, SimulationEvent::Runtime { server: index, boot, news });
    }

    fn has_runtime_faults(&self) -> bool {
        self.faults_active() && !self.has_traffic()
    }

    fn pull(&mut self, index: ServerIndex, image: String) {
        let fails = self.has_runtime_faults() && self.runtime_random.permille(30);
        let slow = self.has_runtime_faults() && self.runtime_random.permille(100);
        let delay = if slow { self.runtime_random.between(1_000, 6_000) } else { self.runtime_random.between(20, 200) };
        if fails {
            self.counts.count("image pulls failed");
        }
        self.schedule_runtime_event(index, delay, RuntimeEvent::Pulled { image, fails });
    }

    fn launch(&mut self, index: ServerIndex, attempt: Attempt, spec: agent::SpecDigest) {
        let (now, trouble) = (self.now, self.has_runtime_faults());
        let runtime = &self.servers[index].runtime;
        let (slow, failing) = (now < runtime.slow_until, now < runtime.failing_until);
        let Some((app, resources)) = self.invariants.start_terms(attempt.0) else { return };
        if !self.can_mount(index, spec) {
            self.counts.count("launches without their volume");
            let failure = agent::input::LaunchFailure::Transient("its volume is missing or in use".to_owned());
            return self.schedule_runtime_event(index, 5, RuntimeEvent::NotMounted { attempt, failure });
        }
        self.claim_layer(index, attempt.0, app, spec);
        let random = &mut self.runtime_random;
        let outcome = match random.below(1_000) {
            0..2 if trouble => LaunchOutcome::Impossible,
            2..20 if trouble => LaunchOutcome::Fails,
            20..700 if failing => LaunchOutcome::Fails,
            _ => LaunchOutcome::Runs,
        };
        let delay = if slow { random.between(500, 8_000) } else { random.between(5, 60) };
        // The start time of a replay includes the launch.
        let delay = if self.traffic.is_replay() { 0 } else { delay };
        let ignores_stop = random.permille(50) && !self.traffic.is_replay();
        let process = SimulatedProcess {
            stage: ProcessStage::Launching,
            app,
            spec,
            resources,
            since: now,
            listens: false,
            standby: ProcessStandby::default(),
            ignores_stop,
            busy_until: 0,
            cpu_us: 0,
            read_at: now,
        };
        self.servers[index].runtime.processes.insert(attempt, process);
        self.standby.changed_at = now;
        if slow {
            self.counts.count("launches slow");
        }
        if outcome != LaunchOutcome::Runs {
            self.counts.count("launches failed");
        }
        self.schedule_runtime_event(index, delay, RuntimeEvent::Launched { attempt, outcome });
        self.check_runtime(index, attempt);
        self.reach_release_step(ReleaseStep::Launching, spec);
    }

    /// Makes a replica of a bad release crash.
    fn advance_release(&mut self, index: ServerIndex, attempt: Attempt, step: ReleaseStep, spec: agent::SpecDigest) {
        self.reach_release_step(step, spec);
        if let Some(delay) = self.release_crash(step, spec) {
            let exit = agent::ExitStatus::Code(1);
            self.schedule_runtime_event(index, delay, RuntimeEvent::Exits { attempt, exit });
        }
    }

    fn watch_port(&mut self, index: ServerIndex, attempt: Attempt) {
        let Some(process) = self.servers[index].runtime.processes.get(&attempt) else { return };
        let delay = match self.time_until_listening(attempt) {
            Some(delay) => delay,
            None if process.listens => 1,
            None => self.runtime_random.between(5, 400),
        };
        self.schedule_runtime_event(index, delay, RuntimeEvent::Listens { attempt });
    }

    fn signal(&mut self, index: ServerIndex, attempt: Attempt) {
        self.thaw_process(index, attempt);
        self.schedule_runtime_event(index, 1, RuntimeEvent::Signalled { attempt });
        if self.signal_program(attempt) {
            return;
        }
        let Some(process) = self.servers[index].runtime.processes.get(&attempt) else { return };
        let stop_ms = self.stop_time(attempt);
        let delay = match (self.standby.is_crowded, process.standby.swapped.is_some()) {
            _ if stop_ms > 0 => stop_ms,
            (true, true) => self.standby.random.between(2, SLOW_STOP_MS),
            (false, _) if process.ignores_stop => return self.counts.count("stop signals ignored"),
            _ => self.runtime_random.between(2, 80),
        };
        self.schedule_runtime_event(index, delay, RuntimeEvent::Exits { attempt, exit: agent::ExitStatus::Code(0) });
    }

    pub(crate) fn handle_runtime_event(&mut self, index: ServerIndex, boot: u64, news: RuntimeEvent) {
        if self.servers[index].boot != boot || !self.servers[index].on {
            return;
        }
        match news {
            RuntimeEvent::Pulled { image, fails: true } => {
                let why = "the registry did not answer".to_owned();
                self.agent(index, [agent::Input::ImageFailed { image, retry: true, message: why }]);
            }
            RuntimeEvent::Pulled { image, fails: false } => self.agent(index, [agent::Input::ImageReady { image }]),
            RuntimeEvent::Launched { attempt, outcome } => self.finish_launch(index, attempt, outcome),
            RuntimeEvent::NotMounted { attempt: (replica, attempt), failure } => {
                self.agent(index, [agent::Input::LaunchFailed { replica, attempt, failure }]);
            }
            RuntimeEvent::Listens { attempt } => self.start_listening(index, attempt),
            RuntimeEvent::Exits { attempt, exit } => self.end_process(index, attempt, exit),
            RuntimeEvent::Sampled { attempt } => {
                let samples = vec![self.read_counters(index, attempt)];
                self.agent(index, self.sample_inputs(index, samples));
            }
            RuntimeEvent::Signalled { attempt: (replica, attempt) } => {
                self.agent(index, [agent::Input::StopSignalSent { replica, attempt }]);
            }
            RuntimeEvent::BusyMarkReleased { attempt: (replica, attempt) } => {
                self.agent(index, [agent::Input::BusyMarkReleased { replica, attempt }]);
            }
            RuntimeEvent::WorkerSampled { attempt: (replica, attempt), silent_ms } => {
                let silent_for = silent_ms.map(agent::Millis);
                let sample = agent::input::WorkerSample { silent_for, ..Default::default() };
                self.agent(index, [agent::Input::WorkerSampled { replica, attempt, sample }]);
            }
            RuntimeEvent::Standby { life, .. } if life != self.servers[index].life => {}
            RuntimeEvent::Standby { attempt, event, .. } => self.handle_standby_event(index, attempt, event),
            RuntimeEvent::Checked { attempt: (replica, attempt), probe, outcome } => {
                self.agent(index, [agent::Input::Checked { replica, attempt, probe, outcome }]);
            }
        }
    }

    fn finish_launch(&mut self, index: ServerIndex, attempt: Attempt, outcome: LaunchOutcome) {
        let runtime = &mut self.servers[index].runtime;
        let launching = |process: &&mut SimulatedProcess| process.stage == ProcessStage::Launching;
        let Some(process) = runtime.processes.get_mut(&attempt).filter(launching) else { return };
        let (replica, number_of_attempt) = attempt;
        if outcome == LaunchOutcome::Runs {
            process.stage = ProcessStage::Running;
            process.since = self.now;
            let (app, spec) = (process.app, process.spec);
            self.start_job(index, attempt, app, spec);
            self.start_seeder(index, attempt, spec);
            self.advance_release(index, attempt, ReleaseStep::Running, spec);
            self.start_program(index, attempt, spec);
            let address = address_of(attempt);
            return self.agent(index, [agent::Input::Launched { replica, attempt: number_of_attempt, address }]);
        }
        runtime.processes.remove(&attempt);
        let failure = match outcome {
            LaunchOutcome::Impossible => agent::input::LaunchFailure::Permanent("no such program".to_owned()),
            _ => agent::input::LaunchFailure::Transient("clone3 failed".to_owned()),
        };
        self.agent(index, [agent::Input::LaunchFailed { replica, attempt: number_of_attempt, failure }]);
    }

    fn start_listening(&mut self, index: ServerIndex, attempt: Attempt) {
        let Some(process) = self.servers[index].runtime.processes.get_mut(&attempt) else { return };
        let (first, spec) = (!std::mem::replace(&mut process.listens, true), process.spec);
        if first {
            self.advance_release(index, attempt, ReleaseStep::Ready, spec);
        }
        let (replica, attempt) = attempt;
        let input = match self.specs.get(&spec).filter(|spec| spec.template.like_docker.is_some()) {
            Some(spec) => {
                let listeners =
                    agent::docker::ListeningPorts { reachable: spec.known_ports().collect(), ..Default::default() };
                agent::Input::ListenersChanged { replica, attempt, listeners }
            }
            None => agent::Input::Listening { replica, attempt, listening: true },
        };
        self.agent(index, [input]);
    }

    pub(crate) fn end_process(&mut self, index: ServerIndex, attempt: Attempt, exit: agent::ExitStatus) {
        let runtime = &mut self.servers[index].runtime;
        let Some(process) = runtime.processes.remove(&attempt) else { return };
        runtime.ended.insert(attempt, exit);
        self.standby.changed_at = self.now;
        let is_hidden = self.options.injected_bug == InjectedBug::HideEvictedExit && self.was_evicted(attempt);
        self.end_program(attempt, exit);
        if is_hidden {
            return;
        }
        self.end_job(attempt, process.app, process.spec);
        if exit == agent::ExitStatus::Code(1) {
            self.reach_release_step(ReleaseStep::Crashed, process.spec);
        }
        let (replica, attempt) = attempt;
        self.agent(index, [agent::Input::Exited { replica, attempt, exit }]);
    }

    /// Adds the CPU time since the last reading: the declared CPU while busy, 2m while idle.
    pub(crate) fn read_counters(&mut self, index: ServerIndex, attempt: Attempt) -> agent::input::ReplicaSample {
        let now = self.now;
        let running = |process: &&mut SimulatedProcess| process.stage == ProcessStage::Running;
        let process = self.servers[index].runtime.processes.get_mut(&attempt).filter(running);
        let mut counters = process.map(|process| {
            let busy = process.busy_until.clamp(process.read_at, now) - process.read_at;
            let idle = now - process.read_at - busy;
            process.cpu_us += if process.standby.is_frozen { 0 } else { busy * process.resources.cpu.0 + idle * 2 };
            process.read_at = now;
            agent::input::UsageCounters {
                oom_kills: 0,
                cpu_us: process.cpu_us,
                memory: process.memory(now),
                frozen: process.standby.is_frozen,
                processes: 1,
                ..agent::input::UsageCounters::default()
            }
        });
        if let Some(counters) = &mut counters {
            self.read_program(attempt, counters);
            counters.busy_mark |= self.options.injected_bug == InjectedBug::ClaimBusyMarks;
        }
        agent::input::ReplicaSample { replica: attempt.0, attempt: attempt.1, counters }
    }
}

/// Returns when work that starts now ends.
pub(crate) fn busy_until(now: u64, random: &mut RandomStream) -> u64 {
    now + random.between(500, 20_000)
}
