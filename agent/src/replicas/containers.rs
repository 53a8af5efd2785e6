//! The container runtime as the agent uses it. Tests without root replace it by an in-memory one.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{PoisonError, RwLock};

use bellows_agent_core::ReplicaId;
use bellows_runtime::handle::{
    AdoptedContainer, EndedContainer, Error, ExecProcess, ExecStdio, FileCopy, LogFiles, LogPaths, MachineUsage,
    MainThreadState, MemoryAfterSwapOut, NetworkAccess, RunningContainer, Runtime, Stats, SwapOutOptions, Usage,
    WritableLayerUsage,
};
use bellows_runtime::mount_spec::MountedFile;
use bellows_runtime::spec::EgressTarget;
use bellows_runtime::volume::StoppedRoot;
use bellows_runtime::{ContainerId, ContainerLimits, ContainerSpec};

/// The operations of [`bellows_runtime::Runtime`], which documents them.
pub trait ContainerRuntime: Send + Sync + 'static {
    /// Returns once the container's program has been executed. It gets the files of its replica's previous attempt.
    fn launch(&self, spec: &ContainerSpec) -> Result<RunningContainer, Error>;
    fn signal(&self, id: &ContainerId, signal: i32) -> Result<(), Error>;
    /// Kills every process of the container.
    fn kill(&self, id: &ContainerId) -> Result<(), Error>;
    /// Collects the exit of a container. Its files stay for the next attempt.
    fn reap(&self, id: &ContainerId) -> Result<EndedContainer, Error>;
    /// Deletes the files of a replica's last attempt, and releases its resources.
    fn delete_files(&self, replica: ReplicaId);
    /// Returns the files of a replica's last attempt, if that has ended and they are not deleted.
    fn stopped_root(&self, replica: ReplicaId) -> Result<Option<StoppedRoot>, Error>;
    /// Lets the files of a replica that has ended for good outlast this process, until `delete_files`.
    fn hold_files(&self, replica: ReplicaId) -> Result<(), Error>;
    /// The same for an attempt that may still run.
    fn hold_files_of(&self, id: &ContainerId) -> Result<(), Error>;
    /// Returns the replicas whose files are held.
    fn held_replicas(&self) -> Result<Vec<ReplicaId>, Error>;
    /// Deletes the log and the record.
    fn forget(&self, id: &ContainerId) -> Result<(), Error>;
    /// Returns the containers of an earlier runtime.
    fn adopt(&self) -> Result<Vec<AdoptedContainer>, Error>;
    /// Changes the CPU, memory and process limits of a running container.
    fn set_limits(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<(), Error>;
    fn set_oom_score(&self, id: &ContainerId, score: i16) -> Result<(), Error>;
    fn restore_egress(&self, ids: &[ContainerId], allowed: bool, targets: &[EgressTarget]) -> Result<(), Error>;
    /// Names a firewall of another program that drops the egress of containers, and the remedy.
    fn egress_problem(&self) -> Option<String>;
    /// Sets the ports of a virtual address to which connections fail at once. Port 0 stands for all.
    fn set_refused_ports(&self, address_number: u32, ports: &[u16]) -> Result<(), Error>;
    fn usage(&self, id: &ContainerId) -> Result<Usage, Error>;
    fn held_busy_mark(&self, id: &ContainerId) -> Result<Option<OwnedFd>, Error>;
    fn main_thread_state(&self, id: &ContainerId) -> Result<MainThreadState, Error>;
    fn layer_usage(&self, id: &ContainerId) -> Result<WritableLayerUsage, Error>;
    fn layer_usage_at_exit(&self, id: &ContainerId) -> Result<Option<WritableLayerUsage>, Error>;
    fn node_usage(&self) -> Result<MachineUsage, Error>;
    fn log(&self, id: &ContainerId) -> Result<LogFiles, Error>;
    /// Returns the same files. They go to another container after `forget`.
    fn log_until_forgotten(&self, id: &ContainerId) -> Result<LogPaths, Error>;
    fn listening(&self, id: &ContainerId, port: u16) -> Result<bool, Error>;
    /// Returns the addresses of all its listening TCP sockets.
    fn listeners(&self, id: &ContainerId) -> Result<Vec<std::net::SocketAddr>, Error>;
    /// Copies files in or out of a container.
    fn copy(&self, spec: &ContainerSpec, what: FileCopy) -> Result<ExecProcess, Error>;
    fn stats(&self, id: &ContainerId) -> Result<Stats, Error>;
    /// Freezes all processes and lets the kernel reclaim their memory. Undoes it when `wanted` turns false.
    /// Returns the memory before and after, in bytes.
    fn freeze(&self, id: &ContainerId, wanted: &dyn Fn() -> bool) -> Result<(u64, u64), Error>;
    /// Lets a frozen container continue, and forbids it to swap.
    fn thaw(&self, id: &ContainerId) -> Result<(), Error>;
    /// Moves the memory to swap until `wanted` turns false. Returns what the container costs afterwards, in bytes.
    fn swap_out(
        &self,
        id: &ContainerId,
        options: SwapOutOptions<'_>,
        wanted: &dyn Fn() -> bool,
    ) -> Result<MemoryAfterSwapOut, Error>;
    /// Sets its limits, and lets the kernel swap it until it is woken.
    fn lower_priority(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<(), Error>;
    /// Forbids swap, thaws the container and sets its limits. Returns whether it was frozen.
    fn wake(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<bool, Error>;
    /// Starts to read the learned pages from swap.
    fn prefetch(&self, id: &ContainerId) -> Result<(), Error>;
    /// Records the pages that were used since the last swap-out.
    fn learn_pages(&self, id: &ContainerId) -> Result<(), Error>;
    /// Executes a program in a running container.
    fn execute(&self, spec: &ContainerSpec, how: ExecStdio) -> Result<ExecProcess, Error>;
    /// Returns a non-blocking TCP socket in the container's network namespace, not yet connected.
    fn socket(&self, id: &ContainerId) -> Result<OwnedFd, Error>;
    fn socket_v6(&self, id: &ContainerId) -> Result<OwnedFd, Error>;
    fn address(&self, id: &ContainerId) -> Result<Ipv4Addr, Error>;
    fn network_access(&self, id: &ContainerId) -> Result<NetworkAccess, Error>;
    fn replace_secret(&self, id: &ContainerId, path: (&Path, &str), file: &MountedFile) -> Result<bool, Error>;
    /// Ends all containers and removes everything the runtime made. No other call may follow.
    fn shutdown(&self) -> Result<(), Error>;
    /// Releases the runtime and lets all containers run on. No other call may follow.
    fn leave(&self);
}

/// A runtime that is taken out at shutdown. Calls that still hold a reference then fail with an error.
pub(crate) struct SharedRuntime(RwLock<Option<Runtime>>);

impl SharedRuntime {
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self(RwLock::new(Some(runtime)))
    }

    fn with<T>(&self, call: impl FnOnce(&Runtime) -> Result<T, Error>) -> Result<T, Error> {
        let runtime = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let closed = || Error::Machine("anything", io::Error::other("the agent is shutting down"));
        call(runtime.as_ref().ok_or_else(closed)?)
    }

    fn take(&self) -> Option<Runtime> {
        self.0.write().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl ContainerRuntime for SharedRuntime {
    fn launch(&self, spec: &ContainerSpec) -> Result<RunningContainer, Error> {
        self.with(|runtime| runtime.launch_or_restart(spec, replica_part(&spec.id)))
    }
    fn signal(&self, id: &ContainerId, signal: i32) -> Result<(), Error> {
        self.with(|runtime| runtime.signal(id, signal))
    }
    fn kill(&self, id: &ContainerId) -> Result<(), Error> {
        self.with(|runtime| runtime.kill(id))
    }
    fn reap(&self, id: &ContainerId) -> Result<EndedContainer, Error> {
        self.with(|runtime| runtime.reap_and_keep_files(id, replica_part(id)))
    }
    fn delete_files(&self, replica: ReplicaId) {
        // A runtime that was shut down has deleted them already.
        if let Some(runtime) = &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            runtime.delete_files(&replica.to_string());
        }
    }
    fn stopped_root(&self, replica: ReplicaId) -> Result<Option<StoppedRoot>, Error> {
        self.with(|runtime| runtime.stopped_root(&replica.to_string()))
    }
    fn hold_files(&self, replica: ReplicaId) -> Result<(), Error> {
        self.with(|runtime| runtime.hold_files(&replica.to_string()))
    }
    fn hold_files_of(&self, id: &ContainerId) -> Result<(), Error> {
        self.with(|runtime| runtime.hold_files_of(id, replica_part(id)))
    }
    fn held_replicas(&self) -> Result<Vec<ReplicaId>, Error> {
        Ok(self.with(Runtime::held_keys)?.iter().filter_map(|key| key.parse().ok()).collect())
    }
    fn forget(&self, id: &ContainerId) -> Result<(), Error> {
        self.with(|runtime| runtime.forget(id))
    }
    fn adopt(&self) -> Result<Vec<AdoptedContainer>, Error> {
        self.with(Runtime::adopt)
    }
    fn set_limits(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<(), Error> {
        self.with(|runtime| runtime.set_limits(id, limits))
    }
    fn set_oom_score(&self, id: &ContainerId, score: i16) -> Result<(), Error> {
        self.with(|runtime| runtime.set_oom_score(id, score))
    }
    fn restore_egress(&self, ids: &[ContainerId], allowed: bool, targets: &[EgressTarget]) -> Result<(), Error> {
        self.with(|runtime| runtime.restore_egress(ids, allowed, targets))
    }
    fn egress_problem(&self) -> Option<String> {
        self.with(|runtime| Ok(runtime.egress_problem())).ok()?
    }
    fn set_refused_ports(&self, address_number: u32, ports: &[u16]) -> Result<(), Error> {
        self.with(|runtime| runtime.set_refused_ports(address_number, ports))
    }
    fn usage(&self, id: &ContainerId) -> Result<Usage, Error> {
        self.with(|runtime| runtime.usage(id))
    }
    fn held_busy_mark(&self, id: &ContainerId) -> Result<Option<OwnedFd>, Error> {
        self.with(|runtime| runtime.held_busy_mark(id))
    }
    fn main_thread_state(&self, id: &ContainerId) -> Result<MainThreadState, Error> {
        self.with(|runtime| runtime.main_thread_state(id))
    }
    fn layer_usage(&self, id: &ContainerId) -> Result<WritableLayerUsage, Error> {
        self.with(|runtime| runtime.layer_usage(id))
    }
    fn layer_usage_at_exit(&self, id: &ContainerId) -> Result<Option<WritableLayerUsage>, Error> {
        self.with(|runtime| runtime.layer_usage_at_exit(id))
    }
    fn node_usage(&self) -> Result<MachineUsage, Error> {
        self.with(Runtime::node_usage)
    }
    fn log(&self, id: &ContainerId) -> Result<LogFiles, Error> {
        self.with(|runtime| runtime.log(id))
    }
    fn log_until_forgotten(&self, id: &ContainerId) -> Result<LogPaths, Error> {
        self.with(|runtime| runtime.log_until_forgotten(id))
    }
    fn listening(&self, id: &ContainerId, port: u16) -> Result<bool, Error> {
        self.with(|runtime| runtime.listening(id, port))
    }
    fn listeners(&self, id: &ContainerId) -> Result<Vec<std::net::SocketAddr>, Error> {
        self.with(|runtime| runtime.listeners(id))
    }
    fn copy(&self, spec: &ContainerSpec, what: FileCopy) -> Result<ExecProcess, Error> {
        self.with(|runtime| runtime.copy(spec, what))
    }
    fn stats(&self, id: &ContainerId) -> Result<Stats, Error> {
        self.with(|runtime| runtime.stats(id))
    }
    fn freeze(&self, id: &ContainerId, wanted: &dyn Fn() -> bool) -> Result<(u64, u64), Error> {
        self.with(|runtime| runtime.freeze_if(id, wanted).and_then(|()| runtime.reclaim_if(id, wanted)))
    }
    fn thaw(&self, id: &ContainerId) -> Result<(), Error> {
        self.with(|runtime| runtime.thaw(id))
    }
    fn swap_out(
        &self,
        id: &ContainerId,
        options: SwapOutOptions<'_>,
        wanted: &dyn Fn() -> bool,
    ) -> Result<MemoryAfterSwapOut, Error> {
        self.with(|runtime| runtime.swap_out(id, options, wanted))
    }
    fn lower_priority(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<(), Error> {
        self.with(|runtime| runtime.lower_priority(id, limits))
    }
    fn wake(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<bool, Error> {
        self.with(|runtime| runtime.wake(id, limits))
    }
    fn prefetch(&self, id: &ContainerId) -> Result<(), Error> {
        self.with(|runtime| runtime.prefetch(id))
    }
    fn learn_pages(&self, id: &ContainerId) -> Result<(), Error> {
        self.with(|runtime| runtime.learn_pages(id))
    }
    fn execute(&self, spec: &ContainerSpec, how: ExecStdio) -> Result<ExecProcess, Error> {
        self.with(|runtime| runtime.execute(spec, how))
    }
    fn address(&self, id: &ContainerId) -> Result<Ipv4Addr, Error> {
        self.with(|runtime| runtime.address(id))
    }
    fn socket_v6(&self, id: &ContainerId) -> Result<OwnedFd, Error> {
        self.with(|runtime| runtime.socket_v6(id))
    }
    fn socket(&self, id: &ContainerId) -> Result<OwnedFd, Error> {
        self.with(|runtime| runtime.socket(id))
    }
    fn network_access(&self, id: &ContainerId) -> Result<NetworkAccess, Error> {
        self.with(|runtime| runtime.network_access(id))
    }

    fn replace_secret(&self, id: &ContainerId, path: (&Path, &str), file: &MountedFile) -> Result<bool, Error> {
        self.with(|runtime| runtime.replace_secret(id, path, file))
    }

    fn shutdown(&self) -> Result<(), Error> {
        self.take().map_or(Ok(()), Runtime::shutdown)
    }
    fn leave(&self) {
        drop(self.take());
    }
}

/// Returns the container id of one attempt: `1-2-57.1`.
pub(crate) fn container_id(replica: ReplicaId, attempt: u32) -> ContainerId {
    ContainerId::new(format!("{replica}.{attempt}")).expect("digits, dashes and a dot are a container id")
}

/// Returns what the ids of all attempts of a replica share: `1-2-57`.
fn replica_part(id: &ContainerId) -> &str {
    id.as_str().rsplit_once('.').map_or(id.as_str(), |(replica, _)| replica)
}

/// Returns `None` for a container that this agent did not start.
pub(crate) fn parse_container_id(id: &ContainerId) -> Option<(ReplicaId, u32)> {
    let (replica, attempt) = id.as_str().rsplit_once('.')?;
    Some((replica.parse().ok()?, attempt.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_ids_are_parsed_back() {
        let id: ReplicaId = "1-2-57".parse().expect("a replica id");
        assert_eq!(container_id(id, 3).as_str(), "1-2-57.3");
        assert_eq!(parse_container_id(&container_id(id, 3)), Some((id, 3)));
        assert_eq!(parse_container_id(&ContainerId::new("bench.1").expect("an id")), None);
    }
}
