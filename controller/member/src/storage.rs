use crate::{Entry, HardState, Snapshot};

/// Persists a member's log.
///
/// The member keeps the part of the log that it needs in memory, so a storage reads only at the start. Writes may happen on another thread.
pub trait LogStorage {
    type Error: std::error::Error + Send + Sync + 'static;

    /// Reads everything that [`LogStorage::persist`] has acknowledged, and possibly more.
    fn recover(&mut self) -> Result<Recovered, Self::Error>;

    /// Writes the parts in the order of the fields. Returns when all of them would survive a power failure.
    ///
    /// # Errors
    /// The storage must not be used after an error: restart the member.
    fn persist(&mut self, batch: &Persist) -> Result<(), Self::Error>;
}

/// The state from which a member starts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Recovered {
    /// Term, vote and commit index. Zero on a new disk.
    pub hard_state: HardState,
    pub snapshot: Option<Snapshot>,
    /// Without gaps. Begins at or before the entry after the snapshot.
    pub entries: Vec<Entry>,
}

/// A batch to write. After a crash, the disk may have any prefix of it in field order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Persist {
    /// Ascending; passed to [`crate::Member::persisted`].
    pub number: u64,
    /// A snapshot from the leader. It replaces all entries.
    pub install: Option<Snapshot>,
    /// Term, vote and commit index. Must be written atomically with `entries`, to which the commit index refers.
    pub hard_state: Option<HardState>,
    /// To append. They replace existing entries from the first one's index on.
    pub entries: Vec<Entry>,
    /// A snapshot of this member's own model. Write it before older entries are removed.
    pub checkpoint: Option<Checkpoint>,
}

impl Persist {
    /// Adds the next batch, so that both need one write. Returns it if a snapshot must be written between them.
    pub fn merge(&mut self, next: Self) -> Option<Self> {
        if self.checkpoint.is_some() || next.install.is_some() {
            return Some(next);
        }
        if let Some(first) = next.entries.first() {
            self.entries.truncate(self.entries.partition_point(|entry| entry.index < first.index));
        }
        self.entries.extend(next.entries);
        self.hard_state = next.hard_state.or(self.hard_state.take());
        (self.number, self.checkpoint) = (next.number, next.checkpoint);
        None
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Checkpoint {
    pub snapshot: Snapshot,
    /// Entries below this index may be removed when the snapshot is on disk.
    pub keep_from_index: u64,
}
