//! Instructions from the leader to an agent, and an agent's rejections.

use serde::{Deserialize, Serialize};

use crate::app::{DockerState, StandbyTerms};
use crate::ids::{AppId, OrderSequence, ReplicaId, RevisionNumber, SpecDigest};
use crate::reason::Reason;
use crate::units::{Bytes, Millis};
use crate::volume::PendingVolume;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub sequence: OrderSequence,
    pub replica: ReplicaId,
    pub action: OrderAction,
    pub reason: Reason,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderAction {
    /// Names the spec by its digest; each session carries a spec only once.
    Start {
        app: AppId,
        revision: RevisionNumber,
        digest: SpecDigest,
        /// With `like_docker`: the state of the replica that this one replaces. It is ready when it offers the same.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        predecessor: Option<Box<DockerState>>,
        /// What the leader reserves for it if its app declares no memory. Otherwise zero.
        #[serde(default)]
        measured_memory: Bytes,
        /// The revision has never worked, so a conflict in a volume that follows a folder may stop the launch.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_untried: bool,
    },
    /// Takes the replica out of rotation and keeps it alive.
    Park,
    Unpark,
    /// Precedes the stop of a replica whose files a volume or a stored layer is to get. They then outlast the agent.
    ///
    /// If its server shuts down without a leader, the agent stops it and creates these volumes.
    HoldFiles(Vec<PendingVolume>),
    Stop {
        /// The agent rejects the order when the replica is busy, or has become ready for requests and is not parked.
        only_if_idle: bool,
        /// Time between SIGTERM and SIGKILL.
        grace: Millis,
    },
    /// Sends SIGTERM as soon as the replica does not hold its busy mark. Irrevocable; the replica is reported as stopping at once.
    StopAfterJob {
        /// SIGTERM is sent after this time at the latest.
        deadline: Millis,
        /// SIGKILL is sent this long after the deadline, even if SIGTERM came earlier.
        grace: Millis,
    },
    /// Puts the replica into standby, or changes its terms there. Ends a `Park`.
    Standby(Box<StandbyTerms>),
    /// Takes the replica out of standby as soon as its node has room, or changes its terms while it is awake. Only for the same agents.
    Wake(Box<StandbyTerms>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedOrder {
    pub sequence: OrderSequence,
    pub replica: ReplicaId,
    pub cause: RejectionCause,
    /// Explains the cause to people.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RejectionCause {
    /// Stop: the replica is no longer idle.
    Busy,
    /// Start: the node lacks resources, measured now.
    NoRoom,
    /// The replica is unknown to the agent, or has ended.
    UnknownReplica,
    /// Start: the image cannot be fetched.
    NoImage,
    /// The container runtime failed.
    Failed,
    /// The order's fence is lower than the highest that the agent has seen.
    Fenced,
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::node as proto;
    use proto::order::Action;
    use proto::refused_order::Why;

    use super::{Order, OrderAction, RejectedOrder, RejectionCause};
    use crate::ids::{AppId, OrderSequence, RevisionNumber, SpecDigest};
    use crate::units::{Bytes, Millis};
    use crate::wire::{InvalidField, convert_all, convert_required, required, truncated};

    impl From<&Order> for proto::Order {
        fn from(order: &Order) -> Self {
            Self {
                sequence: order.sequence.0,
                replica: Some(order.replica.into()),
                reason: Some((&order.reason).into()),
                action: Some((&order.action).into()),
            }
        }
    }

    impl TryFrom<proto::Order> for Order {
        type Error = InvalidField;

        fn try_from(order: proto::Order) -> Result<Self, InvalidField> {
            Ok(Self {
                sequence: OrderSequence(order.sequence),
                replica: convert_required("replica", order.replica)?,
                action: required("action", order.action)?.try_into()?,
                reason: order.reason.into(),
            })
        }
    }

    impl From<&OrderAction> for Action {
        fn from(action: &OrderAction) -> Self {
            match action {
                OrderAction::Start { app, revision, digest, predecessor, measured_memory, is_untried } => {
                    Self::Start(proto::Start {
                        app: app.0,
                        revision: revision.0,
                        spec_digest: digest.0.to_vec(),
                        predecessor: predecessor.as_deref().map(Into::into),
                        measured_memory_bytes: measured_memory.0,
                        is_untried: *is_untried,
                    })
                }
                OrderAction::Park => Self::Park(proto::Park {}),
                OrderAction::Unpark => Self::Unpark(proto::Unpark {}),
                OrderAction::HoldFiles(volumes) => {
                    Self::HoldFiles(proto::HoldFiles { volumes: volumes.iter().map(Into::into).collect() })
                }
                OrderAction::Stop { only_if_idle, grace } => {
                    Self::Stop(proto::Stop { only_if_idle: *only_if_idle, grace_ms: grace.0 })
                }
                OrderAction::StopAfterJob { deadline, grace } => {
                    Self::StopAfterJob(proto::StopAfterJob { deadline_ms: deadline.0, grace_ms: grace.0 })
                }
                OrderAction::Standby(terms) => Self::Standby(terms.as_ref().into()),
                OrderAction::Wake(terms) => Self::Wake(proto::Wake { terms: Some(terms.as_ref().into()) }),
            }
        }
    }

    impl TryFrom<Action> for OrderAction {
        type Error = InvalidField;

        fn try_from(action: Action) -> Result<Self, InvalidField> {
            Ok(match action {
                Action::Start(start) => Self::Start {
                    app: AppId(start.app),
                    revision: RevisionNumber(start.revision),
                    digest: SpecDigest::from_wire("start.spec_digest", &start.spec_digest)?,
                    predecessor: start.predecessor.map(|state| Box::new(state.into())),
                    measured_memory: Bytes(start.measured_memory_bytes),
                    is_untried: start.is_untried,
                },
                Action::Park(_) => Self::Park,
                Action::Unpark(_) => Self::Unpark,
                Action::HoldFiles(hold) => Self::HoldFiles(convert_all("hold_files.volumes", hold.volumes)?),
                Action::Stop(stop) => Self::Stop { only_if_idle: stop.only_if_idle, grace: Millis(stop.grace_ms) },
                Action::StopAfterJob(stop) => {
                    Self::StopAfterJob { deadline: Millis(stop.deadline_ms), grace: Millis(stop.grace_ms) }
                }
                Action::Standby(terms) => Self::Standby(Box::new(convert_required("standby", Some(terms))?)),
                Action::Wake(wake) => Self::Wake(Box::new(convert_required("wake.terms", wake.terms)?)),
            })
        }
    }

    impl From<RejectedOrder> for proto::RefusedOrder {
        fn from(rejected: RejectedOrder) -> Self {
            let why = match rejected.cause {
                RejectionCause::Busy => Why::Busy,
                RejectionCause::NoRoom => Why::NoRoom,
                RejectionCause::UnknownReplica => Why::UnknownReplica,
                RejectionCause::NoImage => Why::NoImage,
                RejectionCause::Failed => Why::Failed,
                RejectionCause::Fenced => Why::Fenced,
            };
            Self {
                sequence: rejected.sequence.0,
                replica: Some(rejected.replica.into()),
                why: why.into(),
                text: rejected.message,
            }
        }
    }

    impl TryFrom<proto::RefusedOrder> for RejectedOrder {
        type Error = InvalidField;

        fn try_from(rejected: proto::RefusedOrder) -> Result<Self, InvalidField> {
            let cause = match Why::try_from(rejected.why) {
                Ok(Why::Busy) => RejectionCause::Busy,
                Ok(Why::NoRoom) => RejectionCause::NoRoom,
                Ok(Why::UnknownReplica) => RejectionCause::UnknownReplica,
                Ok(Why::NoImage) => RejectionCause::NoImage,
                Ok(Why::Failed) => RejectionCause::Failed,
                Ok(Why::Fenced) => RejectionCause::Fenced,
                Ok(Why::Unspecified) | Err(_) => return Err(InvalidField::unknown_value("why", rejected.why)),
            };
            Ok(Self {
                sequence: OrderSequence(rejected.sequence),
                replica: convert_required("replica", rejected.replica)?,
                cause,
                message: truncated(rejected.text),
            })
        }
    }
}
