//! Feature levels. A cluster stores the data of a level only when all its controllers can read it.
//!
//! A release adds at most one level, for all its new data.

/// Several controllers.
pub const GROUP: u32 = 1;
/// Calls between apps, files, secrets and volumes. The highest level of version 0.2.
pub const MOUNTS: u32 = 2;
/// Operations, generations of volumes, several apps in one entry, and skipped ids.
pub const OPERATIONS: u32 = 3;
/// `idle_grace: auto`, and the defaults for the CPU limit and `hold.time`.
pub const AUTO_DEFAULTS: u32 = 4;
/// Certificates of routes, and ACME.
pub const CERTIFICATES: u32 = 5;
/// Standby replicas.
pub const STANDBY: u32 = 6;
/// Metrics, schedules, overrides, `no_wake`, priorities, disruption budgets, rebalancing and node pools.
pub const ELASTICITY: u32 = 7;
/// Projects, jobs, conditions of releases, volumes of several apps, and more options for mounts and checks.
pub const PROJECTS: u32 = 8;
/// Users, API tokens, quotas, revoked and single-use join tokens, and the ports of members and nodes.
pub const ACCOUNTS: u32 = 9;
/// The blocks `logs` and `prometheus` of apps. The highest level of version 0.3.
pub const OBSERVABILITY: u32 = 10;
/// Canaries, sticky sessions, stopped or deferred rollouts, named queues and headers of metrics, `like_docker`,
/// stopped apps, measured memory, quotas that count it, disk quotas, renewals and revocations of accounts, the last
/// backup, successors of removed nodes, shutdown notices, and images for arm64.
pub const ROLLOUTS: u32 = 11;

/// The highest level of this version.
pub const LATEST: u32 = ROLLOUTS;
