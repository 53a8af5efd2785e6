//! Finds the processes of a cluster's replicas in /proc, independently of the controller: inits, programs, launchers
//! and zombies.

use std::fs;
use std::path::Path;

use super::cli::text;

/// The start time distinguishes it from a later process with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    pub pid: u32,
    /// In clock ticks after boot.
    pub started: u64,
}

/// The program of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    pub app: String,
    pub replica: String,
    pub process: Process,
    pub init: u32,
}

#[derive(Debug, Default)]
pub struct ReplicaProcesses {
    pub programs: Vec<Program>,
    pub inits: Vec<Process>,
    pub launchers: Vec<Process>,
    /// Zombies that the cluster's processes have not reaped yet.
    pub zombies: Vec<Process>,
}

impl ReplicaProcesses {
    /// Finds all processes in cgroups whose names contain `tag`, and the zombies of these parents.
    pub fn of(tag: &str, parents: &[u32]) -> Self {
        let mut replicas = Self::default();
        let own = Status::read(Path::new("/proc/self")).map_or(1, |status| status.numbers.len());
        for entry in fs::read_dir("/proc").expect("/proc is there").flatten() {
            let folder = entry.path();
            let belongs = || fs::read_to_string(folder.join("cgroup")).is_ok_and(|text| text.contains(tag));
            let Some(status) = Status::read(&folder) else { continue };
            // A zombie is in no cgroup.
            if status.zombie && parents.contains(&status.parent) || !status.zombie && belongs() {
                replicas.take(&folder, &status, own);
            }
        }
        replicas
    }

    fn take(&mut self, folder: &Path, status: &Status, own: usize) {
        let process = Process { pid: status.numbers[0], started: status.started };
        // A process in a container has one more process id than on the host. There the init is 1 and the program 2.
        let inside = status.numbers.get(own).copied();
        match inside {
            _ if status.zombie => self.zombies.push(process),
            Some(1) => self.inits.push(process),
            Some(2) => self.programs.extend(program(folder, process, status.parent)),
            Some(_) => {}
            None => self.launchers.push(process),
        }
    }

    pub fn programs_of<'a>(&'a self, app: &'a str) -> impl Iterator<Item = &'a Program> {
        self.programs.iter().filter(move |program| program.app == app)
    }
}

/// The environment names the replica. It is empty before the exec and after the end.
fn program(folder: &Path, process: Process, init: u32) -> Option<Program> {
    let environment = text(&fs::read(folder.join("environ")).ok()?);
    let value = |name: &str| Some(environment.split('\0').find_map(|entry| entry.strip_prefix(name))?.to_owned());
    Some(Program { app: value("BELLOWS_APP=")?, replica: value("BELLOWS_REPLICA=")?, process, init })
}

/// Returns whether this process still runs.
pub fn lives(process: Process) -> bool {
    let status = Status::read(&Path::new("/proc").join(process.pid.to_string()));
    status.is_some_and(|status| status.started == process.started && !status.zombie)
}

/// Returns whether the process handles this signal.
pub fn catches(process: Process, signal: nix::sys::signal::Signal) -> bool {
    // A process that has ended has no status.
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid)).unwrap_or_default();
    let caught = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
    caught.is_some_and(|caught| caught >> (signal as u32 - 1) & 1 == 1)
}

/// Sends SIGKILL unless the process has ended.
pub fn kill_process(process: Process) {
    if lives(process) {
        signal(process, nix::sys::signal::Signal::SIGKILL);
    }
}

/// Sends a signal. A process that has ended is ignored.
pub fn signal(process: Process, signal: nix::sys::signal::Signal) {
    let pid = nix::unistd::Pid::from_raw(process.pid.try_into().expect("process ids are small"));
    match nix::sys::signal::kill(pid, signal) {
        Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
        Err(error) => panic!("cannot signal {process:?}: {error}"),
    }
}

struct Status {
    parent: u32,
    zombie: bool,
    started: u64,
    /// Its process ids, from the outermost visible namespace to its own.
    numbers: Vec<u32>,
}

impl Status {
    /// Returns `None` for anything but a running process.
    fn read(folder: &Path) -> Option<Self> {
        let status = fs::read_to_string(folder.join("status")).ok()?;
        let line = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
        let numbers: Vec<u32> = line("NSpid:")?.split_whitespace().filter_map(|n| n.parse().ok()).collect();
        let stat = fs::read_to_string(folder.join("stat")).ok()?;
        // The name in parentheses may contain any character. The state is field 3, the start time field 22.
        let (_, fields) = stat.rsplit_once(')')?;
        let started = fields.split_whitespace().nth(19)?.parse().ok()?;
        let zombie = line("State:")?.trim_start().starts_with(['Z', 'X']);
        (!numbers.is_empty()).then_some(Self { parent: line("PPid:")?.trim().parse().ok()?, zombie, started, numbers })
    }
}
