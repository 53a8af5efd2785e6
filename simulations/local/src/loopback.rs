//! Clusters for benchmarks and tests whose processes share the caller's network: node N has the address 127.0.0.N.
//! Each process can be killed and started again, also from another executable.

use std::ffi::{OsStr, OsString};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::cgroup;
use crate::spawned_server::{Error, SpawnedServer, WhenDropped};

/// User ids of one agent: 65,537 for each of its 4,094 addresses.
const UID_STEP: u32 = 1 << 28;

/// JSON output, and ports that the kernel chooses.
const ON_FREE_PORTS: [&str; 6] = ["--output", "json", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"];

/// Everything that is needed to start a process again.
#[derive(Debug, Clone)]
pub struct ServerLaunch {
    pub name: String,
    pub program: PathBuf,
    pub arguments: Vec<OsString>,
    /// Added to the variables of this process.
    pub environment: Vec<(&'static str, &'static str)>,
    /// Has the stderr of all starts.
    pub log: PathBuf,
    /// A cgroup for the process itself, in which its use of the CPU can be measured.
    pub cgroup: Option<String>,
}

impl ServerLaunch {
    /// Starts the process without waiting until it is ready.
    pub fn spawn(self) -> Result<LoopbackServer, Error> {
        Ok(LoopbackServer { process: self.spawn_process()?, launch: self, ready: Value::Null })
    }

    /// Starts the process and waits until it is ready.
    pub fn start(self) -> Result<LoopbackServer, Error> {
        let mut server = self.spawn()?;
        server.wait_until_ready()?;
        Ok(server)
    }

    /// Starts the process without waiting. Dropping the result kills it.
    pub fn spawn_process(&self) -> Result<SpawnedServer, Error> {
        self.cgroup.as_deref().map(cgroup::make).transpose()?;
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).envs(self.environment.iter().copied());
        let process =
            SpawnedServer::spawn(&self.name, &mut command, Some(&self.log), WhenDropped::Stop(Signal::SIGKILL))?;
        if let Some(cgroup) = &self.cgroup {
            cgroup::add(cgroup, process.pid())?;
        }
        Ok(process)
    }

    /// Runs `program` with the same arguments and one more flag, such as `--clean-up`, until it exits.
    pub fn run_with(&self, program: &Path, flag: &str) -> Result<Output, Error> {
        let output = Command::new(program).args(&self.arguments).arg(flag).output();
        output.map_err(|source| Error::Start { program: program.to_owned(), source })
    }
}

/// Killed when dropped.
#[derive(Debug)]
pub struct LoopbackServer {
    /// Changes apply from the next start on.
    pub launch: ServerLaunch,
    pub process: SpawnedServer,
    /// The latest ready message that was waited for.
    pub ready: Value,
}

impl LoopbackServer {
    pub fn wait_until_ready(&mut self) -> Result<(), Error> {
        self.ready = self.process.ready()?;
        Ok(())
    }

    /// Kills the process if it runs, and starts it again without waiting until it is ready.
    pub fn respawn(&mut self) -> Result<(), Error> {
        self.process.kill()?;
        self.process = self.launch.spawn_process()?;
        Ok(())
    }

    /// Kills the process if it runs, starts it again and waits until it is ready.
    pub fn restart(&mut self) -> Result<(), Error> {
        self.respawn()?;
        self.wait_until_ready()
    }
}

/// The fields of a controller's ready message that its agents and clients need.
#[derive(Debug, Clone, serde::Deserialize)]
pub struct ControllerAccess {
    /// `address:port`, with or without `https://`.
    pub controller: String,
    /// For agents to join with.
    pub token: String,
    /// The administrator's credential file.
    pub credential: PathBuf,
}

impl ControllerAccess {
    fn address(&self) -> &str {
        self.controller.trim_start_matches("https://")
    }
}

/// Divides the machine among one controller and up to 15 agents, which share an image store.
#[derive(Debug)]
pub struct LoopbackPlan {
    pub program: PathBuf,
    /// Has the state and the log of each process.
    pub folder: PathBuf,
    /// The first address of a /16, of which each node gets a /20.
    pub range: Ipv4Addr,
    /// The names of all cgroups of the cluster start with it.
    pub cgroup_prefix: String,
    /// The capacity of each node.
    pub cpu_milli: u64,
    pub memory_mib: u64,
    /// Added to the variables of each process.
    pub environment: Vec<(&'static str, &'static str)>,
    /// Whether each process gets a cgroup of its own.
    pub is_measured: bool,
}

impl LoopbackPlan {
    pub fn start_controller(&self) -> Result<(LoopbackServer, ControllerAccess), Error> {
        let mut arguments = controller_arguments(&self.folder.join("controller"));
        arguments.extend(["--store".into(), self.folder.join("images").into()]);
        let mut server = self.launch("controller", arguments, "log").start()?;
        let access: ControllerAccess = serde_json::from_value(server.ready.clone()).map_err(|_| {
            Error::UnexpectedOutput { name: server.launch.name.clone(), output: server.ready.to_string() }
        })?;
        // Later starts use the same address, because the agents know no other.
        set_flag(&mut server.launch.arguments, "--listen", access.address());
        Ok((server, access))
    }

    /// Returns how to start the agent with this number, from 1. Its ingress listens on `ingress_port`, and on
    /// `links_port` for other nodes.
    pub fn agent(&self, number: u8, access: &ControllerAccess, ingress_port: u16, links_port: u16) -> ServerLaunch {
        let address = node_address(number);
        let mut arguments = self.agent_arguments(number, access.address(), &access.token);
        arguments.extend(words(&["--ingress", &address.to_string(), "--ingress-port", &ingress_port.to_string()]));
        arguments.extend(words(&["--links", &SocketAddr::from((address, links_port)).to_string()]));
        self.launch(&node_name(number), arguments, &format!("log-{number}"))
    }

    /// Returns the arguments that let an agent share this machine, without the addresses of its ingress.
    pub fn agent_arguments(&self, number: u8, controller: &str, token: &str) -> Vec<OsString> {
        let name = node_name(number);
        let [first, second, ..] = self.range.octets();
        let mut arguments = words(&["agent", "--output", "json", "--name", &name, "--controller", controller]);
        arguments.extend(words(&["--token", token, "--cpu", &format!("{}m", self.cpu_milli)]));
        arguments.extend(words(&["--memory", &format!("{}MiB", self.memory_mib)]));
        arguments.extend(words(&["--subnet", &format!("{first}.{second}.{}.0/20", 16 * u32::from(number))]));
        arguments.extend(words(&["--uid-base", &(u32::from(number) * UID_STEP).to_string()]));
        arguments.extend(words(&["--cgroup", &self.replica_cgroup(number)]));
        arguments.extend(["--state".into(), self.folder.join(&name).into()]);
        arguments.extend(["--store".into(), self.folder.join("images").into()]);
        arguments
    }

    fn launch(&self, name: &str, arguments: Vec<OsString>, log: &str) -> ServerLaunch {
        ServerLaunch {
            name: name.to_owned(),
            program: self.program.clone(),
            arguments,
            environment: self.environment.clone(),
            log: self.folder.join(log),
            cgroup: self.is_measured.then(|| self.process_cgroup(name)),
        }
    }

    /// Returns the cgroup of the process with this name, if the cluster is measured.
    pub fn process_cgroup(&self, name: &str) -> String {
        format!("{}/{name}", self.cgroup_prefix)
    }

    /// Returns the cgroup of an agent's replicas.
    pub fn replica_cgroup(&self, number: u8) -> String {
        format!("{}-{}", self.cgroup_prefix, node_name(number))
    }

    /// Kills every process in the cluster's cgroups and deletes them. Returns an error for each that remains.
    pub fn remove_cgroups(&self) -> Vec<cgroup::Error> {
        // The prefix of another cluster may start with this one.
        let is_own = |name: &str| {
            name.strip_prefix(&self.cgroup_prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        };
        // With cgroup v2, an agent creates its cgroup below the one that is delegated to it.
        cgroup::find(is_own).iter().filter_map(|path| cgroup::end(path).err()).collect()
    }
}

pub fn node_name(number: u8) -> String {
    format!("node-{number}")
}

pub fn node_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, number)
}

/// Returns the arguments of a controller on free ports.
pub fn controller_arguments(state: &Path) -> Vec<OsString> {
    [words(&["controller"]), words(&ON_FREE_PORTS), vec!["--state".into(), state.into()]].concat()
}

/// Returns the arguments of `bellows dev` on free ports. `range` is a /16 for its replicas.
pub fn dev_arguments(state: &Path, range: &str) -> Vec<OsString> {
    [words(&["dev", "--range", range]), words(&ON_FREE_PORTS), vec!["--state".into(), state.into()]].concat()
}

/// Replaces the value of a flag. Panics if the arguments lack the flag.
pub fn set_flag(arguments: &mut [OsString], flag: &str, value: impl AsRef<OsStr>) {
    let at = arguments.iter().position(|argument| argument == flag).expect("the arguments have the flag");
    arguments[at + 1] = value.as_ref().to_owned();
}

fn words(words: &[&str]) -> Vec<OsString> {
    words.iter().map(OsString::from).collect()
}
