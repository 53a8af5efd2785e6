//! Identifiers. Each is a type of its own, so that a node id cannot be passed as an app id.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

number_id!(
    /// Assigned when the node joins, never reused.
    NodeId(u32),
    "n"
);
number_id!(
    /// Assigned when the app is first applied, never reused.
    AppId(u32),
    "a"
);
number_id!(
    /// Counts an app's specs from 1.
    RevisionNumber(u32),
    ""
);
number_id!(
    /// Counts the accepted changes of an app (spec or replica count) from 1. Clients name the one they expect.
    Generation(u64),
    ""
);
number_id!(
    /// One connection of one agent to one leader. Unique within a fence.
    SessionId(u64),
    "s"
);
number_id!(
    /// Counts the orders of a session from 1.
    OrderSequence(u64),
    ""
);
number_id!(
    /// Assigned when the volume is created, never reused. 0: a release without ids has created it.
    VolumeId(u64),
    "v"
);
number_id!(
    /// Rises with every move and restore of a volume. Counts through the cluster, so that no two volumes or copies of their data share one.
    VolumeGeneration(u64),
    ""
);
number_id!(
    /// Assigned when the operation starts, never reused.
    OperationId(u64),
    ""
);

// The agents' journals store these types: a renamed field needs `#[serde(rename)]` with its old name.

/// Identifies one leadership and orders leaderships by age: agents reject orders with a lower fence than the highest they have seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fence {
    /// Rises when a controller is restored from a backup.
    pub incarnation: u64,
    /// Raft's term within the incarnation.
    pub term: u64,
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.incarnation, self.term)
    }
}

/// A fence, and which leader has it. A controller that was started from a copy of another one's state can lead with the same fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Leadership {
    #[serde(flatten)]
    pub fence: Fence,
    /// Random for each start of a controller. 0 when it is not known, as with releases that had no id.
    #[serde(default, rename = "leadership", skip_serializing_if = "is_zero")]
    pub id: u64,
    /// When its state was last restored, or 0. Incarnations are drawn at random, so only this orders two restores of one backup.
    #[serde(default, rename = "restored", skip_serializing_if = "is_zero")]
    pub restored_unix_ms: u64,
}

fn is_zero(id: &u64) -> bool {
    *id == 0
}

impl Leadership {
    /// Returns whether two leaders have the same fence.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.fence == other.fence && self.id != other.id && self.id != 0 && other.id != 0
    }

    /// Returns whether both were restored, and this one later.
    pub fn was_restored_after(&self, other: &Self) -> bool {
        other.restored_unix_ms != 0 && self.restored_unix_ms > other.restored_unix_ms
    }
}

impl From<Fence> for Leadership {
    fn from(fence: Fence) -> Self {
        Self { fence, ..Self::default() }
    }
}

/// Never reused. Ordered by age within one leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaId {
    /// Fence of the leader that created the replica.
    pub fence: Fence,
    /// Counts from 1 within the fence.
    pub counter: u64,
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.fence.incarnation, self.fence.term, self.counter)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a replica id; one looks like 1-2-57 (see `bellows replicas`)")]
pub struct ParseReplicaIdError(pub String);

impl FromStr for ReplicaId {
    type Err = ParseReplicaIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || ParseReplicaIdError(text.to_owned());
        let mut parts = text.split('-').map(|part| part.parse::<u64>().map_err(|_| invalid()));
        let mut next = || parts.next().unwrap_or_else(|| Err(invalid()));
        let (incarnation, term, counter) = (next()?, next()?, next()?);
        match parts.next() {
            None => Ok(Self { fence: Fence { incarnation, term }, counter }),
            Some(_) => Err(invalid()),
        }
    }
}

/// The last order that an agent carried out for a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastOrder {
    pub fence: Fence,
    pub session: SessionId,
    pub sequence: OrderSequence,
}

/// SHA-256 of a spec's canonical protobuf encoding. Replicas of revisions with equal digests are interchangeable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SpecDigest(pub [u8; 32]);

impl fmt::Display for SpecDigest {
    /// Writes the first 12 hexadecimal digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().take(6).try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::{Fence, ReplicaId, SpecDigest};
    use crate::wire::{InvalidField, convert_required};

    impl From<Fence> for proto::Fence {
        fn from(fence: Fence) -> Self {
            Self { incarnation: fence.incarnation, term: fence.term }
        }
    }

    impl From<proto::Fence> for Fence {
        fn from(fence: proto::Fence) -> Self {
            Self { incarnation: fence.incarnation, term: fence.term }
        }
    }

    impl From<ReplicaId> for proto::ReplicaId {
        fn from(id: ReplicaId) -> Self {
            Self { fence: Some(id.fence.into()), counter: id.counter }
        }
    }

    impl TryFrom<proto::ReplicaId> for ReplicaId {
        type Error = InvalidField;

        fn try_from(id: proto::ReplicaId) -> Result<Self, InvalidField> {
            Ok(Self { fence: convert_required("fence", id.fence)?, counter: id.counter })
        }
    }

    impl SpecDigest {
        /// Converts the bytes of a message's `field`.
        pub fn from_wire(field: &str, bytes: &[u8]) -> Result<Self, InvalidField> {
            let digest = <[u8; 32]>::try_from(bytes).map(Self);
            digest.map_err(|_| InvalidField::new(field, format!("has {} bytes, a SHA-256 has 32", bytes.len())))
        }
    }
}
