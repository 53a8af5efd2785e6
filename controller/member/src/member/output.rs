//! Collects what the member's driver has to do.

use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};
use raft::{ProgressState, SnapshotStatus};

use super::Member;
use crate::actions::{Actions, Committed, RaftMessage, Restore};
use crate::storage::{Checkpoint, Persist};
use crate::{Entry, MemberId, Snapshot};

/// A snapshot that is not confirmed within this many election timeouts is sent again.
const SNAPSHOT_ELECTION_TIMEOUTS: u64 = 4;

/// Output of Raft that waits until it, and everything before it, is on disk.
pub(super) struct Unpersisted {
    number: u64,
    /// Raft's own number for it.
    ready: u64,
    term: u64,
    /// Index of the snapshot in it. Raft counts the snapshot as applied only when it is on disk.
    pub(super) installed: Option<u64>,
    /// It is on disk, or has nothing to write.
    durable: bool,
    /// Sent when everything before it is on disk.
    messages: Vec<Message>,
}

impl Member {
    /// Returns what has become due. Call it after each other call until the result is empty.
    pub fn ready(&mut self) -> Actions {
        let mut actions = Actions::default();
        if self.reported_role.is_none() {
            actions.restore = restore_from(self.node.store().latest_snapshot());
        }
        if self.node.has_ready() {
            self.collect(&mut actions);
        }
        self.add_checkpoint(&mut actions);
        self.release_persisted();
        actions.messages = self.take_messages();
        while self.reads.front().is_some_and(|(_, index)| *index <= self.applied) {
            actions.confirmed_read = self.reads.pop_front().map(|(number, _)| number);
        }
        self.report_role(&mut actions);
        self.request_snapshot(&mut actions);
        self.fix_election_timeout();
        actions
    }

    /// Records that the batch with this number, and all before it, are on disk.
    pub fn persisted(&mut self, number: u64) {
        for batch in self.unpersisted.iter_mut().filter(|batch| batch.number <= number) {
            batch.durable = true;
        }
        self.release_persisted();
        self.fix_election_timeout();
    }

    fn collect(&mut self, actions: &mut Actions) {
        let mut ready = self.node.ready();
        let mut persist = Persist { number: self.next_batch(), ..Persist::default() };
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            self.node.mut_store().install(snapshot.clone());
            self.applied = snapshot.get_metadata().index;
            self.pending_checkpoint = false;
            actions.restore = restore_from(&snapshot);
            persist.install = Some(snapshot);
        }
        persist.entries = ready.take_entries();
        self.node.mut_store().append(&persist.entries);
        let committed = ready.take_committed_entries();
        let hard_state = self.node.raft.hard_state();
        self.node.mut_store().set_hard_state(hard_state.clone());
        // After a restart, the stored commit index tells which changes of the group are in effect.
        let changes_group = committed.iter().any(|entry| entry.get_entry_type() == EntryType::EntryConfChange);
        persist.hard_state = (ready.must_sync() || changes_group).then_some(hard_state);
        let reads = ready.take_read_states().into_iter();
        self.reads
            .extend(reads.filter_map(|read| Some((u64::from_le_bytes(*read.request_ctx.first_chunk()?), read.index))));
        // The response to a heartbeat promises only the term. If it waited for entries, a slow disk would cause an election.
        let (at_once, messages): (Vec<_>, Vec<_>) = ready.take_persisted_messages().into_iter().partition(|message| {
            message.get_msg_type() == MessageType::MsgHeartbeatResponse && message.term <= self.durable_term
        });
        self.sendable.extend(ready.take_messages().into_iter().chain(at_once));
        let durable = persist.install.is_none() && persist.hard_state.is_none() && persist.entries.is_empty();
        self.unpersisted.push_back(Unpersisted {
            number: persist.number,
            ready: ready.number(),
            installed: persist.install.as_ref().map(|snapshot| snapshot.get_metadata().index),
            durable,
            term: self.node.raft.term,
            messages,
        });
        self.node.advance_append_async(ready);
        self.apply(committed, &mut actions.committed);
        if !durable {
            actions.persist = Some(persist);
        }
    }

    fn apply(&mut self, entries: Vec<Entry>, committed: &mut Vec<Committed>) {
        let Some(last) = entries.last().map(|entry| entry.index) else { return };
        for entry in entries {
            if entry.get_entry_type() == EntryType::EntryConfChange {
                self.apply_membership_change(&entry);
            }
            committed.extend(Committed::of(&entry));
        }
        self.applied = last;
        self.node.advance_apply_to(last);
    }

    fn add_checkpoint(&mut self, actions: &mut Actions) {
        if !std::mem::take(&mut self.pending_checkpoint) {
            return;
        }
        let snapshot = self.node.store().latest_snapshot().clone();
        let checkpoint = Checkpoint { snapshot, keep_from_index: self.checkpoint_keep_from };
        if actions.persist.is_none() {
            actions.persist = Some(Persist { number: self.next_batch(), ..Persist::default() });
        }
        if let Some(persist) = &mut actions.persist {
            persist.checkpoint = Some(checkpoint);
        }
    }

    fn next_batch(&mut self) -> u64 {
        self.last_batch += 1;
        self.last_batch
    }

    fn release_persisted(&mut self) {
        while self.unpersisted.front().is_some_and(|batch| batch.durable) {
            let Some(batch) = self.unpersisted.pop_front() else { return };
            self.node.on_persist_ready(batch.ready);
            self.durable_term = batch.term;
            if let Some(index) = batch.installed {
                self.node.advance_apply_to(index);
            }
            self.sendable.extend(batch.messages);
        }
    }

    fn take_messages(&mut self) -> Vec<RaftMessage> {
        let messages = std::mem::take(&mut self.sendable);
        let encode = |message: Message| {
            let to = MemberId(message.to);
            let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
            if is_snapshot {
                self.snapshots_sent.insert(to, self.tick);
            }
            let bytes = message.write_to_bytes().expect("Raft's messages have no required fields");
            RaftMessage { from: self.config.id, to, is_snapshot, bytes }
        };
        messages.into_iter().map(encode).collect()
    }

    fn report_role(&mut self, actions: &mut Actions) {
        let role = self.role();
        if self.reported_role != Some(role) {
            self.reported_role = Some(role);
            actions.role = Some(role);
        }
    }

    fn request_snapshot(&mut self, actions: &mut Actions) {
        let since = self.snapshot_requested_at.max(self.node.store().snapshot_index());
        if std::mem::take(&mut self.snapshot_outdated) || self.applied >= since + self.config.snapshot_after_entries {
            self.snapshot_requested_at = self.applied;
            actions.snapshot_wanted = true;
        }
    }

    /// Reports unconfirmed snapshots to Raft as failed, so that it sends them again. Raft waits for a report about each snapshot, and
    /// nothing reports a lost message.
    pub(super) fn report_lost_snapshots(&mut self) {
        let timeout = SNAPSHOT_ELECTION_TIMEOUTS * u64::from(self.config.election_ticks);
        let late = self.snapshots_sent.iter().filter(|&(_, &sent)| self.tick >= sent + timeout);
        let late: Vec<_> = late.map(|(&peer, _)| peer).collect();
        for peer in late {
            self.snapshots_sent.remove(&peer);
            let progress = self.node.raft.prs().get(peer.0);
            if progress.is_some_and(|progress| progress.state == ProgressState::Snapshot) {
                self.node.report_snapshot(peer.0, SnapshotStatus::Failure);
            }
        }
    }
}

fn restore_from(snapshot: &Snapshot) -> Option<Restore> {
    let metadata = snapshot.get_metadata();
    let model = || snapshot.data.to_vec();
    (!snapshot.is_empty()).then(|| Restore { index: metadata.index, term: metadata.term, model: model() })
}
