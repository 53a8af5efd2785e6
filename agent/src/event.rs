//! Events that the driver handles one after another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::input::{ReplicaSample, StartHeadroom};
use bellows_agent_core::{AppId, Input, Leadership, Lifecycle, ReplicaId, SessionId};
use bellows_proto::node::FromAgent;
use bellows_proto::types::AppSpec;
use bellows_runtime::handle::MachineUsage;
use tokio::sync::{mpsc, oneshot};

use crate::wire::convert::OrderBatch;
use crate::wire::traffic::{AllowancePush, EntrancePush, RoutePush};

pub(crate) enum DriverEvent {
    /// An input that the core takes as it is.
    Core(Input),
    Greeting(LeaderGreeting),
    Orders(OrderBatch),
    Entrances(EntrancePush),
    Routes(RoutePush),
    Allowances(AllowancePush),
    /// Usage of every attempt, and of the node if it could be read, and how many replicas the node can still start.
    Measured {
        samples: Vec<ReplicaSample>,
        node: Option<MachineUsage>,
        headroom: Option<StartHeadroom>,
    },
    /// A call asks for a replica. The answer is `None` if it is not known on this node.
    FindReplica {
        replica: ReplicaId,
        reply: oneshot::Sender<Option<ReplicaStatus>>,
    },
    /// A call asks for the ended replica that has an app's files, and for its spec.
    FindFiles {
        app: AppId,
        reply: oneshot::Sender<Option<(ReplicaId, Arc<AppSpec>)>>,
    },
    /// A call is about to run a command in an attempt. The answer comes when it may begin.
    BeginCommand {
        replica: ReplicaId,
        attempt: u32,
        reply: oneshot::Sender<CommandGuard>,
    },
    /// A call wants to freeze or thaw a replica.
    Freeze {
        replica: ReplicaId,
        frozen: bool,
        force: bool,
        reply: FreezeReply,
    },
    /// A backup is about to freeze the volume with this key, or has thawed it.
    VolumeFrozen {
        key: String,
        frozen: bool,
    },
    /// Asks for the images in use, before a garbage collection.
    ReleaseUnusedImages(oneshot::Sender<BTreeSet<String>>),
    /// The leader says whether this node is being drained, and how far the drain for a shutdown is.
    Draining {
        is_draining: bool,
        shutdown: Option<bellows_types::report::ShutdownProgress>,
    },
    /// The leader names the images to have ready.
    KeepImages(Vec<String>),
    /// Other nodes reach the ingress at another address now.
    LinkAddressChanged,
    /// The leader needs the reports of all replicas.
    InventoryRequested,
    /// The agent shuts down.
    Close,
    /// A controller refused this node for good. It passes through the driver so that the last orders are handled first.
    Refused(String),
}

/// The driver has ended, because the agent shuts down.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DriverClosed;

/// Receives the replica's memory before and after it was frozen (both 0 after a thaw), or an error message.
pub(crate) type FreezeReply = oneshot::Sender<Result<(u64, u64), String>>;

#[derive(Debug, Clone)]
pub(crate) struct ReplicaStatus {
    pub(crate) attempt: u32,
    pub(crate) lifecycle: Lifecycle,
    /// It is frozen or in standby.
    pub(crate) is_suspended: bool,
    /// `None` once the replica has ended and its spec was dropped.
    pub(crate) spec: Option<Arc<AppSpec>>,
}

pub(crate) struct LeaderGreeting {
    pub(crate) leadership: Leadership,
    pub(crate) session: SessionId,
    /// Zero: use the default interval.
    pub(crate) heartbeat: Duration,
    pub(crate) sender: SessionSender,
}

/// The sending half of a session's stream.
pub(crate) struct SessionSender {
    pub(crate) messages: mpsc::Sender<FromAgent>,
    /// Closes the stream, with a reason for the log.
    pub(crate) close: Option<oneshot::Sender<String>>,
}

/// Keeps a standby replica thawed until it is dropped, which also happens when its call is aborted.
pub(crate) type CommandGuard = oneshot::Receiver<()>;
