//! An in-memory container runtime. The program's name chooses the behaviour: `serve` runs until the stop signal, `unresponsive` until it is
//! killed, `crash` exits with code 3 at once.

use std::collections::BTreeMap;
use std::io::{PipeReader, PipeWriter, Write};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use bellows_agent::ContainerRuntime;
use bellows_runtime::handle::{
    AdoptedContainer, ContainerExit, EndedContainer, Error, ExecProcess, ExecStdio, FileCopy, LaunchTimings, LogFiles,
    LogPaths, MachineUsage, MainThreadState, MemoryAfterSwapOut, RunningContainer, Stats, SwapOutOptions, Usage,
    WritableLayerUsage,
};
use bellows_runtime::mount_spec::MountedFile;
use bellows_runtime::spec::EgressTarget;
use bellows_runtime::{ContainerId, ContainerLimits, ContainerSpec};

pub struct MemoryRuntime {
    logs: PathBuf,
    state: Mutex<BTreeMap<ContainerId, Container>>,
}

struct Container {
    spec: ContainerSpec,
    reader: PipeReader,
    /// Held while it runs. Dropping it makes `reader` readable, like a pidfd.
    alive: Option<PipeWriter>,
    exit: ContainerExit,
    frozen: bool,
}

impl MemoryRuntime {
    pub fn new(logs: PathBuf) -> Arc<Self> {
        Arc::new(Self { logs, state: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ContainerId, Container>> {
        self.state.lock().expect("no test panics with the lock held")
    }

    pub fn running(&self) -> Vec<String> {
        self.lock().iter().filter(|(_, c)| c.alive.is_some()).map(|(id, _)| id.to_string()).collect()
    }

    pub fn spec(&self, id: &str) -> Option<ContainerSpec> {
        self.lock().get(&ContainerId::new(id).expect("an id")).map(|c| c.spec.clone())
    }

    pub fn end(&self, id: &ContainerId, exit: ContainerExit) -> Result<(), Error> {
        let mut state = self.lock();
        let container = state.get_mut(id).ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
        if container.alive.take().is_some() {
            container.exit = exit;
        }
        Ok(())
    }

    /// Returns whether it was frozen before.
    fn set_frozen(&self, id: &ContainerId, frozen: bool, wanted: &dyn Fn() -> bool) -> Result<bool, Error> {
        let mut state = self.lock();
        let container = state.get_mut(id).ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
        if !wanted() {
            return Err(Error::SwapOutCancelled(id.clone()));
        }
        Ok(std::mem::replace(&mut container.frozen, frozen))
    }

    fn program(&self, id: &ContainerId) -> Result<String, Error> {
        let state = self.lock();
        let container = state.get(id).ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
        Ok(container.spec.args[0].clone())
    }
}

fn running(id: &ContainerId, reader: &PipeReader) -> RunningContainer {
    RunningContainer {
        id: id.clone(),
        pid: 1,
        pidfd: reader.try_clone().expect("a pipe").into(),
        address: Ipv4Addr::new(10, 251, 0, 1),
        started_unix_ms: 1,
        timings: LaunchTimings::default(),
    }
}

fn ended(id: &ContainerId, exit: ContainerExit) -> EndedContainer {
    EndedContainer { id: id.clone(), exit, started_unix_ms: 1, ended_unix_ms: 2 }
}

impl ContainerRuntime for MemoryRuntime {
    fn launch(&self, spec: &ContainerSpec) -> Result<RunningContainer, Error> {
        spec.check()?;
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let started = running(&spec.id, &reader);
        let (alive, exit) = match spec.args[0].as_str() {
            "crash" => (None, ContainerExit::Code(3)),
            _ => (Some(writer), ContainerExit::Unknown),
        };
        let mut log = std::fs::File::create(self.logs.join(spec.id.as_str())).expect("a log file");
        writeln!(log, "#{:020} {:020}", 0, 0).expect("written");
        writeln!(log, "1 stdout F hello from {}", spec.id).expect("written");
        self.lock().insert(spec.id.clone(), Container { spec: spec.clone(), reader, alive, exit, frozen: false });
        Ok(started)
    }
    fn signal(&self, id: &ContainerId, signal: i32) -> Result<(), Error> {
        match self.program(id)?.as_str() {
            "unresponsive" => Ok(()),
            _ => self.end(id, ContainerExit::Signal(signal)),
        }
    }
    fn kill(&self, id: &ContainerId) -> Result<(), Error> {
        self.end(id, ContainerExit::Signal(9))
    }
    fn reap(&self, id: &ContainerId) -> Result<EndedContainer, Error> {
        let state = self.lock();
        let container = state.get(id).ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
        assert!(container.alive.is_none(), "{id} is reaped while it runs");
        Ok(ended(id, container.exit))
    }
    fn delete_files(&self, _: bellows_agent_core::ReplicaId) {}
    fn stopped_root(
        &self,
        _: bellows_agent_core::ReplicaId,
    ) -> Result<Option<bellows_runtime::volume::StoppedRoot>, Error> {
        Ok(None)
    }
    fn hold_files(&self, _: bellows_agent_core::ReplicaId) -> Result<(), Error> {
        Ok(())
    }
    fn hold_files_of(&self, _: &ContainerId) -> Result<(), Error> {
        Ok(())
    }
    fn held_replicas(&self) -> Result<Vec<bellows_agent_core::ReplicaId>, Error> {
        Ok(Vec::new())
    }
    fn forget(&self, id: &ContainerId) -> Result<(), Error> {
        self.lock().remove(id).map(drop).ok_or_else(|| Error::NoSuchContainer(id.clone()))
    }
    fn adopt(&self) -> Result<Vec<AdoptedContainer>, Error> {
        let state = self.lock();
        let adopt = |(id, container): (&ContainerId, &Container)| match &container.alive {
            Some(_) => AdoptedContainer::Running(running(id, &container.reader)),
            None => AdoptedContainer::Ended(ended(id, container.exit)),
        };
        Ok(state.iter().map(adopt).collect())
    }
    fn set_limits(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<(), Error> {
        let mut state = self.lock();
        let container = state.get_mut(id).ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
        container.spec.limits = limits.clone();
        Ok(())
    }
    fn set_oom_score(&self, id: &ContainerId, score: i16) -> Result<(), Error> {
        self.lock().get_mut(id).ok_or_else(|| Error::NoSuchContainer(id.clone()))?.spec.oom_score = score;
        Ok(())
    }
    fn usage(&self, id: &ContainerId) -> Result<Usage, Error> {
        let frozen = self.lock().get(id).ok_or_else(|| Error::NoSuchContainer(id.clone()))?.frozen;
        Ok(Usage { frozen, cpu_us: 1_000, memory_bytes: 4_096, processes: 2, ..Usage::default() })
    }
    fn held_busy_mark(&self, id: &ContainerId) -> Result<Option<std::os::fd::OwnedFd>, Error> {
        self.program(id).map(|_| None)
    }
    fn main_thread_state(&self, id: &ContainerId) -> Result<MainThreadState, Error> {
        self.program(id).map(|_| MainThreadState::Sleeping)
    }
    fn layer_usage(&self, id: &ContainerId) -> Result<WritableLayerUsage, Error> {
        self.program(id).map(|_| WritableLayerUsage::default())
    }
    fn layer_usage_at_exit(&self, _: &ContainerId) -> Result<Option<WritableLayerUsage>, Error> {
        Ok(None)
    }
    fn node_usage(&self) -> Result<MachineUsage, Error> {
        Ok(MachineUsage {
            idle_slots: 0,
            cpu_us: 5_000,
            memory_bytes: 1 << 20,
            capacity_cpu_milli: 4_000,
            capacity_memory_bytes: 1 << 30,
            pressure: None,
            machine_busy_us: None,
        })
    }
    fn log(&self, id: &ContainerId) -> Result<LogFiles, Error> {
        self.program(id)?;
        let newer = self.logs.join(id.as_str());
        Ok(LogFiles { older: self.logs.join("none"), newer, rotations: 0, lost_bytes: 0 })
    }
    fn log_until_forgotten(&self, id: &ContainerId) -> Result<LogPaths, Error> {
        self.log(id).map(|files| LogPaths { files: [files.older, files.newer], record: self.logs.join("none") })
    }
    fn listening(&self, id: &ContainerId, port: u16) -> Result<bool, Error> {
        self.program(id)?;
        Ok(port == 80)
    }
    fn listeners(&self, id: &ContainerId) -> Result<Vec<std::net::SocketAddr>, Error> {
        self.program(id).map(|_| vec![([0, 0, 0, 0], 80).into()])
    }
    fn copy(&self, spec: &ContainerSpec, _: FileCopy) -> Result<ExecProcess, Error> {
        self.program(&spec.id)?;
        Err(Error::Frozen(spec.id.clone())) // not supported in memory
    }
    fn stats(&self, id: &ContainerId) -> Result<Stats, Error> {
        Ok(Stats { usage: self.usage(id)?, memory_peak_bytes: Some(8_192), ..Stats::default() })
    }
    fn freeze(&self, id: &ContainerId, _wanted: &dyn Fn() -> bool) -> Result<(u64, u64), Error> {
        self.program(id).map(|_| (4_096, 0))
    }
    fn thaw(&self, id: &ContainerId) -> Result<(), Error> {
        self.set_frozen(id, false, &|| true).map(drop)
    }
    fn swap_out(
        &self,
        id: &ContainerId,
        options: SwapOutOptions<'_>,
        wanted: &dyn Fn() -> bool,
    ) -> Result<MemoryAfterSwapOut, Error> {
        self.set_frozen(id, options.freeze, wanted).map(|_| MemoryAfterSwapOut { bytes: 4_096, awake_bytes: 8_192 })
    }
    fn lower_priority(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<(), Error> {
        self.set_limits(id, limits)
    }
    fn wake(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<bool, Error> {
        self.set_limits(id, limits)?;
        self.set_frozen(id, false, &|| true)
    }
    fn prefetch(&self, id: &ContainerId) -> Result<(), Error> {
        self.program(id).map(drop)
    }
    fn learn_pages(&self, id: &ContainerId) -> Result<(), Error> {
        self.program(id).map(drop)
    }
    fn execute(&self, spec: &ContainerSpec, _: ExecStdio) -> Result<ExecProcess, Error> {
        self.program(&spec.id)?;
        Err(Error::Frozen(spec.id.clone())) // not supported in memory
    }
    fn address(&self, id: &ContainerId) -> Result<Ipv4Addr, Error> {
        self.program(id).map(|_| Ipv4Addr::LOCALHOST)
    }
    fn leave(&self) {}
    fn socket_v6(&self, id: &ContainerId) -> Result<OwnedFd, Error> {
        self.socket(id)
    }
    fn socket(&self, id: &ContainerId) -> Result<OwnedFd, Error> {
        Err(Error::NoSuchContainer(id.clone()))
    }

    fn restore_egress(&self, _: &[ContainerId], _: bool, _: &[EgressTarget]) -> Result<(), Error> {
        Ok(())
    }

    fn egress_problem(&self) -> Option<String> {
        None
    }

    fn set_refused_ports(&self, _: u32, _: &[u16]) -> Result<(), Error> {
        Ok(())
    }

    fn network_access(&self, id: &ContainerId) -> Result<bellows_runtime::handle::NetworkAccess, Error> {
        Err(Error::NoSuchContainer(id.clone()))
    }

    fn replace_secret(&self, id: &ContainerId, _: (&Path, &str), _: &MountedFile) -> Result<bool, Error> {
        Err(Error::NoSuchContainer(id.clone()))
    }

    fn shutdown(&self) -> Result<(), Error> {
        let ids: Vec<ContainerId> = self.lock().keys().cloned().collect();
        ids.iter().try_for_each(|id| self.kill(id))
    }
}
