//! The commands: create, inspect, disturb and delete a local cluster.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use ipnet::Ipv4Net;
use rustix::process::Signal;

use crate::faults::{Faults, LinkImpairment};
use crate::names::{CGROUP_PREFIX, ClusterName, FOLDER, HostName, nearest};
use crate::plan::{Host, HostRole, Plan, UnknownHost};
use crate::processes::{Pid, ProcessSelector};
use crate::servers::{self, ReadyMessage};
use crate::{cgroup, enter, network, processes, spawned_server, state};

/// Time for processes to end after a signal.
pub(crate) const GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("local cluster {0} exists already")]
    Exists(ClusterName),
    #[error("local cluster {name} does not exist{}", others(near.as_deref(), all))]
    Unknown { name: ClusterName, near: Option<String>, all: Vec<String> },
    #[error(transparent)]
    Host(#[from] UnknownHost),
    #[error("cannot cut {0} off from itself")]
    SameHost(HostName),
    #[error("interrupted before the cluster was up")]
    Interrupted,
    #[error("the program nft is missing")]
    NoNft,
    #[error("cannot run nft")]
    RunNft(#[source] io::Error),
    #[error("nft rejected the rules: {0}")]
    Rules(String),
    #[error("{left} processes on {host} are still running")]
    StillRunning { host: HostName, left: usize },
    #[error("the controller printed no token for agents to join with; see its log {0}")]
    NoToken(PathBuf),
    #[error("cannot link {path} to the credential")]
    Credential {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Plan(#[from] crate::plan::PlanError),
    #[error(transparent)]
    Name(#[from] crate::names::NameError),
    #[error(transparent)]
    Cgroup(#[from] cgroup::Error),
    #[error(transparent)]
    Enter(#[from] enter::Error),
    #[error(transparent)]
    Network(#[from] network::Error),
    #[error(transparent)]
    Server(#[from] spawned_server::Error),
    #[error(transparent)]
    State(#[from] state::Error),
}

fn others(near: Option<&str>, all: &[String]) -> String {
    match (near, all) {
        (Some(near), _) => format!("; did you mean {near}?"),
        (None, []) => String::new(),
        (None, all) => format!("; existing ones: {}", all.join(", ")),
    }
}

#[derive(Debug)]
pub struct Cluster {
    pub plan: Plan,
    program: PathBuf,
}

/// The current state of a host.
#[derive(Debug)]
pub struct HostStatus {
    pub host: Host,
    /// The process of its controller or agent.
    pub server: Option<Pid>,
    /// Number of processes, including replicas.
    pub processes: usize,
    /// The hosts it cannot reach. An empty list means all.
    pub cut: Option<Vec<HostName>>,
    pub slow: LinkImpairment,
}

impl Cluster {
    /// Creates the hosts of `plan` without starting anything on them. Stops before the next step when `keep_going`
    /// returns false. After a failure the parts that were created remain until [`end`] is called.
    pub fn make(
        plan: Plan,
        range: Option<Ipv4Net>,
        program: &Path,
        keep_going: &(dyn Fn() -> bool + Sync),
    ) -> Result<Self, Error> {
        let name = plan.name.clone();
        let holders = enter::holders_cgroup(&name);
        if exists(&name) || !cgroup::make(&holders)? {
            return Err(Error::Exists(name));
        }
        let step = || if keep_going() { Ok(()) } else { Err(Error::Interrupted) };
        state::make_folder(&name.folder())?;
        servers::hold(program, &name, &HostName::wire())?.expect_line(enter::READY)?;
        step()?;
        let plan = plan.within(network::create_switch(&name, range)?);
        state::save_plan(&plan)?;
        let mut holders = Vec::new();
        for host in &plan.hosts {
            step()?;
            cgroup::make(&enter::system_cgroup(&name, &host.name))?;
            holders.push(servers::hold(program, &name, &host.name)?);
        }
        holders.into_iter().try_for_each(|mut holder| holder.expect_line(enter::READY))?;
        for host in &plan.hosts {
            step()?;
            network::attach(&name, host)?;
        }
        Ok(Self { plan, program: program.to_owned() })
    }

    pub fn open(name: &ClusterName, program: &Path) -> Result<Self, Error> {
        match state::plan(name) {
            Ok(plan) => Ok(Self { plan, program: program.to_owned() }),
            Err(error) if error.is_not_found() && !exists(name) => Err(unknown(name)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns where the commands find the administrator's credential.
    pub fn credential(&self) -> PathBuf {
        self.plan.name.folder().join("credential.json")
    }

    /// Starts the controllers and returns the ready message of the last one.
    pub fn start_members(&self) -> Result<ReadyMessage, Error> {
        let mut members = self.plan.of(HostRole::Member);
        let first = self.start_member(members.next().expect("every plan has a member"), None)?;
        for host in members {
            self.start_member(host, Some(&servers::member_token(&self.program, &self.plan, &first.credential)?))?;
        }
        Ok(first)
    }

    fn start_member(&self, host: &Host, token: Option<&str>) -> Result<ReadyMessage, Error> {
        let greeting: ReadyMessage = servers::serve(&self.program, &self.plan, host, token)?.ready()?;
        if let Some(token) = &greeting.token {
            state::save_token(&self.plan.name, token)?;
        }
        self.link_credential(&greeting.credential)?;
        Ok(greeting)
    }

    fn link_credential(&self, credential: &Path) -> Result<(), Error> {
        let path = self.credential();
        match std::os::unix::fs::symlink(credential, &path) {
            Err(source) if source.kind() != io::ErrorKind::AlreadyExists => Err(Error::Credential { path, source }),
            _ => Ok(()),
        }
    }

    /// Starts all agents at the same time and returns when each has joined.
    pub fn start_agents(&self) -> Result<(), Error> {
        let token = state::token(&self.plan.name)?;
        let token = token.ok_or_else(|| Error::NoToken(self.plan.name.folder()))?;
        let start = |host| servers::serve(&self.program, &self.plan, host, Some(&token));
        let started: Vec<_> = self.plan.of(HostRole::Agent).map(start).collect::<Result<_, _>>()?;
        for mut agent in started {
            let _greeting: serde_json::Value = agent.ready()?;
        }
        Ok(())
    }

    pub fn status(&self) -> Result<Vec<HostStatus>, Error> {
        let faults = state::faults(&self.plan.name)?;
        Ok(self.plan.hosts.iter().map(|host| self.host_status(host, &faults)).collect())
    }

    fn host_status(&self, host: &Host, faults: &Faults) -> HostStatus {
        let processes = cgroup::members(&self.plan.cgroup(&host.name));
        let cut = faults.cut_off(&host.name).map(|hosts| hosts.into_iter().cloned().collect());
        let server = self.processes(host, server_process(host.role)).first().copied();
        let slow = faults.slow.get(&host.name).copied().unwrap_or_default();
        HostStatus { host: host.clone(), server, processes: processes.len(), cut, slow }
    }

    /// Drops all packets between two hosts, or between one host and all others.
    pub fn cut(&self, one: &str, other: Option<&str>) -> Result<(), Error> {
        let one = &self.plan.host(one)?.name;
        let other = other.map(|other| self.plan.host(other)).transpose()?.map(|host| &host.name);
        if other == Some(one) {
            return Err(Error::SameHost(one.clone()));
        }
        self.change_faults(|faults| faults.cut(one, other))
    }

    /// Adds a rate limit or packet loss to a host's link.
    pub fn slow(&self, host: &str, how: LinkImpairment) -> Result<(), Error> {
        let host = &self.plan.host(host)?.name;
        self.change_faults(|faults| faults.slow(host, how))
    }

    /// Removes the faults of one host, or of all.
    pub fn heal(&self, host: Option<&str>) -> Result<(), Error> {
        let host = host.map(|host| self.plan.host(host)).transpose()?.map(|host| &host.name);
        self.change_faults(|faults| faults.heal(host))
    }

    fn change_faults(&self, change: impl FnOnce(&mut Faults)) -> Result<(), Error> {
        let name = &self.plan.name;
        let _lock = state::lock(name)?;
        let before = state::faults(name)?;
        let mut faults = before.clone();
        change(&mut faults);
        // Saved first, so that the next change repairs what an interrupted one left.
        state::save_faults(name, &faults)?;
        apply_rules(name, &faults)?;
        let rate = |faults: &Faults, host| faults.slow.get(host).and_then(|slow| slow.rate_bits);
        for Host { name: host, .. } in &self.plan.hosts {
            if rate(&before, host) != rate(&faults, host) {
                network::set_link_rate(name, host, rate(&faults, host))?;
            }
        }
        Ok(())
    }

    /// Sends a signal to processes of a host, waits until they have ended and returns their number.
    pub fn kill(&self, host: &str, what: ProcessSelector, signal: Signal) -> Result<usize, Error> {
        let host = self.plan.host(host)?;
        let pids = self.processes(host, what);
        let signal_all = || cgroup::signal_all(&self.plan.cgroup(&host.name), signal, GRACE);
        let left = match what {
            // The agent may have replaced a process before it got its own signal.
            ProcessSelector::All => Some(signal_all()).filter(|left| *left > 0).unwrap_or_else(signal_all),
            _ => processes::signal_and_wait(&pids, signal, GRACE),
        };
        match left {
            0 => Ok(pids.len()),
            left => Err(Error::StillRunning { host: host.name.clone(), left }),
        }
    }

    pub fn processes(&self, host: &Host, what: ProcessSelector) -> BTreeSet<Pid> {
        // Replicas may choose any process name, but they never run in the cgroup of the host's own processes.
        let below = match what {
            ProcessSelector::Agent | ProcessSelector::Controller | ProcessSelector::Ingress => {
                enter::system_cgroup(&self.plan.name, &host.name)
            }
            ProcessSelector::Launchers | ProcessSelector::All => self.plan.cgroup(&host.name),
        };
        what.select(&cgroup::members(&below))
    }

    /// Restarts the controller or agent of a host, while its replicas keep running. Returns the new process, unless it
    /// has ended already.
    pub fn restart(&self, host: &str) -> Result<Option<Pid>, Error> {
        self.restart_as(&self.program, host)
    }

    /// As [`Self::restart`]. An agent starts from this executable.
    pub fn restart_as(&self, program: &Path, host: &str) -> Result<Option<Pid>, Error> {
        let host = self.plan.host(host)?;
        let _lock = state::lock(&self.plan.name)?;
        self.kill(host.name.as_str(), server_process(host.role), Signal::TERM)?;
        match host.role {
            HostRole::Member => self.start_member(host, None).map(drop)?,
            HostRole::Agent => {
                let token = state::token(&self.plan.name)?;
                let mut started = servers::serve(program, &self.plan, host, token.as_deref())?;
                let _greeting: serde_json::Value = started.ready()?;
            }
        }
        Ok(self.processes(host, server_process(host.role)).first().copied())
    }
}

fn server_process(role: HostRole) -> ProcessSelector {
    match role {
        HostRole::Member => ProcessSelector::Controller,
        HostRole::Agent => ProcessSelector::Agent,
    }
}

/// Returns whether any part of a cluster with this name exists.
pub fn exists(name: &ClusterName) -> bool {
    cgroup::exists(&name.cgroup()) || name.folder().exists()
}

/// Returns the names of all clusters of which any part exists.
pub fn all() -> Vec<String> {
    let mut names = cgroup::with_prefix(CGROUP_PREFIX);
    let folders = std::fs::read_dir(FOLDER).into_iter().flatten().flatten();
    names.extend(folders.filter_map(|entry| entry.file_name().into_string().ok()));
    names.into_iter().collect()
}

fn unknown(name: &ClusterName) -> Error {
    let all = all();
    let near = nearest(&name.to_string(), all.iter().map(String::as_str)).map(str::to_owned);
    Error::Unknown { name: name.clone(), near, all }
}

/// Deletes every part of a cluster. Works without its plan and after a crash of the tool.
pub fn end(name: &ClusterName) -> Result<(), Error> {
    let known = exists(name);
    cgroup::end(&name.cgroup())?;
    let linked = network::remove_uplink(name)?;
    let kept = state::remove(name)?;
    if known || linked || kept { Ok(()) } else { Err(unknown(name)) }
}

pub fn require_nft() -> Result<(), Error> {
    nft().arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().map_err(|_| Error::NoNft).map(drop)
}

/// `/usr/sbin` is not in the PATH of ordinary users.
fn nft() -> Command {
    let places = ["/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft"];
    Command::new(places.into_iter().find(|place| Path::new(place).exists()).unwrap_or("nft"))
}

fn apply_rules(name: &ClusterName, faults: &Faults) -> Result<(), Error> {
    let wire = enter::namespace(name, &HostName::wire())?;
    enter::inside(&wire, || run_nft(&faults.rules()))?
}

fn run_nft(rules: &str) -> Result<(), Error> {
    let mut command = nft();
    command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut process = command.spawn().map_err(Error::RunNft)?;
    let mut input = process.stdin.take().expect("its input was asked for");
    input.write_all(rules.as_bytes()).map_err(Error::RunNft)?;
    drop(input);
    let output = process.wait_with_output().map_err(Error::RunNft)?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::Rules(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
