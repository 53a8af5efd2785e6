//! What the container runtime does for standby replicas: warm-up requests, swap-outs and wakes.

use bellows_agent_core as agent;
use bellows_types::app::StandbyMode;

use crate::chaos::InjectedBug;
use crate::chaos::event::{Attempt, RuntimeEvent, ServerIndex};
use crate::chaos::runtime::SimulatedProcess;
use crate::chaos::simulation::Simulation;

const WARM_UP_TIMEOUT_MS: u64 = 30_000;
/// What the kernel keeps of a frozen process.
const FROZEN_MEMORY: agent::Bytes = agent::Bytes(3 << 20);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessStandby {
    /// Since when it has been in swap or on its way there.
    pub(crate) asleep_since: Option<u64>,
    /// It starts in the background.
    pub(crate) has_low_cpu: bool,
    pub(crate) is_frozen: bool,
    /// The run of the swap-out that is under way.
    swap_out: Option<u64>,
    pub(crate) swapped: Option<SwappedMemory>,
    knows_pages: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SwappedMemory {
    /// What the latest swap-out has left in memory.
    pub(crate) settled: agent::Bytes,
    at: u64,
    /// Timers and background work read this many bytes back each millisecond.
    growth: u64,
}

/// Ends with the agent's process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StandbyEvent {
    WarmedUp { fails: bool },
    SwappedOut { run: u64 },
    CommandStarts,
    CommandEnds,
}

/// Returns how long a woken replica needs to read its pages back.
pub fn wake_time(mode: StandbyMode) -> agent::Millis {
    agent::Millis(if mode == StandbyMode::Frozen { 50 } else { 10 })
}

impl ProcessStandby {
    pub(crate) fn is_out_of_service(&self) -> bool {
        self.has_low_cpu || self.asleep_since.is_some()
    }
}

impl SimulatedProcess {
    /// Growth ends at half of the declared memory.
    pub(crate) fn memory(&self, now: u64) -> agent::Bytes {
        let Some(SwappedMemory { settled, at, growth }) = self.standby.swapped else { return self.resources.memory };
        settled.max(agent::Bytes((settled.0 + growth * (now - at)).min(self.resources.memory.0 / 2)))
    }

    /// Returns the least that its agent must reserve for it.
    pub(crate) fn reservation(&self) -> agent::Resources {
        let swapped_out =
            |swapped: SwappedMemory| agent::Resources { cpu: agent::CpuMilli(0), memory: swapped.settled };
        self.standby.swapped.map_or(self.resources, swapped_out)
    }
}

impl Simulation {
    fn standby_mut(&mut self, server: ServerIndex, attempt: Attempt) -> Option<&mut ProcessStandby> {
        self.servers[server].runtime.processes.get_mut(&attempt).map(|process| &mut process.standby)
    }

    pub(super) fn schedule_standby_event(
        &mut self,
        server: ServerIndex,
        delay: u64,
        attempt: Attempt,
        event: StandbyEvent,
    ) {
        let life = self.servers[server].life;
        self.schedule_runtime_event(server, delay, RuntimeEvent::Standby { attempt, life, event });
    }

    pub(crate) fn lower_cpu(&mut self, server: ServerIndex, attempt: Attempt) {
        let Some(standby) = self.standby_mut(server, attempt) else { return };
        standby.has_low_cpu = true;
        self.counts.count("starts in the background");
        self.update_program_standby(server, attempt);
    }

    pub(crate) fn warm_up(&mut self, server: ServerIndex, attempt: Attempt) {
        let delay = self.time_until_loaded(attempt) + self.standby.random.between(2, 50);
        let fails = delay > WARM_UP_TIMEOUT_MS || (self.standby.is_drawn && self.standby.random.permille(50));
        self.counts.count("warm-up requests");
        self.schedule_standby_event(server, delay.min(WARM_UP_TIMEOUT_MS), attempt, StandbyEvent::WarmedUp { fails });
    }

    pub(crate) fn begin_swap_out(&mut self, server: ServerIndex, attempt: Attempt, run: u64, mode: StandbyMode) {
        let now = self.now;
        let Some(standby) = self.standby_mut(server, attempt) else { return };
        (standby.swap_out, standby.is_frozen) = (Some(run), mode == StandbyMode::Frozen);
        let is_first = standby.asleep_since.is_none();
        standby.asleep_since.get_or_insert(now);
        if is_first {
            self.standby.changed_at = now;
            self.draw_command(server, attempt);
        }
        self.counts.count(if is_first { "swap-outs" } else { "swap-outs repeated" });
        self.event_log.note(now, "replica is swapped out on a server", attempt.0.counter, server as u64);
        let delay = self.standby.random.between(100, 600);
        self.schedule_standby_event(server, delay, attempt, StandbyEvent::SwappedOut { run });
        self.update_program_standby(server, attempt);
    }

    pub(crate) fn wake_process(&mut self, server: ServerIndex, attempt: Attempt) {
        let is_performed = self.options.injected_bug != InjectedBug::SkipWake;
        let Some(standby) = self.standby_mut(server, attempt).filter(|_| is_performed) else { return };
        let awake = ProcessStandby { knows_pages: standby.knows_pages, ..ProcessStandby::default() };
        let before = std::mem::replace(standby, awake);
        if !before.is_out_of_service() {
            return;
        }
        self.standby.changed_at = self.now;
        self.event_log.note(self.now, "replica is woken on a server", attempt.0.counter, server as u64);
        self.counts.count(match before {
            ProcessStandby { swapped: Some(_), is_frozen: true, .. } => "wakes of frozen replicas",
            ProcessStandby { swapped: Some(_), .. } => "wakes",
            ProcessStandby { asleep_since: Some(_), .. } => "wakes during a swap-out",
            _ => "wakes during a start",
        });
        self.check_wake(server, attempt, before);
        if before.swapped.is_some() {
            let mode = if before.is_frozen { StandbyMode::Frozen } else { StandbyMode::Running };
            self.delay_program(attempt, wake_time(mode).0);
        }
        self.update_program_standby(server, attempt);
    }

    pub(crate) fn learn_pages(&mut self, server: ServerIndex, attempt: Attempt) {
        let Some(standby) = self.standby_mut(server, attempt) else { return };
        standby.knows_pages = true;
        self.counts.count("used pages recorded");
    }

    /// Cancels the swap-out of a process that gets a signal or a command, and thaws it.
    pub(crate) fn thaw_process(&mut self, server: ServerIndex, attempt: Attempt) {
        let Some(standby) = self.standby_mut(server, attempt).filter(|one| one.asleep_since.is_some()) else { return };
        (standby.swap_out, standby.is_frozen) = (None, false);
        self.update_program_standby(server, attempt);
    }

    pub(crate) fn handle_standby_event(&mut self, server: ServerIndex, attempt: Attempt, event: StandbyEvent) {
        match event {
            StandbyEvent::WarmedUp { fails } => {
                let failure = fails.then(|| "no answer".to_owned());
                self.agent(server, [agent::Input::WarmedUp { replica: attempt.0, attempt: attempt.1, failure }]);
            }
            StandbyEvent::SwappedOut { run } => self.finish_swap_out(server, attempt, run),
            StandbyEvent::CommandStarts => self.start_command(server, attempt),
            StandbyEvent::CommandEnds => self.end_command(server, attempt),
        }
    }

    fn finish_swap_out(&mut self, server: ServerIndex, attempt: Attempt, run: u64) {
        let is_under_way = |process: &&mut SimulatedProcess| process.standby.swap_out == Some(run);
        let Some(process) = self.servers[server].runtime.processes.get_mut(&attempt).filter(is_under_way) else {
            return;
        };
        let (declared, standby) = (process.resources.memory, &mut process.standby);
        let settled = match () {
            () if !self.standby.has_swap[server] => declared,
            () if standby.is_frozen => FROZEN_MEMORY.min(declared),
            () => agent::Bytes(declared.0 / if standby.knows_pages { 4 } else { 8 }),
        };
        // A swap-out brings no page back, also when it thaws a process.
        let settled = standby.swapped.map_or(settled, |earlier| earlier.settled.min(settled));
        let may_grow = self.standby.is_drawn && !standby.is_frozen;
        let growth = self.standby.random.pick(&[0, 0, 100, 2_000]).filter(|_| may_grow).unwrap_or(0);
        (standby.swap_out, standby.swapped) = (None, Some(SwappedMemory { settled, at: self.now, growth }));
        self.check_swapped_out_program(attempt);
        self.update_program_standby(server, attempt);
        let (replica, attempt) = attempt;
        let outcome = Ok(agent::input::SwapOutResult { memory: settled, awake_memory: declared });
        self.agent(server, [agent::Input::SwappedOut { replica, attempt, run, outcome }]);
    }
}
