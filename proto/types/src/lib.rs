//! Domain types that the controller, the agents and the simulator share.
//!
//! The crate is pure. With the feature `wire`, each type's conversion to and from its protobuf message stands beside the type.

#![cfg_attr(not(test), deny(clippy::float_arithmetic, clippy::print_stdout, clippy::print_stderr))]

pub mod account;
mod address_range;
pub mod allowance;
pub mod app;
pub mod architecture;
pub mod backup;
pub mod capacity;
mod error_chain;
pub mod feature_level;
pub mod ids;
pub mod image_name;
#[cfg(feature = "wire")]
pub mod log_pattern;
pub mod metric_reading;
pub mod order;
pub mod outcomes;
pub mod pool;
pub mod ports;
pub mod reason;
pub mod report;
pub mod request_totals;
pub mod shell;
pub mod tenant_limits;
pub mod time;
pub mod units;
pub mod volume;
#[cfg(feature = "wire")]
pub mod wire;

pub use address_range::ClusterRange;
pub use allowance::Allowance;
pub use app::AppSpec;
pub use architecture::{Architecture, ImageManifests, ManifestDigests};
pub use error_chain::error_chain;
pub use ids::{
    AppId, Fence, Generation, LastOrder, Leadership, NodeId, OperationId, OrderSequence, ReplicaId, RevisionNumber,
    SessionId, SpecDigest, VolumeGeneration, VolumeId,
};
pub use image_name::is_same_image;
pub use order::{Order, OrderAction, RejectedOrder, RejectionCause};
pub use reason::Reason;
pub use report::{Activity, AgentReport, ExitStatus, Lifecycle, NodeUsage, ReplicaReport, Termination};
pub use time::Timestamp;
pub use units::{Bytes, CpuMilli, Millis, Permille, Resources};
