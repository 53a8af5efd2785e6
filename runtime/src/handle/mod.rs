//! The runtime's API: start, launch, signal, reap, adopt, measure. Methods block and may be called from several threads.

mod adopt;
mod config;
mod container;
mod container_dirs;
mod container_table;
mod cpu_pin;
mod deferred_unmount;
mod error;
mod exec;
mod fd_reserve;
mod held_files;
mod image_mount_cache;
mod launchers;
mod log;
mod machine;
mod mounts;
mod oom_scores;
mod process_identity;
mod record;
mod restart;
mod retained_mounts;
mod rootfs_reuse;
mod slots;
mod standby;
mod start_container;
mod stats;
mod types;
mod unmanaged;
mod unused_slots;
mod writable_layer;

pub use config::{Capacity, Ipv4Subnet, LauncherCommand, PoolSizes, RuntimeConfig, SubnetError};
pub use error::Error;
pub use exec::{ExecProcess, ExecStdio, ExecStreams, FileCopy, TerminalSize};
pub use launchers::LauncherError;
pub use log::{LogPart, LogPaths, LogReader};
pub use slots::SlotError;
pub use standby::{MemoryAfterSwapOut, SwapOutOptions};
pub use types::{
    AdoptedContainer, ContainerExit, EndedContainer, LaunchTimings, LogFiles, MachineUsage, NetworkAccess, Pressure,
    RunningContainer, Stats, UnmanagedContainer, Usage, WritableLayerUsage,
};

pub use crate::kernel::threads::MainThreadState;
pub use crate::probe::Feature;

use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::net::AddressFamily;

use self::container_table::ContainerTable;
use self::fd_reserve::FdReserve;
use self::held_files::HeldFiles;
use self::launchers::Launchers;
use self::slots::{SlotFactory, SlotPool};
use crate::kernel::cgroup::NodeCgroup;
use crate::launch::CGROUP_ROOT;
use crate::net;
use crate::spec::{ContainerId, ContainerLimits, ContainerSpec, EgressTarget};

/// Runs containers under one cgroup, with one subnet and one state directory. Dropping it leaves the containers running. When none runs,
/// only logs and records remain.
#[derive(Debug)]
pub struct Runtime {
    config: RuntimeConfig,
    containers: ContainerTable,
    // Dropped before the slots, which remove the node's cgroup only when no process (such as a launcher) is left in it.
    launchers: Launchers,
    slots: SlotPool,
    adopted: Mutex<Vec<AdoptedContainer>>,
    unmanaged: unmanaged::UnmanagedSlots,
    held: HeldFiles,
    fd_reserve: FdReserve,
}

impl Runtime {
    /// Finds the containers of an earlier runtime, makes the node's cgroup (or takes the one in which they run), starts the launchers and
    /// begins to fill the pool of slots.
    ///
    /// Makes this process a subreaper (PR_SET_CHILD_SUBREAPER), so that containers whose launcher died become its children.
    pub fn start(config: RuntimeConfig) -> Result<Self, Error> {
        Self::start_with(config, net::InheritedCallSockets::new())
    }

    /// As [`Self::start`]. Running containers keep the given sockets for their calls to other apps.
    pub fn start_with(config: RuntimeConfig, call_sockets: net::InheritedCallSockets) -> Result<Self, Error> {
        process_identity::become_subreaper()?;
        crate::launch::raise_open_files();
        let fd_reserve = FdReserve::new().map_err(|source| Error::Machine("a reserve of file descriptors", source))?;
        let containers = ContainerTable::open(&config.state)?;
        let mut recorded = adopt::RecordedContainers::read(&containers)?;
        let base = recorded.cgroup_base(&config.cgroup_parent)?;
        let root = Path::new(CGROUP_ROOT);
        let cgroups = NodeCgroup::prepare(root, &config.cgroup_parent, config.capacity, base.as_deref())?;
        let mut factory = SlotFactory::new(cgroups, config.subnet, config.uid_base)?;
        if let Some(range) = config.app_range {
            factory.networks.capture_calls(range);
        }
        let launchers =
            Launchers::start(config.launcher.clone(), factory.layer_mode(), config.launchers, &factory.cgroups);
        let launchers = launchers.map_err(Error::Start)?;
        factory.networks.inherit_call_sockets(call_sockets);
        let adoption = adopt::adopt(&containers, &factory, recorded)?;
        factory.networks.inherit_call_sockets(net::InheritedCallSockets::new());
        let slots = SlotPool::start(factory, config.pool, &adoption.used_slots)?;
        let adopted = Mutex::new(adoption.containers);
        let held = HeldFiles::new(&config.state, containers.boot());
        Ok(Self { config, containers, launchers, slots, adopted, unmanaged: adoption.unmanaged, held, fd_reserve })
    }

    /// Waits until the pool is filled as [`RuntimeConfig::pool`] says or cannot be, at most `limit`. Returns at once when containers run
    /// already, because they must not wait.
    pub fn await_pool(&self, limit: Duration) {
        if self.containers.running().is_empty() {
            self.slots.await_filled(limit);
        }
    }

    pub fn config(&self) -> &RuntimeConfig {
        &self.config
    }

    /// Returns the process ids of the idle launchers.
    pub fn launcher_pids(&self) -> Vec<u32> {
        self.launchers.pids()
    }

    /// Probes the kernel's features, without a runtime. `images` is the directory for images; it may not exist yet.
    /// [`crate::check::run`] also starts containers.
    pub fn check(images: &Path) -> Vec<Feature> {
        crate::probe::features(images)
    }

    /// Sends a signal to the program by way of its init. 9 acts as [`Self::kill`]. 19 would stop the init and is rejected.
    pub fn signal(&self, id: &ContainerId, signal: i32) -> Result<(), Error> {
        if signal == libc::SIGKILL {
            return self.kill(id);
        }
        self.containers.get(id)?.signal(id, signal)
    }

    /// Kills every process of the container. The init first saves the remaining output and the exit record, unless it does not respond.
    pub fn kill(&self, id: &ContainerId) -> Result<(), Error> {
        self.containers.get(id)?.kill(id, &self.fd_reserve)
    }

    /// Waits for the container's end: the exit of its first process, which is the last to go.
    pub fn await_end(&self, id: &ContainerId) -> Result<(), Error> {
        self.containers.get(id).map_or_else(ignore_ended, |container| container.await_end())
    }

    /// Returns how the container ended and frees its cgroups, slot and writable layer. Waits if it still runs. Log and record stay until
    /// [`Runtime::forget`].
    pub fn reap(&self, id: &ContainerId) -> Result<EndedContainer, Error> {
        let (termination, freed) = self.containers.reap(id)?;
        if let Some((slot, tenant)) = freed {
            self.slots.release(slot, &tenant);
        }
        Ok(termination)
    }

    /// Deletes the log and the record of a reaped container.
    pub fn forget(&self, id: &ContainerId) -> Result<(), Error> {
        self.containers.forget(id)
    }

    /// Waits until all resources of ended and forgotten containers are free, which happens in the background.
    pub fn settle(&self) {
        self.slots.flush();
        self.containers.flush();
    }

    /// Returns the containers that an earlier runtime with this state directory left: running, or ended and not forgotten. Call it once,
    /// before the first launch.
    pub fn adopt(&self) -> Result<Vec<AdoptedContainer>, Error> {
        Ok(std::mem::take(&mut *self.adopted.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    pub fn usage(&self, id: &ContainerId) -> Result<Usage, Error> {
        match self.read_usage(id) {
            // A replica whose usage is unknown counts as busy, so a node without free descriptors could not scale down.
            Err(Error::Cgroup(_) | Error::Net(_) | Error::Machine(..)) => {
                self.fd_reserve.with_free_fds(|| self.read_usage(id))
            }
            usage => usage,
        }
    }

    fn read_usage(&self, id: &ContainerId) -> Result<Usage, Error> {
        const SMALL_CONTAINER_BYTES: u64 = 64 << 20;
        let container = self.containers.get(id)?;
        container.with_slot(id, |slot| {
            let connections = net::tcp_connections(&slot.network, self.slots.factory().networks.host_namespace())?;
            let memory_bytes = slot.group.memory_bytes()?;
            let anonymous = || slot.group.memory_controller().anonymous_bytes();
            Ok(Usage {
                cpu_us: slot.group.cpu_us()?.saturating_sub(slot.cpu_baseline_us),
                memory_bytes,
                processes: slot.group.processes()?,
                connections: connections.established,
                incoming_connections: connections.incoming,
                silent_ms: connections.silent_for.map(|time| time.as_millis() as u64),
                throttled_us: slot.group.throttled_us()?,
                busy_mark: container.held_busy_mark()?.is_some(),
                oom_kills: container.own_oom_kills(slot.group.oom_kills()?)?,
                frozen: slot.group.is_known_frozen()?,
                compressed_bytes: standby::compressed_bytes(&slot.group)?,
                anonymous_bytes: (memory_bytes > slot.group.reserved_bytes().min(SMALL_CONTAINER_BYTES))
                    .then(anonymous)
                    .transpose()?,
            })
        })
    }

    /// Returns `None` unless the container holds its busy mark. Polling the descriptor reports a hang-up while the mark is not held.
    pub fn held_busy_mark(&self, id: &ContainerId) -> Result<Option<std::os::fd::OwnedFd>, Error> {
        self.containers.get(id)?.held_busy_mark()
    }

    /// Returns what the process that would get a signal is doing.
    pub fn main_thread_state(&self, id: &ContainerId) -> Result<MainThreadState, Error> {
        self.containers.get(id)?.main_thread_state(id)
    }

    /// Returns [`Self::usage`] and figures that cost more to read: some tens of microseconds and five for each process.
    pub fn stats(&self, id: &ContainerId) -> Result<Stats, Error> {
        let usage = self.usage(id)?;
        self.containers.get(id)?.with_slot(id, |slot| stats::read(slot, usage))
    }

    /// Changes the CPU, memory and process limits of a running container. The other limits stay. Costs some microseconds when only those of
    /// the CPU differ.
    pub fn set_limits(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<(), Error> {
        limits.check(id)?;
        self.containers.get(id)?.with_slot(id, |slot| Ok(slot.group.set_limits(limits)?))
    }

    /// Returns what the node uses and what it has.
    pub fn node_usage(&self) -> Result<MachineUsage, Error> {
        let usage = machine::usage(&self.slots.factory().cgroups, self.config.capacity)?;
        Ok(MachineUsage { idle_slots: self.slots.idle_count(), ..usage })
    }

    /// Returns the paths of the log files, also after the container's end until it is forgotten.
    pub fn log(&self, id: &ContainerId) -> Result<LogFiles, Error> {
        self.containers.log(id)
    }

    /// Returns the files of the log. Unlike those of [`Self::log`], they go to another container after
    /// [`Self::forget`], which keeps launches quick. The caller must have stopped reading by then.
    pub fn log_until_forgotten(&self, id: &ContainerId) -> Result<LogPaths, Error> {
        Ok(self.containers.dir(id)?.log_paths())
    }

    /// Freezes all processes of the container.
    pub fn freeze(&self, id: &ContainerId) -> Result<(), Error> {
        self.freeze_if(id, || true)
    }

    /// Freezes the container if `wanted` still returns true while the slot is locked. A caller that first makes `wanted` false and then
    /// thaws, signals or kills the container can be sure that it stays unfrozen.
    pub fn freeze_if(&self, id: &ContainerId, wanted: impl Fn() -> bool) -> Result<(), Error> {
        self.containers.get(id)?.freeze(id, &wanted)
    }

    /// Lets a frozen container continue, and forbids it to swap.
    pub fn thaw(&self, id: &ContainerId) -> Result<(), Error> {
        self.containers.get(id)?.thaw(id)
    }

    /// Executes another program in a running container, in its namespaces and cgroups and with the limits, capabilities and filter of `spec`.
    /// `spec.id` names the container; `spec.root` and `spec.tenant` are ignored. Returns when the program has been executed.
    pub fn execute(&self, spec: &ContainerSpec, stdio: ExecStdio) -> Result<ExecProcess, Error> {
        spec.check()?;
        spec.check_program()?;
        let container = self.containers.get(&spec.id)?;
        if !start_container::allows_rootfs_reuse(spec) {
            let rootfs = container.with_slot(&spec.id, |slot| Ok(self.slots.rootfs_reuse().take(slot.number)))?;
            drop(rootfs);
        }
        exec::start_program(&self.launchers, &self.slots.factory().cgroups, &container, spec, stdio)
    }

    /// Copies files by a process that has entered the container, so that no symbolic link can lead it to the host. The container's limits
    /// apply to it, also for memory and disk space.
    pub fn copy(&self, spec: &ContainerSpec, copy: FileCopy) -> Result<ExecProcess, Error> {
        spec.check()?;
        let container = self.containers.get(&spec.id)?;
        exec::start_copy(&self.launchers, &self.slots.factory().cgroups, &container, spec, copy)
    }

    /// Returns whether a process in the container listens on this TCP port at an address other than loopback. Costs about 1 us, the first
    /// call somewhat more.
    pub fn listening(&self, id: &ContainerId, port: u16) -> Result<bool, Error> {
        let host = self.slots.factory().networks.host_namespace();
        self.containers.get(id)?.with_slot(id, |slot| Ok(net::is_listening(&slot.network, host, port)?))
    }

    /// Returns the addresses on which the container listens. Much slower than [`Self::listening`].
    pub fn listeners(&self, id: &ContainerId) -> Result<Vec<std::net::SocketAddr>, Error> {
        let host = self.slots.factory().networks.host_namespace();
        self.containers.get(id)?.with_slot(id, |slot| {
            let is_own =
                |ip| matches!((ip, self.config.app_range), (IpAddr::V4(ip), Some(range)) if range.contains(ip));
            Ok(net::listeners(&slot.network, host)?.into_iter().filter(|address| !is_own(address.ip())).collect())
        })
    }

    /// Sets what adopted containers may reach, as [`ContainerSpec`] does for a new one. Until then they have what the firewall table allowed.
    pub fn restore_egress(&self, ids: &[ContainerId], allowed: bool, targets: &[EgressTarget]) -> Result<(), Error> {
        // A container that was reaped has no slot.
        let address = |id| self.containers.get(id).ok()?.lock_slot().as_ref().map(|slot| slot.network.address);
        let addresses: Vec<_> = ids.iter().filter_map(address).collect();
        Ok(self.slots.factory().networks.restore_egress(&addresses, allowed, targets)?)
    }

    /// Names a firewall of another program that drops the egress of containers, then ": " and the remedy.
    pub fn egress_problem(&self) -> Option<String> {
        self.slots.factory().networks.egress_problem()
    }

    /// Returns why containers cannot call other apps, although [`RuntimeConfig::app_range`] is set.
    pub(crate) fn calls_problem(&self) -> Option<&str> {
        self.slots.factory().networks.calls_problem()
    }

    /// Sets the ports of an app's virtual address to which connections of all containers fail at once. Port 0 stands for all.
    pub fn set_refused_ports(&self, address_number: u32, ports: &[u16]) -> Result<(), Error> {
        Ok(self.slots.factory().networks.set_refused_ports(address_number, ports)?)
    }

    /// Returns duplicates of the descriptors with which another process carries a container's traffic.
    pub fn network_access(&self, id: &ContainerId) -> Result<NetworkAccess, Error> {
        let container = self.containers.get(id)?;
        let duplicate = |network: &net::ContainerNetwork| {
            let calls = network.calls.as_ref().and_then(|calls| calls.sockets.as_ref());
            Ok(NetworkAccess {
                namespace: network.namespace.try_clone()?,
                init: container.pidfd().try_clone_to_owned()?,
                calls: calls.map(net::CallSockets::try_clone).transpose()?,
            })
        };
        let failed = |source| Error::Machine("the network of a container", source);
        container.with_slot(id, |slot| duplicate(&slot.network).map_err(failed))
    }

    /// Returns a TCP socket in the container's network namespace, not connected and non-blocking. Takes 2 us.
    pub fn socket(&self, id: &ContainerId) -> Result<OwnedFd, Error> {
        let host = self.slots.factory().networks.host_namespace();
        self.containers.get(id)?.with_slot(id, |slot| Ok(net::socket_in(host, &slot.network, AddressFamily::INET)?))
    }

    /// The same for IPv6, of which a container has only the loopback address.
    pub fn socket_v6(&self, id: &ContainerId) -> Result<OwnedFd, Error> {
        let host = self.slots.factory().networks.host_namespace();
        self.containers.get(id)?.with_slot(id, |slot| Ok(net::socket_in(host, &slot.network, AddressFamily::INET6)?))
    }

    /// Connects to the container's own address from inside its network namespace.
    pub fn dial(&self, id: &ContainerId, port: u16, timeout: Duration) -> Result<TcpStream, Error> {
        let container = self.containers.get(id)?;
        let host = self.slots.factory().networks.host_namespace();
        let socket = container.with_slot(id, |slot| Ok(net::socket_in(host, &slot.network, AddressFamily::INET)?))?;
        Ok(net::connect(socket, container.address(id)?, port, timeout)?)
    }

    /// Returns the container's own IP address.
    pub fn address(&self, id: &ContainerId) -> Result<Ipv4Addr, Error> {
        self.containers.get(id)?.address(id)
    }

    /// Stops restoring firewall rules that other programs remove. With it, the tests show what the rules protect against.
    #[cfg(feature = "weakened-launcher")]
    pub fn stop_restoring_firewall(&self) {
        self.slots.factory().networks.stop_restoring_firewall();
    }

    /// Ends every container and removes cgroups, slots, network links and launchers. Logs and records stay.
    pub fn shutdown(self) -> Result<(), Error> {
        let running = self.containers.running();
        let killed = running.iter().map(|id| self.kill(id).or_else(ignore_ended)).fold(Ok(()), Result::and);
        let reaped = running.iter().map(|id| self.reap(id).map(drop)).fold(Ok(()), Result::and);
        let unmanaged_removed = adopt::remove_unmanaged(self.slots.factory(), &self.unmanaged);
        let released = self.held_keys().map(|keys| keys.iter().for_each(|key| self.delete_files(key)));
        let Self { mut slots, launchers, .. } = self;
        drop(launchers);
        let slots_closed = slots.close();
        let cgroups_removed = slots.factory().cgroups.remove();
        let networks_closed = slots.factory().networks.close();
        let removed = slots_closed.and(cgroups_removed).map_err(Error::from).and(networks_closed.map_err(Error::from));
        killed.and(reaped).and(unmanaged_removed).and(released).and(removed)
    }
}

fn ignore_ended(error: Error) -> Result<(), Error> {
    match error {
        Error::HasEnded(_) => Ok(()),
        other => Err(other),
    }
}
