//! What a member asks its driver to do.

use raft::eraftpb::{Entry, EntryType};

use crate::MemberId;
use crate::storage::Persist;

/// Everything that has become due since the last call. Carry it out in the order of the fields.
#[derive(Debug, Default)]
pub struct Actions {
    /// Messages to other members. The transport may lose, delay, duplicate or reorder them.
    pub messages: Vec<RaftMessage>,
    /// To write and sync; call [`crate::Member::persisted`] with its number afterwards. The member can continue meanwhile.
    pub persist: Option<Persist>,
    /// Replaces the model before any command in `committed` is applied.
    pub restore: Option<Restore>,
    /// Commands to apply in order. Each is returned exactly once since the start or the last restore.
    pub committed: Vec<Committed>,
    /// The highest number passed to [`crate::Member::confirm_read`] whose read may be answered now.
    pub confirmed_read: Option<u64>,
    /// Present when the role has changed.
    pub role: Option<Role>,
    /// Asks for a snapshot of the model ([`crate::Member::compact`]), because the log has grown long or a member was added.
    pub snapshot_wanted: bool,
}

impl Actions {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
            && self.persist.is_none()
            && self.restore.is_none()
            && self.committed.is_empty()
            && self.confirmed_read.is_none()
            && self.role.is_none()
            && !self.snapshot_wanted
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftMessage {
    pub from: MemberId,
    pub to: MemberId,
    /// It has a snapshot, and may be large.
    pub is_snapshot: bool,
    /// Encoded by Raft. The transport must authenticate the sender and keep the bytes intact.
    pub bytes: Vec<u8>,
}

/// A command that a quorum has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub index: u64,
    /// The term in which it was proposed.
    pub term: u64,
    pub command: Vec<u8>,
}

impl Committed {
    /// Returns the command in an entry. Raft's own entries have none.
    pub fn of(entry: &Entry) -> Option<Self> {
        let command = if entry.get_entry_type() == EntryType::EntryNormal { &entry.data } else { &entry.context };
        (!command.is_empty()).then(|| Self { index: entry.index, term: entry.term, command: command.to_vec() })
    }
}

/// A model from another member, sent because the log no longer reaches back to this member's last entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore {
    /// The last entry that the model contains.
    pub index: u64,
    /// That entry's term.
    pub term: u64,
    /// The bytes that a member passed to [`crate::Member::compact`].
    pub model: Vec<u8>,
}

/// Position of a proposal. It is committed when the entry at `index` has the same `term`; with another term, it is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Proposed {
    pub index: u64,
    pub term: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Elected, with all earlier commands applied. It may decide while [`crate::Member::quorum_heard`] returns true.
    Leader { term: u64 },
    /// Also during an election, and after a won election until all earlier commands are applied.
    Follower { leader: Option<MemberId> },
}

/// A change of the group. It takes effect on each member together with its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a member that receives the log and does not vote.
    AddLearner(MemberId),
    Promote(MemberId),
    Remove(MemberId),
}
