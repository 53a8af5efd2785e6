//! The processes of the simulated agents, and what their agents have seen.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_cli::requests;
use bellows_proto::operator::CreateTokenRequest;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::watch;

use super::TIMEOUT;
use super::worker::{AgentEvent, AgentInstruction};
use crate::controller_group::ControllerGroup;
use crate::test_cluster::within;

/// They need about 10,000 descriptors.
const AGENTS_PER_PROCESS: usize = 5_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sums of all agents. Times are those of `worker::monotonic_time`.
#[derive(Clone, Default)]
pub(super) struct SeenByAgents {
    pub(super) starts: u64,
    pub(super) other_orders: u64,
    pub(super) ended_sessions: u64,
    pub(super) first_session_end: Option<String>,
    /// The latest start order of each app.
    pub(super) started_at: BTreeMap<u32, Duration>,
    pub(super) held_at: BTreeMap<u32, Duration>,
    /// The number of replicas that the killed agent had, and the time.
    pub(super) killed: Option<(u64, Duration)>,
    /// Why a process no longer reports.
    failure: Option<String>,
}

impl SeenByAgents {
    fn add(&mut self, event: AgentEvent) {
        match event {
            AgentEvent::RequestHeld { app, at } => drop(self.held_at.insert(app, at)),
            AgentEvent::StartOrdered { app, at } => {
                self.starts += 1;
                let latest = self.started_at.entry(app).or_default();
                *latest = at.max(*latest);
            }
            AgentEvent::OtherOrder => self.other_orders += 1,
            AgentEvent::SessionEnded { cause } => {
                self.ended_sessions += 1;
                self.first_session_end.get_or_insert(cause);
            }
            AgentEvent::Killed { replicas, at } => self.killed = Some((replicas, at)),
        }
    }
}

/// Kills its processes when dropped.
pub(super) struct AgentFleet {
    /// Replicas that fit on each agent.
    room: u32,
    /// Each with the numbers of its agents.
    processes: Vec<(Range<u32>, Child)>,
    seen: watch::Sender<SeenByAgents>,
}

impl AgentFleet {
    /// These replicas will fill half of the first agents. In an emptier cluster some agents would get none.
    pub(super) fn for_replicas(replicas: u32, agents: u32) -> Self {
        Self {
            room: replicas.div_ceil(agents).max(1).saturating_mul(2),
            processes: Vec::new(),
            seen: Default::default(),
        }
    }

    /// Adds agents until there are this many, and waits until all are up.
    pub(super) async fn grow(&mut self, group: &mut ControllerGroup, agents: u32) -> Result<(), Failure> {
        let token =
            group.connection.call(async |client| client.create_token(CreateTokenRequest::default()).await).await?;
        let mut members = requests::list_members(&mut group.connection).await?.members;
        members.sort_by_key(|member| member.role != "leader");
        for first in (self.len()..agents).step_by(AGENTS_PER_PROCESS) {
            let numbers = first..agents.min(first + AGENTS_PER_PROCESS as u32);
            let mut command = Command::new(std::env::current_exe()?);
            command
                .args(["bench", "simulated-agents"])
                .args([numbers.start, numbers.end, self.room].map(|one| one.to_string()));
            command.args(members.iter().map(|member| &member.address)).env("BELLOWS_TOKEN", &token.token);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
            tokio::spawn(read_events(child.stdout.take().expect("it is piped"), self.seen.clone()));
            self.processes.push((numbers, child));
        }
        self.until_up(group, self.len()).await
    }

    pub(super) fn len(&self) -> u32 {
        self.processes.last().map_or(0, |(numbers, _)| numbers.end)
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.processes.iter().filter_map(|(_, child)| child.id()).collect()
    }

    pub(super) fn seen(&self) -> SeenByAgents {
        self.seen.borrow().clone()
    }

    pub(super) async fn until_up(&self, group: &mut ControllerGroup, nodes: u32) -> Result<(), Failure> {
        let poll = async {
            while group.status().await?.nodes_up < nodes {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        tokio::select! {
            polled = poll => polled,
            failed = self.until("all nodes", |_| false) => failed.map(drop),
        }
    }

    /// Waits until the agents have seen something, and returns all that they have seen by then.
    pub(super) async fn until(
        &self,
        what: &str,
        is_seen: impl Fn(&SeenByAgents) -> bool,
    ) -> Result<SeenByAgents, Failure> {
        let mut changes = self.seen.subscribe();
        let wait = async {
            drop(changes.wait_for(|seen| seen.failure.is_some() || is_seen(seen)).await);
            let seen = self.seen();
            seen.failure.clone().map_or(Ok(seen), |failure| Err(Failure::failed(failure)))
        };
        within(TIMEOUT, what, wait).await
    }

    pub(super) async fn instruct(&mut self, agent: u32, instruction: AgentInstruction) -> Result<(), Failure> {
        let process = self.processes.iter_mut().find(|(numbers, _)| numbers.contains(&agent));
        let stdin = process.and_then(|(_, child)| child.stdin.as_mut()).expect("each agent has a process with a pipe");
        let line = serde_json::to_string(&(agent, instruction)).expect("numbers can be serialized");
        Ok(stdin.write_all(format!("{line}\n").as_bytes()).await?)
    }
}

async fn read_events(stdout: ChildStdout, seen: watch::Sender<SeenByAgents>) {
    let read = async {
        let mut lines = BufReader::new(stdout).lines();
        while let Some(line) = lines.next_line().await? {
            let event = serde_json::from_str(&line)?;
            seen.send_modify(|seen| seen.add(event));
        }
        anyhow::Ok("it has exited; see its message above".to_owned())
    };
    let cause = read.await.unwrap_or_else(|error| error.to_string());
    seen.send_modify(|seen| seen.failure = Some(format!("a process of simulated agents no longer reports: {cause}")));
}
