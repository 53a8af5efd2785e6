use crate::MemberId;
use crate::config::{ConfigError, MAX_COMMAND_BYTES, MAX_MESSAGE_BYTES};
use thiserror::Error;

#[derive(Debug, Error)]
pub enum StartError<E: std::error::Error + 'static> {
    #[error("the configuration of the Raft member is invalid")]
    Config(#[source] ConfigError),
    #[error("cannot read the Raft log of controller {id}")]
    Recover {
        id: MemberId,
        #[source]
        source: E,
    },
    #[error("Raft rejected the recovered state of controller {id}")]
    Raft {
        id: MemberId,
        #[source]
        source: raft::Error,
    },
}

/// Why a message from another member was ignored. The member is unaffected.
#[derive(Debug, Error)]
pub enum StepError {
    #[error("a Raft message has {bytes} bytes; the limit is {MAX_MESSAGE_BYTES}")]
    TooLong { bytes: usize },
    #[error("cannot decode a Raft message of {bytes} bytes")]
    Decode {
        bytes: usize,
        #[source]
        source: protobuf::ProtobufError,
    },
    /// The message is for another member, or names another sender than the authenticated one.
    #[error("member {id} received a message from {from} to {to}")]
    Misrouted { from: MemberId, to: MemberId, id: MemberId },
    /// The member must stop: it may also have forgotten a vote.
    #[error("this controller had acknowledged entry {acknowledged}, but its log ends at {last}")]
    LogLost { acknowledged: u64, last: u64 },
    #[error("Raft rejected a message from {from}")]
    Raft {
        from: MemberId,
        #[source]
        source: raft::Error,
    },
}

/// Why a command was not proposed. It will not be committed.
#[derive(Debug, Error)]
pub enum ProposeError {
    #[error("this controller is not the leader ({})", match leader { Some(id) => format!("{id} is"), None => "none is known".to_owned() })]
    NotLeader { leader: Option<MemberId> },
    /// Raft itself uses empty commands.
    #[error("the command is empty")]
    Empty,
    #[error("the command has {bytes} bytes; the limit is {MAX_COMMAND_BYTES}")]
    TooLong { bytes: usize },
    #[error("too many commands are waiting to be committed, or the group is changing; retry in a moment")]
    Busy,
}

/// Why a snapshot was not accepted.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum CompactError {
    #[error("the snapshot at index {index} is ahead of the last applied entry, {applied}")]
    Ahead { index: u64, applied: u64 },
    #[error("the snapshot at index {index} is not newer than the current one at {current}")]
    Old { index: u64, current: u64 },
}
