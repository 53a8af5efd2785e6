//! The member's calls. [`output`] collects what they cause.

mod membership;
mod output;

use std::collections::{BTreeMap, VecDeque};

use protobuf::Message as _;
use raft::eraftpb::{ConfState, Message, MessageType};
use raft::{RawNode, StateRole, Storage as _};

use self::output::Unpersisted;
use crate::MemberId;
use crate::actions::{MembershipChange, Proposed, Role};
use crate::config::{Config, MAX_COMMAND_BYTES, MAX_MESSAGE_BYTES};
use crate::errors::{CompactError, ProposeError, StartError, StepError};
use crate::log::Log;
use crate::storage::{LogStorage, Recovered};

/// One member of the group. The crate's documentation has the order of calls.
pub struct Member {
    config: Config,
    node: RawNode<Log>,
    tick: u64,
    unpersisted: VecDeque<Unpersisted>,
    /// Messages that may be sent now.
    sendable: Vec<Message>,
    last_batch: u64,
    pending_checkpoint: bool,
    checkpoint_keep_from: u64,
    applied: u64,
    snapshot_requested_at: u64,
    /// The latest snapshot lacks a member.
    snapshot_outdated: bool,
    /// Index of the last applied change of the group.
    members_changed_at: u64,
    /// The highest term that is on disk.
    durable_term: u64,
    /// Confirmed reads with the index that must be applied first.
    reads: VecDeque<(u64, u64)>,
    reported_role: Option<Role>,
    /// Tick of the last message from each peer in the term `contact_term`.
    last_contact: BTreeMap<MemberId, u64>,
    contact_term: u64,
    /// Tick at which a snapshot was sent to a peer that has not confirmed it.
    snapshots_sent: BTreeMap<MemberId, u64>,
}

impl Member {
    /// Starts from the state in `storage`. The only voter of a group campaigns at once.
    ///
    /// The first [`Member::ready`] returns the recovered snapshot as `restore`. Committed entries follow.
    pub fn new<S: LogStorage>(config: Config, storage: &mut S) -> Result<Self, StartError<S::Error>> {
        config.validate().map_err(StartError::Config)?;
        let id = config.id;
        let recovered = storage.recover().map_err(|source| StartError::Recover { id, source })?;
        Self::from_recovered(config, recovered).map_err(|source| StartError::Raft { id, source })
    }

    fn from_recovered(config: Config, recovered: Recovered) -> Result<Self, raft::Error> {
        let peers: Vec<u64> = config.peers.iter().map(|peer| peer.0).collect();
        let log = Log::new(recovered, ConfState::from((peers, Vec::new())));
        let applied = log.snapshot_index();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config.raft(applied), log, &logger)?;
        let mut member = Self {
            config,
            durable_term: node.raft.term,
            node,
            snapshot_outdated: false,
            members_changed_at: 0,
            reads: VecDeque::new(),
            tick: 0,
            unpersisted: VecDeque::new(),
            sendable: Vec::new(),
            last_batch: 0,
            pending_checkpoint: false,
            checkpoint_keep_from: 0,
            applied,
            snapshot_requested_at: applied,
            reported_role: None,
            last_contact: BTreeMap::new(),
            contact_term: 0,
            snapshots_sent: BTreeMap::new(),
        };
        member.fix_election_timeout();
        if member.voters() == [member.config.id.0] {
            member.campaign();
        }
        Ok(member)
    }

    pub fn id(&self) -> MemberId {
        self.config.id
    }

    /// Advances the member's time by one tick.
    pub fn tick(&mut self) {
        self.tick += 1;
        if !self.is_installing() {
            self.node.tick();
        }
        self.report_lost_snapshots();
        self.check_snapshot_members();
        self.fix_election_timeout();
    }

    /// Processes a message whose sender the transport has authenticated. The sender may be unknown to a member that lags behind.
    pub fn step(&mut self, sender: MemberId, bytes: &[u8]) -> Result<(), StepError> {
        let message = decode(bytes)?;
        let (from, to, id) = (MemberId(message.from), MemberId(message.to), self.config.id);
        if to != id || from == id || from != sender {
            return Err(StepError::Misrouted { from, to, id });
        }
        let (term, last) = (message.term, self.node.raft.raft_log.last_index());
        // A heartbeat commits only entries that its receiver has acknowledged. Raft would panic.
        if message.get_msg_type() == MessageType::MsgHeartbeat && term >= self.term() && message.commit > last {
            return Err(StepError::LogLost { acknowledged: message.commit, last });
        }
        // Raft would send the lost entries again, and the sender would never notice. Without an answer, the next heartbeat tells it.
        if self.shows_lost_log(&message) {
            return Ok(());
        }
        let result = match self.node.step(message) {
            // A late response of a removed member.
            Err(raft::Error::StepPeerNotFound) => Ok(()),
            result => result.map_err(|source| StepError::Raft { from, source }),
        };
        self.record_contact(from, term);
        self.fix_election_timeout();
        result
    }

    /// Returns whether a follower rejects an append because it lacks committed entries that it has acknowledged.
    fn shows_lost_log(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        let is_rejection =
            message.get_msg_type() == MessageType::MsgAppendResponse && message.reject && message.term == raft.term;
        let acknowledged = raft.prs().get(message.from).map_or(0, |follower| follower.matched);
        is_rejection && message.reject_hint < acknowledged.min(raft.raft_log.committed)
    }

    /// Appends a command to the log. Only the leader accepts proposals.
    pub fn propose(&mut self, command: Vec<u8>) -> Result<Proposed, ProposeError> {
        self.propose_with(command, None)
    }

    /// Appends a command that may also change the group. Only one such change can be under way.
    pub fn propose_with(
        &mut self,
        command: Vec<u8>,
        change: Option<MembershipChange>,
    ) -> Result<Proposed, ProposeError> {
        let bytes = command.len();
        if bytes == 0 {
            return Err(ProposeError::Empty);
        }
        if bytes > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLong { bytes });
        }
        if !matches!(self.role(), Role::Leader { .. }) {
            return Err(ProposeError::NotLeader { leader: self.leader() });
        }
        let result = match change {
            None => self.node.propose(Vec::new(), command),
            // Raft would replace it by an empty entry.
            Some(_) if self.node.raft.has_pending_conf() => return Err(ProposeError::Busy),
            Some(change) => self.node.propose_conf_change(command, change.to_raft()),
        };
        self.fix_election_timeout();
        result.map_err(|_dropped| ProposeError::Busy)?;
        Ok(Proposed { index: self.node.raft.raft_log.last_index(), term: self.node.raft.term })
    }

    /// Asks a quorum whether this member still leads (Raft's read index). Numbers must ascend. A change of the role cancels the read.
    pub fn confirm_read(&mut self, number: u64) {
        if matches!(self.role(), Role::Leader { .. }) {
            // The term keeps a late response from confirming a read of a later process with the same number.
            self.node.read_index([number.to_le_bytes(), self.term().to_le_bytes()].concat());
        }
    }

    /// Starts an election at once, without waiting for the timeout.
    pub fn campaign(&mut self) {
        if self.is_installing() {
            return;
        }
        // Raft returns an error when this member already leads or has no vote.
        let _ignored = self.node.campaign();
        self.fix_election_timeout();
    }

    /// Accepts a snapshot of the model after the entry `index`, and removes older entries. The index must have been returned as committed. The
    /// next [`Member::ready`] has the snapshot to write.
    pub fn compact(&mut self, index: u64, model: Vec<u8>) -> Result<(), CompactError> {
        let current = self.node.store().snapshot_index();
        if index > self.applied {
            return Err(CompactError::Ahead { index, applied: self.applied });
        }
        if index <= current || index < self.members_changed_at {
            return Err(CompactError::Old { index, current });
        }
        let Ok(term) = self.node.store().term(index) else {
            return Err(CompactError::Old { index, current });
        };
        let keep_entries = self.config.keep_entries;
        self.checkpoint_keep_from = self.node.mut_store().checkpoint(index, term, model, keep_entries);
        self.pending_checkpoint = true;
        Ok(())
    }

    pub fn role(&self) -> Role {
        let raft = &self.node.raft;
        // The model is complete when an entry of this term is applied, because all earlier entries precede it.
        if raft.state == StateRole::Leader && self.applied_term() == raft.term {
            return Role::Leader { term: raft.term };
        }
        Role::Follower { leader: self.leader() }
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// Returns the index of the last entry that was returned as committed.
    pub fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Returns whether a majority, including this member, sent a message in the current term within the last election timeout. A leader must not
    /// send orders otherwise.
    pub fn quorum_heard(&self) -> bool {
        let since = self.tick.saturating_sub(u64::from(self.config.election_ticks));
        let recent = |peer: u64| {
            self.contact_term == self.term()
                && self.last_contact.get(&MemberId(peer)).is_some_and(|&tick| tick >= since)
        };
        let voters = self.voters();
        let heard = voters.iter().filter(|&&voter| voter == self.config.id.0 || recent(voter));
        heard.count() * 2 > voters.len()
    }

    /// Returns how many entries each other member lacks. Empty on a follower.
    pub fn behind(&self) -> Vec<(MemberId, u64)> {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let last = raft.raft_log.last_index();
        let others = raft.prs().iter().filter(|(id, _)| **id != self.config.id.0);
        let mut behind: Vec<_> =
            others.map(|(id, progress)| (MemberId(*id), last.saturating_sub(progress.matched))).collect();
        behind.sort();
        behind
    }

    fn leader(&self) -> Option<MemberId> {
        let leader = self.node.raft.leader_id;
        // A member that was elected but is not ready yet must not redirect clients to itself.
        (leader != 0 && leader != self.config.id.0).then_some(MemberId(leader))
    }

    fn voters(&self) -> &[u64] {
        &self.node.store().members().voters
    }

    /// Returns whether a received snapshot is being written. Raft's clock must not advance meanwhile: it could start an election, look for
    /// entries that the snapshot has replaced, and panic.
    fn is_installing(&self) -> bool {
        self.unpersisted.iter().any(|batch| batch.installed.is_some())
    }

    fn applied_term(&self) -> u64 {
        self.node.raft.raft_log.term(self.applied).unwrap_or(0)
    }

    /// Replaces the timeout that Raft has drawn. Must follow every call that may change the term.
    fn fix_election_timeout(&mut self) {
        let ticks = self.config.election_timeout_ticks(self.node.raft.term);
        self.node.raft.set_randomized_election_timeout(ticks);
    }

    fn record_contact(&mut self, from: MemberId, message_term: u64) {
        let term = self.term();
        if self.contact_term != term {
            self.contact_term = term;
            self.last_contact.clear();
        }
        if message_term == term {
            self.last_contact.insert(from, self.tick);
        }
    }
}

fn decode(bytes: &[u8]) -> Result<Message, StepError> {
    if bytes.len() > MAX_MESSAGE_BYTES {
        return Err(StepError::TooLong { bytes: bytes.len() });
    }
    Message::parse_from_bytes(bytes).map_err(|source| StepError::Decode { bytes: bytes.len(), source })
}
