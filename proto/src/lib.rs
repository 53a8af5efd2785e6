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

/// Upper bounds of the buckets of [`node::AppStatistics::fine_latencies`], in microseconds.
///
/// From 1 s to 150 s, each is at most a quarter above the one before. Each bound costs a series for each app in Prometheus.
/// The bounds are part of the protocol: other bounds need another field.
pub const FINE_LATENCY_BOUNDS_US: [u64; 51] = [
    250,
    500,
    1_000,
    2_500,
    5_000,
    7_500,
    10_000,
    15_000,
    25_000,
    35_000,
    50_000,
    75_000,
    100_000,
    150_000,
    200_000,
    250_000,
    350_000,
    500_000,
    750_000,
    1_000_000,
    1_250_000,
    1_500_000,
    1_750_000,
    2_000_000,
    2_500_000,
    3_000_000,
    3_500_000,
    4_000_000,
    5_000_000,
    6_000_000,
    7_000_000,
    8_500_000,
    10_000_000,
    12_000_000,
    15_000_000,
    17_500_000,
    20_000_000,
    25_000_000,
    30_000_000,
    35_000_000,
    40_000_000,
    50_000_000,
    60_000_000,
    75_000_000,
    90_000_000,
    100_000_000,
    120_000_000,
    150_000_000,
    200_000_000,
    300_000_000,
    600_000_000,
];
