//! A process with simulated agents. Each has two connections, so 10,000 of them exceed the usual limit of open files of
//! one process. It reads instructions from stdin and writes events to stdout, as lines of JSON, and ends with its stdin.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellows_cli::failure::Failure;
use bellows_client::{JoinToken, join_endpoint, with_scheme};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, mpsc};

use super::agent::{SimulatedAgent, join};
use super::node::SimulatedReplicas;

/// Agents that join and connect at the same time.
const JOINS_AT_ONCE: usize = 32;
const QUEUED_EVENTS: usize = 4_096;

#[derive(clap::Args, Debug)]
pub struct WorkerArgs {
    /// Number of the first agent
    first: u32,
    /// Number after that of the last agent
    end: u32,
    /// Replicas that fit on each agent
    room: u32,
    /// Addresses of the controllers, the leader's first
    #[arg(required = true)]
    controllers: Vec<String>,
    /// Join token
    #[arg(long, env = "BELLOWS_TOKEN", hide_env_values = true)]
    token: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AgentInstruction {
    HoldRequest { app: u32 },
    Die,
}

/// Times are those of [`monotonic_time`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AgentEvent {
    RequestHeld {
        app: u32,
        at: Duration,
    },
    StartOrdered {
        app: u32,
        at: Duration,
    },
    /// Any order but a start.
    OtherOrder,
    SessionEnded {
        cause: String,
    },
    Killed {
        replicas: u64,
        at: Duration,
    },
}

#[derive(Clone)]
pub(super) struct EventSender(mpsc::Sender<AgentEvent>);

impl EventSender {
    pub(super) async fn send(&self, event: AgentEvent) {
        // It fails only while the process ends.
        drop(self.0.send(event).await);
    }
}

/// Returns the time since the machine's boot, which is the same in all processes.
pub(super) fn monotonic_time() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC).expect("Linux has this clock").into()
}

pub async fn run(arguments: WorkerArgs) -> Result<(), Failure> {
    bellows_agent::raise_descriptor_limit();
    let (events, unwritten) = mpsc::channel(QUEUED_EVENTS);
    let (mut agents, mut receivers) = (BTreeMap::new(), Vec::new());
    for number in arguments.first..arguments.end {
        let (sender, instructions) = mpsc::channel(1);
        agents.insert(number, sender);
        receivers.push((number, instructions));
    }
    let start = async {
        start_agents(arguments, receivers, EventSender(events)).await?;
        std::future::pending().await
    };
    let ended = tokio::select! {
        ended = start => ended,
        ended = write_events(unwritten) => ended,
        ended = pass_instructions(agents) => ended,
    };
    ended.map_err(|error: anyhow::Error| Failure::failed(format!("the simulated agents failed: {error:#}")))
}

async fn start_agents(
    WorkerArgs { room, controllers, token, .. }: WorkerArgs,
    agents: Vec<(u32, mpsc::Receiver<AgentInstruction>)>,
    events: EventSender,
) -> anyhow::Result<()> {
    let token: JoinToken = token.parse()?;
    let controllers: Vec<String> = controllers.iter().map(|address| with_scheme(address)).collect();
    let joins = join_endpoint(&controllers[0], &token)?.connect_lazy();
    let (turns, mut joining) = (Arc::new(Semaphore::new(JOINS_AT_ONCE)), tokio::task::JoinSet::new());
    for (number, instructions) in agents {
        let turn = turns.clone().acquire_owned().await?;
        let joined = join(joins.clone(), token.secret.clone(), number, controllers.clone());
        let node = SimulatedReplicas::with_room_for(room.into());
        let (agent, leader) = (SimulatedAgent::new(number, node, instructions, events.clone()), controllers[0].clone());
        joining.spawn(async move { joined.await.map(|known| drop(tokio::spawn(agent.run(known, leader, turn)))) });
        while let Some(joined) = joining.try_join_next() {
            joined??;
        }
    }
    joining.join_all().await.into_iter().collect()
}

async fn write_events(mut events: mpsc::Receiver<AgentEvent>) -> anyhow::Result<()> {
    let (mut batch, mut stdout) = (Vec::new(), tokio::io::stdout());
    while events.recv_many(&mut batch, QUEUED_EVENTS).await > 0 {
        let mut lines = Vec::new();
        for event in batch.drain(..) {
            serde_json::to_writer(&mut lines, &event)?;
            lines.push(b'\n');
        }
        stdout.write_all(&lines).await?;
        stdout.flush().await?;
    }
    Ok(())
}

async fn pass_instructions(agents: BTreeMap<u32, mpsc::Sender<AgentInstruction>>) -> anyhow::Result<()> {
    // Unlike `tokio::io::stdin`, a pipe does not keep the runtime from ending.
    let stdin = std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned()?;
    let mut lines = BufReader::new(tokio::net::unix::pipe::Receiver::from_owned_fd(stdin)?).lines();
    while let Some(line) = lines.next_line().await? {
        let (number, instruction): (u32, _) = serde_json::from_str(&line)?;
        let agent = agents.get(&number).ok_or_else(|| anyhow::anyhow!("agent {number} is not in this process"))?;
        agent.send(instruction).await?;
    }
    Ok(())
}
