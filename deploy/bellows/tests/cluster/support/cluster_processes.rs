//! A cluster of separate processes, as on real servers: one controller and several agents. Each can be killed and
//! restarted with the same arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use bellows_local::loopback::{LoopbackPlan, LoopbackServer, ServerLaunch, node_address, set_flag};
use bellows_local::spawned_server::EXIT_TIMEOUT;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::cli::{BELLOWS, Cli};
use super::dev_cluster::next_range;
use super::events::Events;
use super::machine_state::{MachineState, tag};
use super::must;
use super::replica_processes::ReplicaProcesses;

/// Other tests keep the machine busy.
const ENVIRONMENT: [(&str, &str); 1] = [("BELLOWS_IGNORE_MACHINE_LOAD", "true")];

/// A [`LoopbackServer`] whose errors fail the test.
#[derive(Debug)]
pub struct ClusterProcess(LoopbackServer);

impl std::ops::Deref for ClusterProcess {
    type Target = LoopbackServer;
    fn deref(&self) -> &LoopbackServer {
        &self.0
    }
}

impl ClusterProcess {
    pub fn start(name: &str, arguments: Vec<OsString>, log: PathBuf) -> (Self, Value) {
        Self::start_with(Path::new(BELLOWS), name, arguments, log)
    }

    pub fn start_with(executable: &Path, name: &str, arguments: Vec<OsString>, log: PathBuf) -> (Self, Value) {
        let launch = ServerLaunch {
            name: name.to_owned(),
            program: executable.to_owned(),
            arguments,
            environment: ENVIRONMENT.into(),
            log,
            cgroup: None,
        };
        let server = must(launch.start());
        let ready = server.ready.clone();
        (Self(server), ready)
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Sends SIGKILL and waits for the end. Does nothing when the process has ended.
    pub fn kill(&mut self) {
        must(self.0.process.kill());
    }

    /// Restarts a killed process with the same arguments. Returns whether it had been killed.
    pub fn restart(&mut self) -> bool {
        let Some(status) = must(self.0.process.exit_status()) else { return false };
        assert_eq!(status.code(), None, "{} exited: {}", self.launch.name, self.log_tail());
        must(self.0.respawn());
        true
    }

    /// Stops it and starts another executable with the same arguments.
    pub fn replace(&mut self, executable: &Path) {
        must(self.0.process.shut_down());
        self.start_as(executable);
    }

    /// Starts another executable with the same arguments and log, without waiting. Dropping the result kills it.
    pub fn spawn_as(&self, executable: &Path) -> Self {
        Self(must(ServerLaunch { program: executable.to_owned(), ..self.launch.clone() }.spawn()))
    }

    /// Starts another executable in place of a process that has ended.
    pub fn start_as(&mut self, executable: &Path) {
        self.0.launch.program = executable.to_owned();
        self.start_again();
    }

    /// Stops it, and starts this executable with this `--feature-level`, or without that option.
    pub fn restart_at_level(&mut self, executable: &Path, level: Option<u32>) {
        const OPTION: &str = "--feature-level=";
        self.0.launch.arguments.retain(|argument| !argument.to_string_lossy().starts_with(OPTION));
        self.0.launch.arguments.extend(level.map(|level| format!("{OPTION}{level}").into()));
        self.replace(executable);
    }

    /// Stops it, and starts it with one more argument.
    pub fn add_argument(&mut self, argument: &str) {
        self.0.launch.arguments.push(argument.into());
        self.replace(&self.launch.program.clone());
    }

    /// Starts a process that has ended, and waits until it is ready.
    pub fn start_again(&mut self) {
        must(self.0.restart());
    }

    /// Restarts it once through a program that changes its environment and then executes it.
    pub fn restart_through(&mut self, wrapper: &[&str]) {
        let before = wrapper[1..].iter().chain([&BELLOWS]).map(OsString::from);
        let arguments = before.chain(self.launch.arguments.clone()).collect();
        let wrapped = ServerLaunch { program: wrapper[0].into(), arguments, ..self.launch.clone() };
        self.0.process = must(wrapped.spawn_process());
    }

    /// Starts another process with some changed arguments.
    pub fn like(&self, name: &str, log: &Path, changed: &[(&str, &str)]) -> Self {
        let mut launch = ServerLaunch { name: name.to_owned(), log: log.to_owned(), ..self.launch.clone() };
        changed.iter().for_each(|(flag, value)| set_flag(&mut launch.arguments, flag, value));
        Self(must(launch.spawn()))
    }

    /// Waits until the process exits. Returns `None` for a signal.
    pub fn code(&mut self) -> Option<i32> {
        must(self.0.process.wait(EXIT_TIMEOUT)).code()
    }

    /// Waits for the ready message.
    pub fn wait_until_ready(&mut self) -> Value {
        must(self.0.wait_until_ready());
        self.ready.clone()
    }

    /// Sends SIGTERM and waits for the end.
    pub fn end(&mut self) -> ExitStatus {
        must(self.0.process.stop(Signal::SIGTERM))
    }

    pub fn clean_up(&self) -> Output {
        must(self.launch.run_with(Path::new(BELLOWS), "--clean-up"))
    }

    /// Runs its command line with one more flag, until it ends.
    pub fn run_with(&self, flag: &str) -> Output {
        must(self.launch.run_with(&self.launch.program, flag))
    }

    pub fn log_tail(&self) -> String {
        self.process.log_tail(25)
    }
}

/// Resources of one process.
#[derive(Debug, Clone, Copy)]
pub struct ProcessResources {
    /// Open files, without those counted below.
    pub descriptors: usize,
    /// Logs and records of running and prepared containers.
    pub files: usize,
    /// Open network namespaces.
    pub networks: usize,
    /// Prepared or kept slots. Each costs file descriptors.
    pub slots: usize,
}

#[derive(Debug)]
pub struct ClusterProcesses {
    pub controller: ClusterProcess,
    pub agents: Vec<ClusterProcess>,
    /// The ingress address of each node.
    pub ingresses: Vec<SocketAddr>,
    pub cli: Cli,
    plan: LoopbackPlan,
    state: tempfile::TempDir,
}

impl ClusterProcesses {
    /// Starts all processes and waits until every node is ready.
    pub fn start(agents: u8) -> Self {
        Self::start_with(Path::new(BELLOWS), agents)
    }

    /// The same with another executable.
    pub fn start_with(executable: &Path, agents: u8) -> Self {
        Self::start_changed(executable, agents, |_| {})
    }

    /// Gives each agent an image store of its own, as on separate servers, and more arguments.
    pub fn with_own_stores(agents: u8, more: &[&str]) -> Self {
        Self::start_changed(Path::new(BELLOWS), agents, |arguments| {
            let at = arguments.iter().position(|argument| argument == "--store").expect("it was given");
            arguments.splice(at..at + 2, more.iter().map(OsString::from));
        })
    }

    /// Gives each node this much memory.
    pub fn with_memory(agents: u8, memory: &str) -> Self {
        Self::start_changed(Path::new(BELLOWS), agents, |arguments| set_flag(arguments, "--memory", memory))
    }

    pub fn start_changed(executable: &Path, agents: u8, change_agent: impl Fn(&mut Vec<OsString>)) -> Self {
        let state = tempfile::tempdir().expect("a temporary folder");
        let plan = plan(executable, state.path(), &next_range());
        let (controller, access) = must(plan.start_controller());
        let cli = Cli::new(&access.credential).using(executable);
        let controller = ClusterProcess(controller);
        let mut cluster = Self { controller, agents: Vec::new(), ingresses: Vec::new(), cli, plan, state };
        for number in 1..=agents {
            let port = free_port();
            let mut launch = cluster.plan.agent(number, &access, port, free_port());
            change_agent(&mut launch.arguments);
            cluster.agents.push(ClusterProcess(must(launch.start())));
            cluster.ingresses.push((node_address(number), port).into());
        }
        cluster.until_ready(agents.into());
        cluster
    }

    /// Waits until the controller lists this many nodes and all are ready.
    pub fn until_ready(&self, nodes: usize) {
        Events::follow(&self.cli).until(&format!("{nodes} nodes are ready"), Duration::from_secs(60), |_| {
            let rows = self.cli.rows(&["nodes"]);
            (rows.len() == nodes && rows.iter().all(|node| node["ready"] == true)).then_some(())
        });
    }

    pub fn replica_processes(&self) -> ReplicaProcesses {
        let parents: Vec<u32> = self.agents.iter().chain([&self.controller]).map(ClusterProcess::pid).collect();
        ReplicaProcesses::of(&tag(self.state.path()), &parents)
    }

    pub fn holds(&self) -> BTreeMap<u32, ProcessResources> {
        let cgroups = MachineState::of(self.state.path(), &self.plan.range.to_string()).cgroups;
        let count = |part: &ClusterProcess| {
            let of_node = |cgroup: &&PathBuf| {
                cgroup.parent().is_some_and(|node| node.to_string_lossy().ends_with(&format!("-{}", part.launch.name)))
            };
            let slots: BTreeSet<_> = cgroups.iter().filter(of_node).filter_map(|cgroup| cgroup.file_name()).collect();
            let folder = std::fs::read_dir(format!("/proc/{}/fd", part.pid())).into_iter().flatten().flatten();
            let open: Vec<PathBuf> = folder.filter_map(|entry| std::fs::read_link(entry.path()).ok()).collect();
            let networks: BTreeSet<_> = open.iter().filter(|to| to.to_string_lossy().starts_with("net:[")).collect();
            let files = open.iter().filter(|to| to.to_string_lossy().contains("/runtime/containers/")).count();
            let (descriptors, networks, slots) = (open.len() - files, networks.len(), slots.len());
            (part.pid(), ProcessResources { descriptors, files, networks, slots })
        };
        self.agents.iter().chain([&self.controller]).map(count).collect()
    }

    /// A folder for the test's own files.
    pub fn state(&self) -> &Path {
        self.state.path()
    }

    pub fn all(&mut self) -> impl Iterator<Item = &mut ClusterProcess> {
        std::iter::once(&mut self.controller).chain(&mut self.agents)
    }

    /// Stops one process and starts another executable in its place.
    pub fn replace(&mut self, name: &str, executable: &Path) {
        let part = self.all().find(|part| part.launch.name == name);
        part.unwrap_or_else(|| panic!("no process is named {name}")).replace(executable);
    }

    /// Returns the ends of all logs.
    pub fn log_tail(&self) -> String {
        self.agents.iter().map(ClusterProcess::log_tail).chain([self.controller.log_tail()]).collect()
    }

    /// Stops all processes, agents first, and checks that nothing is left on the machine.
    pub fn end(mut self) {
        self.shut_down();
    }

    /// As [`Self::end`], and then ends the processes that hold a replica's files, which outlast their agent.
    pub fn end_with_held_files(mut self) {
        self.shut_down();
        self.clean_up_agents();
    }

    fn shut_down(&mut self) {
        for part in self.agents.iter_mut().chain([&mut self.controller]) {
            must(part.0.process.shut_down());
        }
        self.check_that_nothing_is_left();
    }

    /// Kills all processes, lets `bellows agent --clean-up` end the replicas, and checks that nothing is left on the machine.
    pub fn clean_up(mut self) {
        self.all().for_each(ClusterProcess::kill);
        self.clean_up_agents();
    }

    fn clean_up_agents(&self) {
        for agent in &self.agents {
            let output = agent.clean_up();
            assert!(output.status.success(), "{output:?}");
        }
        self.check_that_nothing_is_left();
    }

    fn check_that_nothing_is_left(&self) {
        // The kernel keeps a network namespace for up to two minutes while a closed connection is not acknowledged.
        let left = MachineState::when_empty(self.state.path(), &self.plan.range.to_string(), Duration::from_secs(150));
        assert!(left.is_empty(), "left behind: {left:#?}");
    }
}

impl Drop for ClusterProcesses {
    /// Cleans up after a failed test.
    fn drop(&mut self) {
        self.all().for_each(ClusterProcess::kill);
        self.plan.remove_cgroups().iter().for_each(|error| eprintln!("{error}"));
    }
}

/// Returns a port that is free in the test's network namespace. The kernel assigns only higher ones, so it stays free while its server restarts.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Returns the plan of a cluster in this folder. `range` is the first address of a /16.
pub fn plan(executable: &Path, state: &Path, range: &str) -> LoopbackPlan {
    LoopbackPlan {
        program: executable.to_owned(),
        folder: state.to_owned(),
        range: range.parse().expect("it is an address"),
        cgroup_prefix: format!("bellows-{}", tag(state)),
        cpu_milli: 2_000,
        memory_mib: 2_048,
        environment: ENVIRONMENT.into(),
        is_measured: false,
    }
}
