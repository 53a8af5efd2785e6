//! The driver's loop.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_core::Rules;
use bellows_core::ids::Token;
use bellows_core::input::Input;
use bellows_core::step::{Config, Core};
use bellows_member::Role;
use bellows_types::{AppSpec, Fence, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::access::KnownAccess;
use super::handle::{Handle, KnownLeader};
use super::inbox::AgentInbox;
use super::message::{ChangeResult, DriverMessage, Query, Reply, TaskOrder};
use super::metrics::Metrics;
use super::proposals::Proposals;
use super::sessions::Sessions;
use super::state_size::StateSize;
use crate::clock::Clock;
use crate::consensus::{Consensus, RaftLoop, RaftStatus, Writer};
use crate::error::ControllerError;
use crate::history::History;
use crate::identity::MemberIdentity;
use crate::peers::Peers;
use crate::telemetry::Telemetry;
use crate::threads::ControllerThreads;

/// Clients get an error after this time instead of waiting for a slow disk.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Senders wait when this many requests, or as many queries, are queued.
const QUEUE: usize = 1_024;

/// The time that requests, agents and queries each get in one iteration. So none of them starves the others, and a
/// wake waits for a few milliseconds at most.
const TURN: Duration = Duration::from_millis(2);

/// The core decides once for the waiting messages of this many nodes. Their heartbeats take about a millisecond.
const NODES_PER_STEP: usize = 128;

pub(crate) struct DriverParts {
    pub(crate) core: Config,
    pub(crate) rules: Rules,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) writer: Writer,
    pub(crate) clock: Clock,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) history: Arc<History>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) tasks: mpsc::UnboundedSender<TaskOrder>,
}

pub(super) struct Driver {
    pub(super) core: Core,
    pub(super) consensus: Arc<Consensus>,
    /// As of the beginning of this iteration.
    pub(super) raft: RaftStatus,
    /// Raft's thread has work from this iteration.
    pub(super) has_called_member: bool,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    pub(super) peers: Arc<Peers>,
    pub(super) identity: Arc<MemberIdentity>,
    pub(super) sessions: Sessions,
    pub(super) proposals: Proposals,
    pub(super) history: Arc<History>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) tasks: mpsc::UnboundedSender<TaskOrder>,
    pub(super) state_size: StateSize,
    /// Time of the last event that was stored before this start.
    pub(super) history_until: Timestamp,
    /// Reads that wait for the confirmation of the leadership, by ascending number.
    pub(super) reads: VecDeque<(u64, Reply<()>)>,
    /// Index of this leader's last proposal that changes the group.
    pub(super) group_proposed_at: u64,
    /// Clients that wait for the result of a change.
    pub(super) waiting: BTreeMap<Token, oneshot::Sender<ChangeResult>>,
    /// Inputs that follow from effects of this iteration.
    pub(super) inputs: VecDeque<Input>,
    pub(super) last_session: u64,
    /// What the core was last told.
    pub(super) quorum: bool,
    pub(super) last_token: u64,
    /// Visible state may have changed in this iteration.
    has_changed: bool,
    /// Heartbeats have brought new measurements. Those who wait for changes learn of them once in a tick.
    has_measurements: bool,
    next_tick: Instant,
    access: watch::Sender<Arc<KnownAccess>>,
    changes: watch::Sender<u64>,
    leader: watch::Sender<Option<KnownLeader>>,
}

/// The receiving ends of a [`Handle`].
struct DriverQueues {
    requests: mpsc::Receiver<DriverMessage>,
    queries: mpsc::Receiver<Query>,
    agents: Arc<AgentInbox>,
}

impl Drop for DriverQueues {
    fn drop(&mut self) {
        self.agents.close();
    }
}

/// Starts the driver and Raft. They end when `stop` becomes true, or with an error.
pub(crate) fn start(
    parts: DriverParts,
    threads: &ControllerThreads,
    stop: watch::Receiver<bool>,
) -> (Handle, JoinHandle<Result<(), ControllerError>>) {
    let (changes, changes_seen) = watch::channel(0);
    let (leader, leader_seen) = watch::channel(None);
    let (access, access_seen) = watch::channel(Arc::default());
    let raft = RaftLoop {
        consensus: parts.consensus.clone(),
        writer: parts.writer,
        peers: parts.peers.clone(),
        messages_dropped: parts.metrics.messages_dropped.clone(),
    };
    let driver = Driver {
        core: Core::with_rules(parts.core, Rules { spec_digest: AppSpec::digest, ..parts.rules }),
        raft: parts.consensus.status(),
        consensus: parts.consensus,
        has_called_member: false,
        clock: parts.clock,
        metrics: parts.metrics,
        peers: parts.peers,
        sessions: Sessions::new(parts.identity.clone()),
        identity: parts.identity,
        proposals: Proposals::default(),
        history_until: Timestamp(parts.history.last_event_unix_ms()),
        history: parts.history,
        telemetry: parts.telemetry,
        tasks: parts.tasks,
        state_size: StateSize::default(),
        reads: VecDeque::new(),
        group_proposed_at: 0,
        waiting: BTreeMap::new(),
        inputs: VecDeque::new(),
        last_session: 0,
        quorum: false,
        last_token: 0,
        has_changed: false,
        has_measurements: false,
        next_tick: Instant::now(),
        access,
        changes,
        leader,
    };

    let (request_sender, requests) = mpsc::channel(QUEUE);
    let (query_sender, queries) = mpsc::channel(QUEUE);
    let agents = AgentInbox::new(parts.clock);
    threads.agents.handle.spawn(agents.clone().probe());
    let handle = Handle {
        consensus: driver.consensus.clone(),
        requests: request_sender,
        queries: query_sender,
        agents: agents.clone(),
        changes: changes_seen,
        leader: leader_seen,
        access: access_seen,
        answer_timeout: ANSWER_TIMEOUT,
    };
    let queues = DriverQueues { requests, queries, agents };
    (handle, threads.core.handle.spawn(driver.run(raft, threads.raft.handle.clone(), queues, stop)))
}

impl Driver {
    async fn run(
        mut self,
        mut raft: RaftLoop,
        raft_thread: tokio::runtime::Handle,
        mut queues: DriverQueues,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), ControllerError> {
        // The stored log is applied before the first query is answered.
        raft.advance()?;
        let (keeps_raft_running, stop_raft) = oneshot::channel();
        let mut raft = raft_thread.spawn(raft.run(stop_raft));

        let (mut request, mut query) = (None, None);
        let (result, raft_end) = loop {
            let is_busy = match self.iterate(&mut queues, request.take(), query.take()) {
                Ok(is_busy) => is_busy,
                Err(error) => break (Err(error), None),
            };
            tokio::select! {
                biased;
                // An error means that the controller was dropped, which also stops the driver.
                _ = stop.wait_for(|stop| *stop) => break (Ok(()), None),
                ended = &mut raft => break (Ok(()), Some(ended)),
                () = std::future::ready(()), if is_busy => {}
                () = self.consensus.output_ready() => {}
                () = queues.agents.ready() => {}
                Some(first) = queues.requests.recv() => request = Some(first),
                Some(first) = queues.queries.recv() => query = Some(first),
                () = tokio::time::sleep_until(self.next_tick.into()) => {}
            }
        };

        for (_, session) in self.sessions.ids() {
            self.sessions.close(session, "this controller is stopping".to_owned(), true, self.core.model());
        }
        drop(keeps_raft_running);
        let raft_end = match raft_end {
            Some(ended) => ended,
            None => raft.await,
        };
        let result =
            result.and(raft_end.unwrap_or_else(|panic| Err(ControllerError::Panicked { reason: panic.to_string() })));
        result.inspect_err(|error| tracing::error!(%error, "the controller stops"))
    }

    /// Gives each kind of work a turn. Returns whether one of them may have more.
    fn iterate(
        &mut self,
        queues: &mut DriverQueues,
        mut request: Option<DriverMessage>,
        mut query: Option<Query>,
    ) -> Result<bool, ControllerError> {
        // Raft comes first, because nothing may be decided for a leadership that has ended.
        self.follow_raft()?;

        // Clients wait for these orders, so they are sent before anything else is handled.
        self.handle_agents(queues.agents.take_wakes());
        self.send_orders();

        let has_requests =
            take_turn(|| request.take().or_else(|| queues.requests.try_recv().ok()), |one| self.handle(one));
        let oldest = || Some(queues.agents.take_oldest(NODES_PER_STEP)).filter(|messages| !messages.is_empty());
        let has_reports = take_turn(oldest, |messages| self.handle_agents(messages));
        if Instant::now() >= self.next_tick {
            self.tick(queues.agents.backlog_since());
        }
        self.send_orders();
        self.publish();
        self.flush_raft();

        // Readers come last, so that they delay neither these orders nor the proposals.
        let has_queries = take_turn(|| query.take().or_else(|| queues.queries.try_recv().ok()), |one| self.answer(one));
        self.flush_raft();
        Ok(has_requests || has_reports || has_queries)
    }

    fn tick(&mut self, backlog_since: Timestamp) {
        let (now, interval) = (Instant::now(), Duration::from_millis(self.core.config().limits.tick.0));
        // Missed ticks are skipped.
        self.next_tick = Some(self.next_tick + interval).filter(|next| *next > now).unwrap_or(now + interval);
        self.sessions.tick();
        self.has_changed |= std::mem::take(&mut self.has_measurements);
        let backlog = self.clock.now() - backlog_since;
        self.metrics.backlog_seconds.set(Duration::from_millis(backlog.0).as_secs_f64());
        if backlog.0 > 0 {
            self.input(Input::Backlog { since: backlog_since });
        }
        self.input(Input::Tick);
    }

    fn handle(&mut self, message: DriverMessage) {
        match message {
            DriverMessage::Change { by, key, request, reply } => {
                self.last_token += 1;
                let token = Token(self.last_token);
                self.waiting.insert(token, reply);
                self.input(Input::Request { token, by, key, request });
            }
            DriverMessage::Task(input) => self.input(input),
        }
    }

    pub(super) fn input(&mut self, input: Input) {
        self.input_all(vec![input]);
    }

    /// Passes the inputs to the core in one step, and then those that the effects cause.
    pub(super) fn input_all(&mut self, inputs: Vec<Input>) {
        if !inputs.is_empty() {
            self.step(inputs);
        }
        while let Some(input) = self.inputs.pop_front() {
            self.step(vec![input]);
        }
    }

    fn step(&mut self, inputs: Vec<Input>) {
        let (mut request, mut has_commit) = (None, false);
        for input in &inputs {
            match input {
                Input::Report { report, .. } if report.has_only_measurements() => self.has_measurements = true,
                Input::Tick | Input::Backlog { .. } => {}
                Input::Request { token, .. } => (request, self.has_changed) = (Some(*token), true),
                Input::Committed { .. } => (has_commit, self.has_changed) = (true, true),
                _ => self.has_changed = true,
            }
        }
        let started = Instant::now();
        let mut effects = self.core.step_all(self.clock.now(), inputs);
        self.metrics.step_seconds.observe(started.elapsed().as_secs_f64());
        request.into_iter().for_each(|token| self.limit_state(token, &mut effects));
        self.has_changed |= !effects.is_empty();
        // Before the replies, so that a client's next call finds its change.
        KnownAccess::publish(&self.access, self.core.model());
        if has_commit {
            self.peers.set_applied(self.raft.applied, &self.core.model().group);
        }
        effects.into_iter().for_each(|effect| self.perform(effect));
    }

    fn flush_raft(&mut self) {
        if std::mem::take(&mut self.has_called_member) {
            self.consensus.flush();
        }
    }

    fn publish(&mut self) {
        self.peers.set_applied(self.raft.applied, &self.core.model().group);
        let leader = self.known_leader();
        self.leader.send_if_modified(|published| std::mem::replace(published, leader) != leader);
        if std::mem::take(&mut self.has_changed) {
            self.changes.send_modify(|count| *count += 1);
        }
    }

    pub(super) fn known_leader(&self) -> Option<KnownLeader> {
        let id = match self.raft.role {
            Role::Leader { .. } => self.leads_with_quorum().then_some(self.peers.id),
            Role::Follower { leader } => leader.map(|leader| leader.0),
        }?;
        let model = self.core.model();
        Some(KnownLeader {
            id,
            is_own: id == self.peers.id,
            fence: Fence { incarnation: model.incarnation, term: self.raft.term },
            reconnect_spread: self.core.config().limits.reconnect_spread(model.nodes.len()),
        })
    }

    pub(super) fn leads_with_quorum(&self) -> bool {
        self.core.is_ready() && self.quorum
    }
}

/// Handles items for the time of one turn. Returns false if there are no more.
fn take_turn<T>(mut next: impl FnMut() -> Option<T>, mut handle: impl FnMut(T)) -> bool {
    let until = Instant::now() + TURN;
    while let Some(item) = next() {
        handle(item);
        if Instant::now() >= until {
            return true;
        }
    }
    false
}
