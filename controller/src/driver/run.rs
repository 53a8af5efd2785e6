//! The driver's loop.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::identity::MemberIdentity;
use bellows_core::Rules;
use bellows_core::ids::Token;
use bellows_core::input::Input;
use bellows_core::step::{Config, Core};
use bellows_member::{Member, Role, StepError};
use bellows_types::error_chain;
use bellows_types::{AppSpec, Fence, Timestamp};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;

use super::ControllerError;
use super::access::KnownAccess;
use super::handle::{Handle, KnownLeader};
use super::message::{ChangeResult, DriverMessage, Reply, TaskOrder};
use super::metrics::Metrics;
use super::proposals::Proposals;
use super::sessions::Sessions;
use super::state_size::StateSize;
use super::writer::Writer;
use crate::clock::Clock;
use crate::history::History;
use crate::peers::{JOIN_AGAIN, Peers};
use crate::telemetry::Telemetry;

/// The member's default timing expects this tick: a heartbeat every 100 ms, and an election after 0.5 to 1 s.
const MEMBER_TICK: Duration = Duration::from_millis(50);

/// Clients get an error after this time instead of waiting for a slow disk.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Senders wait when this many messages are queued.
const INBOX: usize = 1_024;

/// Messages for each iteration: enough to commit a burst of requests with one disk write, few enough to keep the ticks regular.
const MESSAGES_PER_ITERATION: usize = 256;

pub(crate) struct DriverParts {
    pub(crate) core: Config,
    pub(crate) rules: Rules,
    pub(crate) member: Member,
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
    pub(super) member: Member,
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
    /// Visible state may have changed in this iteration.
    pub(super) changed: bool,
    pub(super) last_session: u64,
    pub(super) quorum: bool,
    pub(super) writer: Writer,
    pub(super) last_token: u64,
    ticks: u64,
    access: watch::Sender<Arc<KnownAccess>>,
    changes: watch::Sender<u64>,
    leader: watch::Sender<Option<KnownLeader>>,
}

/// Starts the driver's task. It ends when `stop` becomes true, or with an error.
pub(crate) fn start(
    parts: DriverParts,
    stop: watch::Receiver<bool>,
) -> (Handle, tokio::task::JoinHandle<Result<(), ControllerError>>) {
    let (inbox, messages) = mpsc::channel(INBOX);
    let (changes, changes_seen) = watch::channel(0);
    let (leader, leader_seen) = watch::channel(None);
    let (access, access_seen) = watch::channel(Arc::default());
    let driver = Driver {
        core: Core::with_rules(parts.core, Rules { spec_digest: AppSpec::digest, ..parts.rules }),
        member: parts.member,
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
        changed: false,
        last_session: 0,
        quorum: false,
        writer: parts.writer,
        last_token: 0,
        ticks: 0,
        access,
        changes,
        leader,
    };
    let agents_share = Arc::new(Semaphore::new(MESSAGES_PER_ITERATION));
    let handle = Handle {
        inbox,
        agents_share,
        changes: changes_seen,
        leader: leader_seen,
        access: access_seen,
        answer_timeout: ANSWER_TIMEOUT,
    };
    (handle, tokio::spawn(driver.run(messages, stop)))
}

impl Driver {
    async fn run(
        mut self,
        mut inbox: mpsc::Receiver<DriverMessage>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), ControllerError> {
        let mut ticker = tokio::time::interval(MEMBER_TICK);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut messages = Vec::with_capacity(MESSAGES_PER_ITERATION);
        let result = loop {
            if let Err(error) = self.process() {
                break Err(error);
            }
            tokio::select! {
                // An error means that the controller was dropped, which also stops the driver.
                _ = stop.wait_for(|stop| *stop) => break Ok(()),
                _ = ticker.tick() => self.tick(),
                written = self.writer.written() => match written {
                    Ok(number) => self.member.persisted(number),
                    Err(reason) => break Err(ControllerError::Disk { reason }),
                },
                _ = inbox.recv_many(&mut messages, MESSAGES_PER_ITERATION) => {
                    if let Err(error) = messages.drain(..).try_for_each(|message| self.handle(message)) {
                        break Err(error);
                    }
                }
            }
        };
        self.finish(result.as_ref().err()).await;
        result
    }

    async fn finish(mut self, error: Option<&ControllerError>) {
        if let Some(error) = error {
            tracing::error!(%error, "the controller stops");
        }
        for (_, session) in self.sessions.ids() {
            self.sessions.close(session, "this controller is stopping".to_owned(), true, self.core.model());
        }
        self.writer.finish().await;
    }

    fn tick(&mut self) {
        self.peers.receiving_snapshots().into_iter().for_each(|peer| self.member.snapshot_under_way(peer));
        self.member.tick();
        self.ticks += 1;
        let per_core_tick = (self.core.config().limits.tick.0 / MEMBER_TICK.as_millis() as u64).max(1);
        if self.ticks.is_multiple_of(per_core_tick) {
            self.inputs.push_back(Input::Tick);
        }
    }

    fn handle(&mut self, message: DriverMessage) -> Result<(), ControllerError> {
        match message {
            DriverMessage::Change { by, key, request, reply } => {
                self.last_token += 1;
                let token = Token(self.last_token);
                self.waiting.insert(token, reply);
                self.input(Input::Request { token, by, key, request });
            }
            DriverMessage::Task(input) => self.input(input),
            DriverMessage::Query(query) => self.answer(query),
            DriverMessage::Agent(message, _permit) => self.handle_agent(message),
            DriverMessage::TransferLeadership(to) => self.member.transfer_leadership(to),
            DriverMessage::Raft { from, bytes } => match self.member.step(from, &bytes) {
                Ok(()) => {}
                Err(error @ StepError::LogLost { .. }) => {
                    return Err(ControllerError::NotAMember {
                        reason: format!("the state directory has old data: {error}. {JOIN_AGAIN}"),
                    });
                }
                Err(error) => tracing::warn!(error = error_chain(&error), "a Raft message was ignored"),
            },
        }
        Ok(())
    }

    /// Passes the input to the core at once, so that later queries of the same iteration see its result.
    pub(super) fn input(&mut self, input: Input) {
        self.inputs.push_back(input);
        self.step_core();
    }

    fn step_core(&mut self) {
        while let Some(input) = self.inputs.pop_front() {
            let is_tick = matches!(input, Input::Tick);
            let started = std::time::Instant::now();
            let request = if let Input::Request { token, .. } = input { Some(token) } else { None };
            let mut effects = self.core.step(self.clock.now(), input);
            self.metrics.step_seconds.observe(started.elapsed().as_secs_f64());
            request.into_iter().for_each(|token| self.limit_state(token, &mut effects));
            self.changed |= !is_tick || !effects.is_empty();
            // Before the replies, so that a client's next call finds its change.
            KnownAccess::publish(&self.access, self.core.model());
            effects.into_iter().for_each(|effect| self.perform(effect));
        }
    }

    /// Runs core and member until neither has work left, then sends the orders of this iteration together.
    fn process(&mut self) -> Result<(), ControllerError> {
        loop {
            self.step_core();
            while let Some(written) = self.writer.try_written() {
                self.member.persisted(written.map_err(|reason| ControllerError::Disk { reason })?);
            }
            if !self.writer.has_room() {
                break; // continues when a batch is written
            }
            let actions = self.member.ready();
            if actions.is_empty() {
                break;
            }
            self.carry_out(actions)?;
        }
        self.update_quorum();
        self.send_orders();
        self.publish();
        Ok(())
    }

    fn publish(&mut self) {
        self.peers.set_applied(self.member.applied_index(), &self.core.model().group);
        let leader = self.known_leader();
        self.leader.send_if_modified(|published| std::mem::replace(published, leader) != leader);
        if std::mem::take(&mut self.changed) {
            self.changes.send_modify(|count| *count += 1);
        }
    }

    pub(super) fn known_leader(&self) -> Option<KnownLeader> {
        let id = match self.member.role() {
            Role::Leader { .. } => self.leads_with_quorum().then_some(self.member.id()),
            Role::Follower { leader } => leader,
        }?;
        let fence = Fence { incarnation: self.core.model().incarnation, term: self.member.term() };
        Some(KnownLeader { id: id.0, is_own: id == self.member.id(), fence })
    }

    pub(super) fn leads_with_quorum(&self) -> bool {
        self.core.is_ready() && self.quorum
    }
}
