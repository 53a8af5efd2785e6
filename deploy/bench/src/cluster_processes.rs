//! A cluster of separate processes, as on real servers: one controller and some agents. Each can be killed, upgraded
//! and restarted.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;

use bellows_cli::failure::Failure;
use bellows_local::loopback::{ControllerAccess, LoopbackPlan, LoopbackServer, node_address, node_name};
use bellows_local::processes::{Pid, ProcessSelector};
use bellows_local::{cgroup, spawned_server};
use bellows_types::error_chain;
use tempfile::TempDir;

use super::environment;
use super::newest_first::NewestFirstController;

/// The /16 that is reserved for these benchmarks.
const RANGE: Ipv4Addr = Ipv4Addr::new(10, 214, 0, 0);

#[derive(Debug, Clone, Copy)]
pub struct ClusterOptions {
    /// Number of agents.
    pub nodes: u8,
    /// Capacity of each agent.
    pub cpu_milli: u64,
    pub memory_mib: u64,
    /// Value of `$BELLOWS_LOG` for agents.
    pub log: &'static str,
    /// Whether to stop the newest replicas first, for comparison.
    pub rival: bool,
}

impl ClusterOptions {
    /// Returns the options for one node with this CPU capacity and little logging.
    pub fn one_node(cpu_milli: u64) -> Self {
        Self { nodes: 1, cpu_milli, memory_mib: 64 << 10, log: "warn", rival: false }
    }
}

#[derive(Debug)]
enum ControllerProcess {
    Process(Box<LoopbackServer>),
    NewestFirst(NewestFirstController),
}

/// Kills its processes and replicas when dropped.
#[derive(Debug)]
pub struct ClusterProcesses {
    controller: ControllerProcess,
    pub agents: Vec<LoopbackServer>,
    /// The ingress address of each node.
    pub ingresses: Vec<SocketAddr>,
    access: ControllerAccess,
    plan: LoopbackPlan,
    pub state: TempDir,
}

impl ClusterProcesses {
    /// Starts all processes from this executable of Bellows and waits until every agent is ready.
    pub fn start(program: &Path, options: ClusterOptions) -> Result<Self, Failure> {
        let state = environment::folder()?;
        let mut plan = LoopbackPlan {
            program: program.to_owned(),
            folder: state.path().to_owned(),
            range: RANGE,
            cgroup_prefix: format!("bellows-bench-{}", std::process::id()),
            cpu_milli: options.cpu_milli,
            memory_mib: options.memory_mib,
            environment: vec![("BELLOWS_LOG", "warn")],
            is_measured: true,
        };
        let (controller, access) = if options.rival {
            let (rival, access) = NewestFirstController::start(state.path())?;
            (ControllerProcess::NewestFirst(rival), access)
        } else {
            let (server, access) = plan.start_controller().map_err(failed)?;
            (ControllerProcess::Process(Box::new(server)), access)
        };

        plan.environment = vec![("BELLOWS_LOG", options.log)];
        let mut cluster = Self { controller, agents: Vec::new(), ingresses: Vec::new(), access, plan, state };
        let port = free_port()?;
        (0..options.nodes).try_for_each(|_| cluster.add_agent(port))?;
        Ok(cluster)
    }

    /// Returns when it is ready. Its ingress listens on `port`.
    pub fn add_agent(&mut self, port: u16) -> Result<(), Failure> {
        let number = self.agents.len() as u8 + 1;
        self.agents.push(self.plan.agent(number, &self.access, port, free_port()?).start().map_err(failed)?);
        self.ingresses.push((node_address(number), port).into());
        Ok(())
    }

    /// Returns the administrator's credential file.
    pub fn credential(&self) -> &Path {
        &self.access.credential
    }

    pub fn controller_cgroup(&self) -> String {
        self.plan.process_cgroup("controller")
    }

    /// Returns the cgroup of each agent and its ingress, relative to the root of each hierarchy.
    pub fn agent_cgroups(&self) -> Vec<String> {
        self.agents.iter().map(|agent| self.plan.process_cgroup(&agent.launch.name)).collect()
    }

    /// Returns the cgroup of an agent's replicas.
    pub fn cgroup(&self, number: u8) -> String {
        self.plan.replica_cgroup(number)
    }

    pub fn kill_controller(&mut self) -> Result<(), Failure> {
        self.controller_server().map_or(Ok(()), |server| server.process.kill().map_err(failed))
    }

    /// Starts the controller again and waits until it is ready.
    pub fn restart_controller(&mut self) -> Result<(), Failure> {
        self.controller_server().map_or(Ok(()), |server| server.restart().map_err(failed))
    }

    fn controller_server(&mut self) -> Option<&mut LoopbackServer> {
        match &mut self.controller {
            ControllerProcess::Process(server) => Some(server),
            ControllerProcess::NewestFirst(_) => None,
        }
    }

    /// Returns the launcher processes of all agents.
    pub fn launchers(&self) -> BTreeSet<Pid> {
        let nodes = (1..).zip(&self.agents).map(|(number, _)| self.cgroup(number));
        ProcessSelector::Launchers.select(&nodes.flat_map(|cgroup| cgroup::members(&cgroup)).collect())
    }

    /// Returns the ingress processes of an agent.
    pub fn ingress_processes(&self, number: u8) -> BTreeSet<Pid> {
        ProcessSelector::Ingress.select(&cgroup::members(&self.plan.process_cgroup(&node_name(number))))
    }

    /// Selects a changed copy of the executable for the next start of the first agent. It replaces an earlier copy, as
    /// a package manager would.
    pub fn install_upgrade(&mut self) -> Result<(), Failure> {
        let program = &mut self.agents[0].launch.program;
        let (staged, next) = (self.state.path().join("bellows.new"), self.state.path().join("bellows"));
        let copied = fs::copy(&program, &staged).and_then(|_| OpenOptions::new().append(true).open(&staged));
        let installed = copied.and_then(|mut file| file.write_all(b"\n")).and_then(|()| fs::rename(&staged, &next));
        installed.map_err(|error| Failure::failed(format!("cannot upgrade an agent of the test cluster: {error}")))?;
        *program = next;
        Ok(())
    }

    pub fn last_log_lines(&self) -> String {
        let tails: String = self.agents.iter().map(|agent| agent.process.log_tail(10)).collect();
        format!("last log lines:{tails}")
    }

    /// Stops all processes. No replica may run any more.
    pub fn end(mut self) -> Result<(), Failure> {
        let agents = self.agents.drain(..).map(|mut agent| agent.process.shut_down()).fold(Ok(()), Result::and);
        agents.map_err(failed).and(match &mut self.controller {
            ControllerProcess::Process(server) => server.process.shut_down().map_err(failed),
            ControllerProcess::NewestFirst(rival) => rival.end(),
        })
    }
}

impl Drop for ClusterProcesses {
    fn drop(&mut self) {
        // Dropping an agent kills it, which releases its state folder.
        let launches: Vec<_> = self.agents.drain(..).map(|agent| agent.launch).collect();
        for launch in launches {
            let cleaned = environment::this_executable().and_then(|program| {
                environment::run(std::process::Command::new(program).args(&launch.arguments).arg("--clean-up"))
            });
            if let Err(failure) = cleaned {
                eprintln!("warning: replicas of {} in the test cluster may still run: {failure}", launch.name);
            }
        }
        if let Err(failure) = self.kill_controller() {
            eprintln!("warning: {failure}");
        }
        for error in self.plan.remove_cgroups() {
            eprintln!("warning: {}", error_chain(&error));
        }
    }
}

pub fn failed(error: spawned_server::Error) -> Failure {
    Failure::failed(format!("the test cluster failed: {}", error_chain(&error)))
}

/// Returns a port that is free at this moment.
pub fn free_port() -> Result<u16, Failure> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
    port.map(|address| address.port()).map_err(|error| Failure::failed(format!("cannot find a free port: {error}")))
}
