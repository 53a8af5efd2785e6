//! Why nodes do not take a replica. `placement::rejections` finds it out and puts it into words.

use std::collections::BTreeMap;

use bellows_types::Architecture;
use bellows_types::units::Resources;
use serde::Serialize;

use crate::ids::NodeId;

/// The label of the constraint behind [`Filter::NoFiles`]. Its value is the node's name. No app file can have this key.
pub const NODE_WITH_FILES: &str = "node with files";

/// Why a node cannot take a replica. The first that applies is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Filter {
    /// The app's volumes are on another node.
    NoVolume,
    /// The service follows Docker, and its files are on another node.
    NoFiles,
    Cordoned,
    Draining,
    NotUp,
    /// The image has no manifest for this architecture, which is the node's.
    Architecture(Architecture),
    /// See `ClusterView::has_outdated_agent`.
    OutdatedAgent,
    /// Index of the constraint that its labels do not meet.
    Constraint(usize),
    DiskFull,
    /// The service has to take its stored layer along, and that does not fit.
    NoRoomForFiles,
    /// A standby replica of the app waits there for room to wake.
    DelayedWake,
    Cpu,
    Memory,
    /// Its unused capacity is booked.
    Booked,
    MaxPerNode,
    /// It lacks the label of the spread.
    NoSpreadLabel,
    /// One more replica there would exceed the allowed skew.
    Spread,
    /// It rejected a start for lack of room a moment ago.
    RejectedRecently,
}

/// The nodes that one filter rejected.
#[derive(Clone, Debug, Default)]
pub struct RejectedNodes {
    pub count: u32,
    /// The first few.
    pub named: Vec<NodeId>,
    /// The most that one of them has free, by dimension.
    pub free: Resources,
    /// The largest capacity among them, by dimension.
    pub capacity: Resources,
    /// The request had the app's measured memory instead of the declared one.
    pub is_memory_measured: bool,
}

/// All nodes that rejected a request, by the first filter that did.
#[derive(Clone, Debug, Default)]
pub struct Rejections(pub BTreeMap<Filter, RejectedNodes>);
