//! What the check does with its containers. Each trial calls the runtime as the agent does for an app with that feature.

use std::fs::File;
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::CheckResult;
use super::isolated_runtime::IsolatedRuntime;
use crate::handle::{ContainerExit, ExecStdio, RunningContainer, SwapOutOptions};
use crate::kernel::pages::ProcessMemory;
use crate::kernel::process::exits_within;
use crate::mount_spec::{ContainerMount, MountSource, MountedFile, VolumeMountOptions};
use crate::probe::Feature;
use crate::spec::EgressTarget;
use crate::{ContainerId, ContainerSpec, Runtime, SwapArea, net, volume};

/// For each wait. Steps take milliseconds, except on an overloaded or emulated machine.
const TIMEOUT: Duration = Duration::from_secs(30);
const PORT: u16 = 80;
const VOLUME_BYTES: u64 = 16 << 20;

/// The remedy for a trial that needs only what the probes have found. It must not guess a cause, such as the kernel's version.
const UNEXPLAINED: &str = "no probed feature is missing; unless the message names a cause on this server, report it as a bug, with the output of `uname -a`";

/// Describes a feature that only a container can prove. The fields are those of [`Feature`].
pub(super) struct ContainerTrial {
    feature: &'static str,
    needed_for: &'static str,
    without: &'static str,
    fix: &'static str,
    required: bool,
}

pub(super) const START: ContainerTrial = ContainerTrial {
    feature: "starting a container",
    needed_for: "every replica",
    without: "no container starts",
    fix: UNEXPLAINED,
    required: true,
};
const PORTS: ContainerTrial = ContainerTrial {
    feature: "connecting to a container and measuring it",
    needed_for: "apps with ports, and autoscaling",
    without: "no replica gets requests",
    fix: "modprobe -a inet_diag tcp_diag; a kernel built with CONFIG_INET_TCP_DIAG",
    required: true,
};
const CALLS: ContainerTrial = ContainerTrial {
    feature: "redirecting connections (BPF sk_lookup)",
    needed_for: "calls between apps, and their DNS",
    without: "replicas cannot reach other apps",
    fix: "a kernel built with CONFIG_BPF_SYSCALL; in a container, run it privileged",
    required: true,
};
const EXEC: ContainerTrial = ContainerTrial {
    feature: "executing a program in a container",
    needed_for: "`exec`, `cp` and health checks with `exec`",
    without: "these fail",
    fix: UNEXPLAINED,
    required: false,
};
const EGRESS: ContainerTrial = ContainerTrial {
    feature: "connection tracking and NAT",
    needed_for: "apps with `egress`",
    without: "their replicas do not start",
    fix: "modprobe -a nft_ct nft_chain_nat nft_masq nf_conntrack_netlink",
    required: false,
};
const VOLUMES: ContainerTrial = ContainerTrial {
    feature: "ext4 on loop devices",
    needed_for: "volumes, and `scratch_on: disk`",
    without: "such apps do not run on this node",
    fix: "modprobe -a loop ext4, and install e2fsprogs",
    required: false,
};
const STANDBY: ContainerTrial = ContainerTrial {
    feature: "reclaiming and prefetching memory",
    needed_for: "standby, and `bellows freeze`",
    without: "standby replicas save no memory, or wake slowly",
    fix: "a kernel with memory.reclaim or cgroup v1, process_madvise and CONFIG_PROC_PAGE_MONITOR",
    required: false,
};
const SWAP: ContainerTrial = ContainerTrial {
    feature: "swap",
    needed_for: "standby",
    without: "standby replicas save no memory",
    fix: "`bellows doctor` shows how to add some",
    required: false,
};
pub(super) const REMOVAL: ContainerTrial = ContainerTrial {
    feature: "removing containers",
    needed_for: "stopping replicas",
    without: "processes and cgroups stay behind",
    fix: "run the check again, which removes what this one has left",
    required: true,
};

impl ContainerTrial {
    pub fn result(&self, result: CheckResult) -> Feature {
        Feature {
            feature: self.feature.to_owned(),
            found: result.map(|()| "yes".to_owned()).map_err(|error| with_causes(&*error)),
            needed_for: self.needed_for.to_owned(),
            without: self.without.to_owned(),
            mend: self.fix.to_owned(),
            required: self.required,
        }
    }
}

fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Tries the other features only if a plain container starts, because all would fail for the same reason.
pub(super) fn run_all(node: &IsolatedRuntime) -> Vec<Feature> {
    let (spec, server) = match start_server(node) {
        Ok(started) => started,
        Err(error) => return vec![START.result(Err(error))],
    };
    let runtime = &node.runtime;
    vec![
        START.result(Ok(())),
        PORTS.result(connect_and_measure(runtime, &server)),
        CALLS.result(call_an_app(runtime, &server.id)),
        EXEC.result(execute(node, &server.id)),
        EGRESS.result(start_with_egress(node)),
        VOLUMES.result(start_with_volume(node)),
        STANDBY.result(swap_out_and_wake(runtime, &spec, &server)),
        SWAP.result(find_swap()),
    ]
}

/// Runs a container with mounts that writes a file, and then starts one that keeps running.
fn start_server(node: &IsolatedRuntime) -> CheckResult<(ContainerSpec, RunningContainer)> {
    let file = MountedFile { content: b"check".to_vec(), mode: 0o400, owner: (0, 0) };
    let mounts = vec![
        ContainerMount { target: "/file".into(), source: MountSource::File(file.clone()) },
        ContainerMount { target: "/secrets".into(), source: MountSource::Secrets(vec![("key".to_owned(), file)]) },
    ];
    run_to_end(&node.runtime, &ContainerSpec { mounts, ..node.spec("writer", &["write"])? })?;

    let spec = node.spec("server", &["listen", &PORT.to_string()])?;
    let server = node.runtime.launch(&spec)?;
    Ok((spec, server))
}

fn run_to_end(runtime: &Runtime, spec: &ContainerSpec) -> CheckResult {
    let container = runtime.launch(spec)?;
    if !exits_within(container.pidfd.as_fd(), TIMEOUT)? {
        return Err(format!("container {} did not exit within {TIMEOUT:?}", spec.id).into());
    }
    require_success(runtime.reap(&spec.id)?.exit)
}

fn require_success(exit: ContainerExit) -> CheckResult {
    match exit {
        ContainerExit::Code(0) => Ok(()),
        other => Err(format!("the test program has failed in its container: {other:?}").into()),
    }
}

fn connect_and_measure(runtime: &Runtime, server: &RunningContainer) -> CheckResult {
    // The kernel has no event for a new listener, so the agent polls too.
    let deadline = Instant::now() + TIMEOUT;
    while !runtime.listening(&server.id, PORT)? {
        if Instant::now() > deadline || exits_within(server.pidfd.as_fd(), Duration::from_millis(1))? {
            return Err("the test program does not listen in its container".into());
        }
    }

    let socket = runtime.socket(&server.id)?;
    net::bind_to_ingress_address(&socket)?;
    let mut stream = net::connect(socket, server.address, PORT, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.read_exact(&mut [0])?;

    runtime.stats(&server.id)?;
    runtime.node_usage()?;
    Ok(())
}

/// Connects from the container's network to a virtual address, and accepts the connection as the ingress would.
fn call_an_app(runtime: &Runtime, id: &ContainerId) -> CheckResult {
    let Some(calls) = runtime.network_access(id)?.calls else {
        return Err(runtime.calls_problem().unwrap_or("the container has no sockets for calls").into());
    };
    let number = 7;
    let app = calls.range.address(number).ok_or("the range of apps is too small")?;
    runtime.set_refused_ports(number, &[PORT + 1])?;

    // The container itself listens on this port, and gets the connection if the program does not redirect it.
    let _caller: TcpStream = net::connect(runtime.socket(id)?, app, PORT, TIMEOUT)?;
    if poll(&mut [PollFd::new(&calls.connections, PollFlags::IN)], Some(&Timespec::try_from(TIMEOUT)?))? == 0 {
        return Err("a connection to a virtual address was not redirected".into());
    }
    let called = calls.connections.accept()?.0.local_addr()?;
    if called != SocketAddr::from((app, PORT)) {
        return Err(format!("a connection to {app}:{PORT} has arrived as one to {called}").into());
    }
    Ok(())
}

fn execute(node: &IsolatedRuntime, id: &ContainerId) -> CheckResult {
    let program = node.runtime.execute(&node.spec(id.as_str(), &["exit", "0"])?, ExecStdio::Pipes)?;
    require_success(program.wait()?)
}

/// Loads the rules for both kinds of egress. No packet is sent.
fn start_with_egress(node: &IsolatedRuntime) -> CheckResult {
    let egress_to = vec![EgressTarget { first: Ipv4Addr::new(192, 0, 2, 0), prefix: 24, ports: vec![PORT] }];
    run_to_end(&node.runtime, &ContainerSpec { egress: true, egress_to, ..node.spec("egress", &["exit", "0"])? })
}

fn start_with_volume(node: &IsolatedRuntime) -> CheckResult {
    if let Some(problem) = volume::missing_requirement() {
        return Err(problem.into());
    }
    let path = node.folders.state.join("volume");
    let create = || -> io::Result<()> {
        volume::allocate(&File::create_new(&path)?, VOLUME_BYTES)?;
        volume::format(&path)
    };
    create().map_err(|error| format!("cannot create the volume {}: {error}", path.display()))?;

    let source = MountSource::Volume(path, VolumeMountOptions::default());
    let mounts = vec![ContainerMount { target: "/data".into(), source }];
    run_to_end(&node.runtime, &ContainerSpec { mounts, scratch_on_disk: true, ..node.spec("volume", &["write"])? })
}

fn swap_out_and_wake(runtime: &Runtime, spec: &ContainerSpec, server: &RunningContainer) -> CheckResult {
    runtime.swap_out(&spec.id, SwapOutOptions { freeze: true, rehearse: None }, &|| true)?;
    // Without swap, the runtime would leave out the reclaim and the prefetch. Swap may be added later.
    runtime.reclaim(&spec.id)?;
    runtime.wake(&spec.id, &spec.limits)?;
    let memory = ProcessMemory::open(server.pid)?.ok_or("the container has exited")?;
    let ranges: Vec<_> = memory.mappings()?.into_iter().map(|mapping| mapping.pages).collect();
    let first = ranges.get(..1).ok_or("/proc/PID/smaps lists no memory")?;
    Ok(memory.prefetch(first).map_err(|error| format!("process_madvise: {error}"))?)
}

fn find_swap() -> CheckResult {
    if SwapArea::active()?.is_empty() { Err("no swap area is active".into()) } else { Ok(()) }
}
