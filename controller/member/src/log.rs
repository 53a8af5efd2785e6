//! The part of the log that Raft reads while it runs.

use crate::storage::Recovered;
use crate::{Entry, HardState, Snapshot};
use raft::eraftpb::ConfState;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use std::collections::VecDeque;

/// The latest snapshot and the entries around it. All of it is on disk or being written.
pub(crate) struct Log {
    hard_state: HardState,
    members: ConfState,
    snapshot: Snapshot,
    /// Without gaps. Entries up to the snapshot's index are kept for followers that lag a little. The first of them only provides the term
    /// before the second.
    entries: VecDeque<Entry>,
}

impl Log {
    pub(crate) fn new(recovered: Recovered, peers: ConfState) -> Self {
        let snapshot = recovered.snapshot.unwrap_or_default();
        let members = if snapshot.is_empty() { peers } else { snapshot.get_metadata().get_conf_state().clone() };
        let mut log = Self { hard_state: recovered.hard_state, members, snapshot, entries: recovered.entries.into() };
        // The stored commit index can be ahead of the entries that reached the disk before a power failure.
        let commit = log.hard_state.commit;
        log.hard_state.commit = commit.min(log.last()).max(log.snapshot_index());
        log
    }

    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.get_metadata().index
    }

    pub(crate) fn first(&self) -> u64 {
        match self.entries.front() {
            Some(entry) if entry.index <= self.snapshot_index() => entry.index + 1,
            _ => self.snapshot_index() + 1,
        }
    }

    fn last(&self) -> u64 {
        self.entries.back().map_or(0, |entry| entry.index).max(self.snapshot_index())
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    pub(crate) fn set_members(&mut self, members: ConfState) {
        self.members = members;
    }

    pub(crate) fn members(&self) -> &ConfState {
        &self.members
    }

    /// A member rejects a snapshot from before it was added.
    pub(crate) fn snapshot_has(&self, member: u64) -> bool {
        let members = self.snapshot.get_metadata().get_conf_state();
        members.voters.contains(&member) || members.learners.contains(&member)
    }

    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while self.entries.back().is_some_and(|entry| entry.index >= first.index) {
            self.entries.pop_back();
        }
        assert_eq!(self.last() + 1, first.index, "raft appends without a gap");
        self.entries.extend(entries.iter().cloned());
    }

    pub(crate) fn install(&mut self, snapshot: Snapshot) {
        self.members = snapshot.get_metadata().get_conf_state().clone();
        self.snapshot = snapshot;
        self.entries.clear();
    }

    /// Stores a snapshot of the model and removes entries more than `keep_entries` before it. Returns the first kept index.
    pub(crate) fn checkpoint(&mut self, index: u64, term: u64, model: Vec<u8>, keep_entries: u64) -> u64 {
        let mut snapshot = Snapshot { data: model.into(), ..Snapshot::default() };
        snapshot.mut_metadata().index = index;
        snapshot.mut_metadata().term = term;
        snapshot.mut_metadata().set_conf_state(self.members.clone());
        self.snapshot = snapshot;
        let keep_from_index = index.saturating_sub(keep_entries).max(1);
        while self.entries.front().is_some_and(|entry| entry.index < keep_from_index) {
            self.entries.pop_front();
        }
        keep_from_index
    }

    pub(crate) fn latest_snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    fn entry(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.entries.front()?.index)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let mut found: Vec<Entry> = (low..high).filter_map(|index| self.entry(index).cloned()).collect();
        raft::util::limit_size(&mut found, max_size.into());
        Ok(found)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if let Some(entry) = self.entry(index) {
            return Ok(entry.term);
        }
        match index {
            _ if index == self.snapshot_index() => Ok(self.snapshot.get_metadata().term),
            _ if index < self.first() => Err(raft::Error::Store(StorageError::Compacted)),
            _ => Err(raft::Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if !self.snapshot_has(to) || self.snapshot_index() < request_index {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        Ok(self.snapshot.clone())
    }
}
