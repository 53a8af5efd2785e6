//! A cluster of separate processes, as on real servers: one controller and some agents. Each can be killed, upgraded
//! and restarted.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use bellows_cli::failure::Failure;
use bellows_local::cgroup;
use bellows_local::processes::{Pid as Number, ProcessSelector};
use bellows_runtime::handle::Capacity;
use bellows_runtime::handle::LauncherCommand;
use bellows_runtime::{Runtime, RuntimeConfig};
use bellows_types::error_chain;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::TempDir;

use super::newest_first::NewestFirstController;
use super::{cgroups, environment};

/// Each node gets a /20 of this range, which is reserved for these benchmarks.
const RANGE: &str = "10.214";

/// User ids of one agent: 65,537 for each of its 4,094 addresses.
const UID_STEP: u32 = 1 << 28;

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
pub enum ControllerProcess {
    Process(Part),
    NewestFirstController(NewestFirstController),
}

#[derive(Debug)]
pub struct Part {
    name: String,
    program: PathBuf,
    arguments: Vec<OsString>,
    log: PathBuf,
    logs: &'static str,
    cgroup: String,
    child: Child,
}

/// Kills its processes and replicas when dropped.
#[derive(Debug)]
pub struct ClusterProcesses {
    leader: ControllerProcess,
    pub agents: Vec<Part>,
    /// Credential file of the administrator.
    pub credential: PathBuf,
    /// The ingress address of each node.
    pub ingresses: Vec<SocketAddr>,
    options: ClusterOptions,
    /// The controller's address and a join token.
    join: [String; 2],
    tag: String,
    pub state: TempDir,
}

impl ClusterProcesses {
    /// Starts all processes from this executable of Bellows and waits until every agent is ready.
    pub fn start(program: &Path, options: ClusterOptions) -> Result<Self, Failure> {
        let state = environment::folder()?;
        let tag = format!("bellows-bench-{}", std::process::id());
        let (leader, ready) = ControllerProcess::start(program, options, state.path(), &tag)?;
        let listen = field(&ready, "controller")?.trim_start_matches("https://").to_owned();
        let (token, port) = (field(&ready, "token")?, free_port()?);
        let credential = PathBuf::from(field(&ready, "credential")?);
        let mut cluster = Self {
            leader,
            agents: Vec::new(),
            credential,
            ingresses: Vec::new(),
            options: ClusterOptions { nodes: 0, ..options },
            join: [listen, token],
            tag,
            state,
        };
        (0..options.nodes).try_for_each(|_| cluster.add_agent(program, port))?;
        Ok(cluster)
    }

    /// Returns when it is ready. Its ingress listens on `port`.
    pub fn add_agent(&mut self, program: &Path, port: u16) -> Result<(), Failure> {
        self.options.nodes += 1;
        let number = self.options.nodes;
        self.ingresses.push(SocketAddr::from((Ipv4Addr::new(127, 0, 0, number), port)));
        let arguments = self.arguments(number, [&self.join[0], &self.join[1]])?;
        let (part, _) =
            Part::start(program, &node(number), arguments, (self.state.path(), &self.tag), self.options.log)?;
        self.agents.push(part);
        Ok(())
    }

    pub fn controller_cgroup(&self) -> String {
        format!("{}/controller", self.tag)
    }

    /// Sends SIGKILL to the controller.
    pub fn kill_controller(&mut self) {
        if let ControllerProcess::Process(part) = &mut self.leader {
            part.kill();
        }
    }

    /// Starts the controller again and waits until it is ready.
    pub fn restart_controller(&mut self) -> Result<(), Failure> {
        match &mut self.leader {
            ControllerProcess::Process(part) => part.restart(),
            ControllerProcess::NewestFirstController(_) => Ok(()),
        }
    }

    /// Returns the launcher processes of all agents.
    pub fn launchers(&self) -> BTreeSet<Number> {
        let nodes = (1..=self.options.nodes).map(|number| self.cgroup(number));
        let all = nodes.flat_map(|cgroup| cgroup::members(&cgroup)).collect();
        ProcessSelector::Launchers.select(&all)
    }

    pub fn last_log_lines(&self) -> String {
        self.agents.iter().map(Part::last_log_lines).collect::<Vec<_>>().join("; ")
    }

    /// Stops all processes. No replica may run any more.
    pub fn end(mut self) -> Result<(), Failure> {
        let agents = std::mem::take(&mut self.agents).iter_mut().map(Part::end).fold(Ok(()), Result::and);
        agents.and(match &mut self.leader {
            ControllerProcess::Process(part) => part.end(),
            ControllerProcess::NewestFirstController(rival) => rival.end(),
        })
    }

    fn arguments(&self, number: u8, [controller, token]: [&str; 2]) -> Result<Vec<OsString>, Failure> {
        let (state, name, ingress) = (self.state.path(), node(number), self.ingresses[usize::from(number) - 1]);
        let link = SocketAddr::new(ingress.ip(), free_port()?);
        let mut arguments = words(&["agent", "--output", "json", "--name", &name, "--controller", controller]);
        arguments.extend(words(&["--token", token, "--cpu", &format!("{}m", self.options.cpu_milli)]));
        arguments.extend(words(&["--memory", &format!("{}MiB", self.options.memory_mib)]));
        arguments.extend(words(&[
            "--ingress",
            &ingress.ip().to_string(),
            "--ingress-port",
            &ingress.port().to_string(),
        ]));
        arguments.extend(words(&["--links", &link.to_string(), "--subnet", &subnet(number)]));
        arguments.extend(words(&["--uid-base", &uid_base(number).to_string(), "--cgroup", &self.cgroup(number)]));
        arguments.extend(["--state".into(), state.join(&name).into(), "--store".into(), state.join("images").into()]);
        Ok(arguments)
    }

    /// Returns the cgroup of an agent's replicas.
    pub fn cgroup(&self, number: u8) -> String {
        format!("{}-{}", self.tag, node(number))
    }

    /// Adopts the replicas of a killed agent and ends them.
    fn end_replicas(&self, number: u8) -> Result<(), bellows_runtime::handle::Error> {
        let state = self.state.path().join(node(number)).join("runtime");
        let subnet = subnet(number).parse().expect("the subnet is valid");
        let mut config = RuntimeConfig::new(state, self.cgroup(number), subnet, LauncherCommand::of_this_executable());
        config.uid_base = uid_base(number);
        let memory_bytes = self.options.memory_mib << 20;
        config.capacity = Some(Capacity { cpu_milli: self.options.cpu_milli, memory_bytes });
        let runtime = Runtime::start(config)?;
        runtime.adopt()?;
        runtime.shutdown()
    }
}

impl ControllerProcess {
    /// Starts a controller and returns its ready message.
    fn start(program: &Path, options: ClusterOptions, state: &Path, tag: &str) -> Result<(Self, Value), Failure> {
        if options.rival {
            return NewestFirstController::start(state)
                .map(|(rival, ready)| (Self::NewestFirstController(rival), ready));
        }
        let (mut part, ready) = Part::start(program, "controller", controller(state), (state, tag), "warn")?;
        let listen = field(&ready, "controller")?.trim_start_matches("https://").to_owned();
        // Later starts use the same address, because the agents know no other.
        for argument in part.arguments.iter_mut().filter(|argument| *argument == "127.0.0.1:0").take(1) {
            *argument = listen.clone().into();
        }
        Ok((Self::Process(part), ready))
    }
}

impl Drop for ClusterProcesses {
    fn drop(&mut self) {
        self.agents.iter_mut().for_each(Part::kill);
        self.kill_controller();
        for (number, _) in (1..).zip(&self.agents) {
            if let Err(error) = self.end_replicas(number) {
                eprintln!(
                    "warning: replicas of {} in the test cluster may still run: {}",
                    node(number),
                    error_chain(&error)
                );
            }
        }
        let own = cgroup::with_prefix(&self.tag).into_iter().map(|rest| format!("{}{rest}", self.tag));
        for error in own.filter_map(|name| cgroup::end(&name).err()) {
            eprintln!("warning: {}", error_chain(&error));
        }
    }
}

impl Part {
    fn start(
        program: &Path,
        name: &str,
        arguments: Vec<OsString>,
        (state, tag): (&Path, &str),
        logs: &'static str,
    ) -> Result<(Self, Value), Failure> {
        let (log, cgroup) = (state.join(format!("{name}.log")), format!("{tag}/{name}"));
        cgroup::make(&cgroup).map_err(|error| Failure::from_error(&error))?;
        let child = spawn(program, &arguments, &log, logs, &cgroup)?;
        let mut part = Self { name: name.to_owned(), program: program.to_owned(), arguments, log, logs, cgroup, child };
        let line = part.first_line()?;
        Ok((part, line))
    }

    /// Returns the cgroup of this process, relative to the root of each hierarchy.
    pub fn cgroup(&self) -> &str {
        &self.cgroup
    }

    /// Returns the file with the stderr of all starts.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Sends SIGKILL. Does nothing when the process has ended already.
    pub fn kill(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) && self.child.kill().and_then(|()| self.child.wait()).is_err() {
            eprintln!("warning: cannot kill {} (process {})", self.name, self.child.id());
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Restarts the process with the same arguments and waits until it is ready.
    pub fn restart(&mut self) -> Result<(), Failure> {
        self.kill();
        self.begin()?;
        self.first_line().map(drop)
    }

    /// Starts the process without waiting until it is ready.
    pub fn begin(&mut self) -> Result<(), Failure> {
        self.child = spawn(&self.program, &self.arguments, &self.log, self.logs, &self.cgroup)?;
        Ok(())
    }

    /// Selects a copy of the executable in this folder for the next start. It replaces an earlier copy, as a package manager would.
    pub fn install_upgrade(&mut self, folder: &Path) -> Result<(), Failure> {
        let (staged, next) = (folder.join("bellows.new"), folder.join("bellows"));
        let copied = fs::copy(&self.program, &staged).and_then(|_| OpenOptions::new().append(true).open(&staged));
        let changed = copied.and_then(|mut file| file.write_all(b"\n"));
        changed.and_then(|()| fs::rename(&staged, &next)).map_err(failed("upgrade a process of"))?;
        self.program = next;
        Ok(())
    }

    /// Returns the ingress processes of an agent.
    pub fn ingresses(&self) -> BTreeSet<Number> {
        ProcessSelector::Ingress.select(&cgroup::members(&self.cgroup))
    }

    /// Sends SIGTERM and waits.
    pub fn end(&mut self) -> Result<(), Failure> {
        let reported = i32::try_from(self.child.id()).map(Pid::from_raw).map(|pid| kill(pid, Signal::SIGTERM));
        match self.child.wait() {
            Ok(status) if status.success() => Ok(()),
            other => Err(self.failed(&format!("ended with {other:?} after SIGTERM ({reported:?})"))),
        }
    }

    /// Reads the ready message.
    fn first_line(&mut self) -> Result<Value, Failure> {
        let mut line = String::new();
        let read = self.child.stdout.as_mut().map(|out| BufReader::new(out).read_line(&mut line));
        let ready = serde_json::from_str(&line).ok().filter(|_| matches!(read, Some(Ok(1..))));
        ready.ok_or_else(|| self.failed("did not start"))
    }

    fn last_log_lines(&self) -> String {
        let all = fs::read_to_string(&self.log).unwrap_or_default();
        let mut last: Vec<&str> = all.lines().rev().take(10).collect();
        last.reverse();
        format!("last log lines of {}: {}", self.name, last.join("\n"))
    }

    fn failed(&self, what: &str) -> Failure {
        Failure::failed(format!("the {} of the test cluster {what}. {}", self.name, self.last_log_lines()))
    }
}

fn spawn(program: &Path, arguments: &[OsString], log: &Path, logs: &str, cgroup: &str) -> Result<Child, Failure> {
    let log: File = OpenOptions::new().create(true).append(true).open(log).map_err(failed("logging"))?;
    let mut command = Command::new(program);
    command.args(arguments).env("BELLOWS_LOG", logs).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    let child = command.spawn().map_err(failed("start a process of"))?;
    cgroups::enter(cgroup, child.id())?;
    Ok(child)
}

fn failed(what: &'static str) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::failed(format!("cannot {what} the test cluster: {error}"))
}

fn node(number: u8) -> String {
    format!("node-{number}")
}

fn subnet(number: u8) -> String {
    format!("{RANGE}.{}.0/20", 16 * u32::from(number))
}

fn uid_base(number: u8) -> u32 {
    u32::from(number) * UID_STEP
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

/// Returns a port that is free at this moment.
pub fn free_port() -> Result<u16, Failure> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
    port.map(|address| address.port()).map_err(|error| Failure::failed(format!("cannot find a free port: {error}")))
}

fn field(ready: &Value, name: &str) -> Result<String, Failure> {
    let value = ready[name].as_str().map(str::to_owned);
    value.ok_or_else(|| Failure::failed(format!("the ready message of the test cluster has no field {name}: {ready}")))
}
