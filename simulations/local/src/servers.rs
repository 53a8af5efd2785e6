//! Starts the controllers and agents inside their hosts.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::enter::{ENTER, HOLD};
use crate::names::{ClusterName, HostName};
use crate::plan::{Host, HostRole, Plan, REPLICA_SUBNET};
use crate::spawned_server::{Error, SpawnedServer, WhenDropped};
use crate::state;

/// Port on which the agents' ingresses accept requests from other nodes.
const LINKS_PORT: u16 = 7443;
/// Port of the controller's API.
const PORT: u16 = 7400;
/// Port of the web page.
const PAGE_PORT: u16 = 7480;

/// Printed by a controller when it is ready.
#[derive(Debug, serde::Deserialize)]
pub struct ReadyMessage {
    pub credential: PathBuf,
    pub dashboard: String,
    /// For agents to join with.
    pub token: Option<String>,
}

/// Returns the `address:port` of each controller.
pub fn controller(plan: &Plan) -> Vec<String> {
    plan.of(HostRole::Member).map(|host| format!("{}:{PORT}", host.address)).collect()
}

/// Starts the process that holds a network namespace. It prints [`crate::enter::READY`] when the namespace exists.
pub fn hold(program: &Path, cluster: &ClusterName, host: &HostName) -> Result<SpawnedServer, Error> {
    let log = cluster.folder().join(format!("{host}.log"));
    let mut command = Command::new(program);
    command.arg(HOLD).arg(cluster.to_string()).arg(host.as_str());
    start(command, &format!("the namespace of {host}"), &log)
}

pub fn serve(program: &Path, plan: &Plan, host: &Host, token: Option<&str>) -> Result<SpawnedServer, Error> {
    let folder = plan.folder(&host.name);
    state::make_folder(&folder)?;
    let mut command = Command::new(program);
    command.arg(ENTER).arg(plan.name.to_string()).arg(host.name.as_str()).arg(program);
    command.args(match host.role {
        HostRole::Member => member(plan, host),
        HostRole::Agent => agent(plan, host),
    });
    if host.role == HostRole::Member {
        // So that a pool can name its provider as `bellows`.
        let rest = std::env::var_os("PATH").unwrap_or_default();
        let folders = program.parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&rest));
        command.env("PATH", std::env::join_paths(folders).unwrap_or_else(|_| rest.clone()));
    }
    // Not a flag, because the program may be the previous release.
    command.env("BELLOWS_IGNORE_MACHINE_LOAD", "true");
    command.env_remove("BELLOWS_TOKEN");
    if let Some(token) = token {
        command.env("BELLOWS_TOKEN", token);
    }
    let verb = host.role.verb();
    start(command, &format!("the {verb} of {}", host.name), &log(plan, host))
}

/// Creates a token for one more controller.
pub fn member_token(program: &Path, plan: &Plan, credential: &Path) -> Result<String, Error> {
    let mut command = Command::new(program);
    command.args(["token", "--controller", "--credential"]).arg(credential);
    start(command, "`bellows token`", &plan.name.folder().join("token.log"))?.first_line()
}

pub fn log(plan: &Plan, host: &Host) -> PathBuf {
    plan.folder(&host.name).join(format!("{}.log", host.role.verb()))
}

fn member(plan: &Plan, host: &Host) -> Vec<String> {
    let address = host.address;
    let state = plan.folder(&host.name).join("controller").display().to_string();
    let (listen, page) = (format!("{address}:{PORT}"), format!("{address}:{PAGE_PORT}"));
    let (name, address) = (plan.name.to_string(), address.to_string());
    let words = ["controller", "--output", "json", "--state", &state, "--cluster", &name];
    let reached = ["--listen", &listen, "--advertise", &address, "--dashboard", &page];
    let founder = controller(plan).into_iter().take(1).filter(|founder| *founder != listen);
    words
        .iter()
        .chain(&reached)
        .map(|word| (*word).to_owned())
        .chain(founder.map(|founder| format!("--join={founder}")))
        .chain(
            Some(state::pools_file(&plan.name))
                .filter(|file| file.exists())
                .map(|file| format!("--pools={}", file.display())),
        )
        .collect()
}

fn agent(plan: &Plan, host: &Host) -> Vec<String> {
    let state = plan.folder(&host.name).join("agent").display().to_string();
    let (cgroup, users) = (plan.cgroup(&host.name), host.uid_base.to_string());
    let words = ["agent", "--output", "json", "--name", host.node_name(), "--state", &state, "--cgroup", &cgroup];
    let links = format!("{}:{LINKS_PORT}", host.address);
    let more = ["--uid-base", &users, "--subnet", REPLICA_SUBNET, "--links", &links];
    let mut words: Vec<String> = words.iter().chain(&more).map(|word| (*word).to_owned()).collect();
    if let Some(size) = host.size {
        words.extend(["--cpu".to_owned(), format!("{}m", size.cpu_milli)]);
        words.extend(["--memory".to_owned(), size.memory_bytes.to_string()]);
    }
    words.extend(host.labels.iter().flat_map(|(key, value)| ["--label".to_owned(), format!("{key}={value}")]));
    words.extend(controller(plan).into_iter().flat_map(|address| ["--controller".to_owned(), address]));
    words
}

/// The process outlives the command that starts it.
fn start(mut command: Command, name: &str, log: &Path) -> Result<SpawnedServer, Error> {
    SpawnedServer::spawn(name, &mut command, Some(log), WhenDropped::KeepRunning)
}
