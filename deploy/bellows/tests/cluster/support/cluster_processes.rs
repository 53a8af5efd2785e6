//! A cluster of separate processes, as on real servers: one controller and several agents. Each can be killed and
//! restarted with the same arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::cli::{BELLOWS, Cli, field, text};
use super::dev_cluster::{first_line, next_range};
use super::events::Events;
use super::machine_state::{MachineState, tag};
use super::replica_processes::{ReplicaProcesses, kill_process};

/// User ids of one agent: 65,537 for each of its 4,094 addresses.
const UID_STEP: u32 = 1 << 28;

#[derive(Debug)]
pub struct ClusterProcess {
    name: String,
    executable: PathBuf,
    arguments: Vec<OsString>,
    /// The stderr of all its starts.
    log: PathBuf,
    child: Child,
    /// The ready message of its latest start.
    pub ready: Value,
}

impl ClusterProcess {
    pub fn start(name: &str, arguments: Vec<OsString>, log: PathBuf) -> (Self, Value) {
        Self::start_with(Path::new(BELLOWS), name, arguments, log)
    }

    pub fn start_with(executable: &Path, name: &str, arguments: Vec<OsString>, log: PathBuf) -> (Self, Value) {
        let child = spawn(executable, &arguments, &log);
        let mut part = Self {
            name: name.to_owned(),
            executable: executable.to_owned(),
            child,
            arguments,
            log,
            ready: Value::Null,
        };
        let line = part.wait_until_ready();
        (part, line)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL and waits for the end.
    pub fn kill(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).expect("it is our child");
    }

    pub fn kill_if_it_runs(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.kill();
        }
    }

    /// Restarts a killed process with the same arguments. Returns whether it had been killed.
    pub fn restart(&mut self) -> bool {
        let Some(status) = self.child.try_wait().expect("it is our child") else { return false };
        assert_eq!(status.code(), None, "{} exited: {}", self.name, self.log_tail());
        self.child = spawn(&self.executable, &self.arguments, &self.log);
        true
    }

    /// Stops it and starts another executable with the same arguments.
    fn replace(&mut self, executable: &Path) {
        let status = self.end();
        assert!(status.success(), "{} ended with {status}: {}", self.name, self.log_tail());
        self.start_as(executable);
    }

    /// Starts another executable in place of a process that has ended.
    pub fn start_as(&mut self, executable: &Path) {
        self.executable = executable.to_owned();
        self.start_again();
    }

    /// Stops it, and starts it with one more argument.
    pub fn add_argument(&mut self, argument: &str) {
        self.arguments.push(argument.into());
        self.replace(&self.executable.clone());
    }

    /// Starts a process that has ended, and waits until it is ready.
    pub fn start_again(&mut self) {
        self.child = spawn(&self.executable, &self.arguments, &self.log);
        self.wait_until_ready();
    }

    /// Restarts it through a program that changes its environment and then executes it.
    pub fn restart_through(&mut self, wrapper: &[&str]) {
        let log = OpenOptions::new().create(true).append(true).open(&self.log).expect("writable");
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(BELLOWS).args(&self.arguments);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        self.child = command.spawn().expect("the wrapper is there");
    }

    /// Starts another process with some changed arguments.
    pub fn like(&self, name: &str, log: &Path, changed: &[(&str, &str)]) -> Self {
        let mut arguments = self.arguments.clone();
        for (flag, value) in changed {
            let at = arguments.iter().position(|argument| argument == flag).expect("it has this argument");
            arguments[at + 1] = value.into();
        }
        let child = spawn(&self.executable, &arguments, log);
        Self {
            name: name.to_owned(),
            executable: self.executable.clone(),
            child,
            arguments,
            log: log.to_owned(),
            ready: Value::Null,
        }
    }

    /// Waits until the process exits. Returns `None` for a signal.
    pub fn code(&mut self) -> Option<i32> {
        let status = self.child.wait().expect("it is our child");
        status.code()
    }

    /// Waits for the ready message.
    pub fn wait_until_ready(&mut self) -> Value {
        let line = first_line(&mut self.child);
        self.ready = line.unwrap_or_else(|| panic!("{} printed no ready message: {}", self.name, self.log_tail()));
        self.ready.clone()
    }

    /// Sends SIGTERM and waits for the end.
    pub fn end(&mut self) -> ExitStatus {
        let pid = Pid::from_raw(self.pid().try_into().expect("process ids are small"));
        kill(pid, Signal::SIGTERM).expect("it runs");
        self.child.wait().expect("it is our child")
    }

    pub fn clean_up(&self) -> std::process::Output {
        Command::new(BELLOWS).args(&self.arguments).arg("--clean-up").output().expect("the executable was built")
    }

    /// Runs its command line with one more flag, until it ends.
    pub fn run_with(&self, flag: &str) -> std::process::Output {
        Command::new(&self.executable).args(&self.arguments).arg(flag).output().expect("the executable exists")
    }

    /// Returns the end of its log.
    pub fn log_tail(&self) -> String {
        let all = text(&std::fs::read(&self.log).unwrap_or_default());
        let last: Vec<&str> = all.lines().rev().take(25).collect();
        last.into_iter().rev().map(|line| format!("\n  {}: {line}", self.name)).collect()
    }
}

impl Drop for ClusterProcess {
    fn drop(&mut self) {
        self.kill_if_it_runs();
    }
}

fn spawn(executable: &Path, arguments: &[OsString], log: &Path) -> Child {
    let log: File = OpenOptions::new().create(true).append(true).open(log).expect("writable");
    let mut command = Command::new(executable);
    // Other tests keep the machine busy.
    command.env("BELLOWS_IGNORE_MACHINE_LOAD", "true");
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    command.spawn().expect("the executable was built")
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
    range: String,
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
            arguments.splice(at..at + 2, words(more));
        })
    }

    /// Gives each node this much memory.
    pub fn with_memory(agents: u8, memory: &str) -> Self {
        Self::start_changed(Path::new(BELLOWS), agents, |arguments| {
            let at = arguments.iter().position(|argument| argument == "--memory").expect("it was given");
            arguments[at + 1] = memory.into();
        })
    }

    pub fn start_changed(executable: &Path, agents: u8, change_agent: impl Fn(&mut Vec<OsString>)) -> Self {
        let state = tempfile::tempdir().expect("a temporary folder");
        let log = state.path().join("log");
        let (mut controller, ready) =
            ClusterProcess::start_with(executable, "controller", controller(state.path()), log);
        // Later starts use the same address, because the agents know no other.
        let listen = field(&ready, "controller").trim_start_matches("https://").to_owned();
        let at = controller.arguments.iter().position(|argument| argument == "127.0.0.1:0").expect("it was given");
        controller.arguments[at] = listen.clone().into();
        let cli = Cli::new(Path::new(&field(&ready, "credential")));
        let range = next_range();
        let ingress = |number| SocketAddr::from((Ipv4Addr::new(127, 0, 0, number), free_port()));
        let ingresses: Vec<SocketAddr> = (1..=agents).map(ingress).collect();
        let start = |number| {
            let ingress = ingresses[usize::from(number) - 1];
            let (name, mut arguments) = agent(state.path(), number, &range, &listen, &field(&ready, "token"));
            arguments.extend(words(&[
                "--ingress",
                &ingress.ip().to_string(),
                "--ingress-port",
                &ingress.port().to_string(),
            ]));
            arguments.extend(words(&["--links", &SocketAddr::new(ingress.ip(), free_port()).to_string()]));
            change_agent(&mut arguments);
            ClusterProcess::start_with(executable, &name, arguments, state.path().join(format!("log-{number}"))).0
        };
        let running = (1..=agents).map(start).collect();
        let parts = Self { controller, agents: running, ingresses, cli, range, state };
        parts.until_ready(agents.into());
        parts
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
        let cgroups = MachineState::of(self.state.path(), &self.range).cgroups;
        let count = |part: &ClusterProcess| {
            let of_node = |cgroup: &&PathBuf| {
                cgroup.parent().is_some_and(|node| node.to_string_lossy().ends_with(&format!("-{}", part.name)))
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
        let part = self.all().find(|part| part.name == name);
        part.unwrap_or_else(|| panic!("no process is named {name}")).replace(executable);
    }

    /// Returns the ends of all logs.
    pub fn log_tail(&self) -> String {
        self.agents.iter().map(ClusterProcess::log_tail).chain([self.controller.log_tail()]).collect()
    }

    /// Stops all processes, agents first, and checks that nothing is left on the machine.
    pub fn end(mut self) {
        for part in self.agents.iter_mut().chain([&mut self.controller]) {
            let status = part.end();
            assert!(status.success(), "{} ended with {status}: {}", part.name, part.log_tail());
        }
        self.check_that_nothing_is_left();
    }

    /// Kills all processes, lets `bellows agent --clean-up` end the replicas, and checks that nothing is left on the machine.
    pub fn clean_up(mut self) {
        self.all().for_each(ClusterProcess::kill_if_it_runs);
        for agent in &self.agents {
            let output = agent.clean_up();
            assert!(output.status.success(), "{output:?}");
        }
        self.check_that_nothing_is_left();
    }

    fn check_that_nothing_is_left(&self) {
        // The kernel keeps a network namespace for up to two minutes while a closed connection is not acknowledged.
        let left = MachineState::when_empty(self.state.path(), &self.range, Duration::from_secs(150));
        assert!(left.is_empty(), "left behind: {left:#?}");
    }
}

impl Drop for ClusterProcesses {
    /// Cleans up after a failed test.
    fn drop(&mut self) {
        self.all().for_each(ClusterProcess::kill_if_it_runs);
        let replicas = self.replica_processes();
        replicas.inits.into_iter().chain(replicas.launchers).for_each(kill_process);
        let cgroups = || MachineState::of(self.state.path(), &self.range).cgroups;
        let end = Instant::now() + Duration::from_secs(5);
        // A cgroup stays busy until its last process is reaped, and must be empty of other cgroups.
        while cgroups().iter().rev().filter(|cgroup| std::fs::remove_dir(cgroup).is_err()).count() > 0
            && Instant::now() < end
        {
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }
}

/// Returns a port that is free in the test's network namespace. The kernel assigns only higher ones, so it stays free while its server restarts.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn words(words: &[&str]) -> Vec<OsString> {
    words.iter().map(OsString::from).collect()
}

fn controller(state: &Path) -> Vec<OsString> {
    let mut arguments = words(&["controller", "--output", "json", "--listen", "127.0.0.1:0"]);
    arguments.extend(words(&["--dashboard", "127.0.0.1:0", "--state"]));
    arguments.extend([state.join("controller").into(), "--store".into(), state.join("images").into()]);
    arguments
}

/// Returns the name and the arguments of an agent that shares this machine with others.
pub fn agent(state: &Path, number: u8, range: &str, controller: &str, token: &str) -> (String, Vec<OsString>) {
    let name = format!("node-{number}");
    let (first, _) = range.rsplit_once(".0.0").expect("a /16");
    let mut arguments = words(&["agent", "--output", "json", "--name", &name, "--controller", controller]);
    arguments.extend(words(&["--token", token, "--cpu", "2", "--memory", "2Gi"]));
    arguments.extend(words(&["--subnet", &format!("{first}.{}.0/20", 16 * u32::from(number))]));
    arguments.extend(words(&["--uid-base", &(u32::from(number) * UID_STEP).to_string()]));
    arguments.extend(words(&["--cgroup", &format!("bellows-{}-{name}", tag(state))]));
    arguments.extend(["--state".into(), state.join(&name).into(), "--store".into(), state.join("images").into()]);
    (name, arguments)
}
