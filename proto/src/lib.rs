//! The messages and services of Bellows, generated from `bellows/*.proto`.
#![deny(missing_docs)]

mod codec;

#[allow(clippy::all, clippy::pedantic, reason = "generated code")]
mod bellows {
    pub mod types {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("bellows.types.v1");
        }
    }
    pub mod operator {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("bellows.operator.v1");
        }
    }
    pub mod access {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("bellows.access.v1");
        }
    }
    pub mod node {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("bellows.node.v1");
        }
    }
    pub mod member {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("bellows.member.v1");
        }
    }
    pub mod ingress {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("bellows.ingress.v1");
        }
    }
    pub mod log {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("bellows.log.v1");
        }
    }
}

/// Users, tokens, quotas and the audit log.
pub use bellows::access::v1 as access;
/// Messages between an agent and its ingress processes.
pub use bellows::ingress::v1 as ingress;
/// Stored commands and snapshots.
pub use bellows::log::v1 as log;
/// Raft messages between controllers.
pub use bellows::member::v1 as member;
/// Sessions and calls between agents and the controller.
pub use bellows::node::v1 as node;
/// The controller's API for operators.
pub use bellows::operator::v1 as operator;
/// Messages that the other modules share: specs, ids, reasons.
pub use bellows::types::v1 as types;

/// File descriptor set for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/bellows.bin"));

/// Version in `Open` and `JoinRequest`. Agents and controllers with different versions reject each other.
pub const PROTOCOL: u32 = 1;

/// Upper bounds of the buckets of [`node::AppStatistics::latencies`], in microseconds.
pub const LATENCY_BOUNDS_US: [u64; 14] = [
    250, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 10_000_000,
    60_000_000,
];
