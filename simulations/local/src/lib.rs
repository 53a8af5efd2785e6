//! Simulates several hosts on one machine. Each is a network namespace with its own address and a cgroup subtree with its own limits,
//! in which the real controller or the real agent runs as a separate process. `nft` is the only external program.
//!
//! ```text
//!   this machine             the switch: a namespace with a bridge       a host: a namespace with eth0
//!   bl-NAME 10.98.N.1 ────── outside ─┐                                  ┌── eth0 10.98.N.2   controller
//!                                     ├── wire ── m1 ────────────────────┘
//!                                     └────────── n1 ─────────────────────── eth0 10.98.N.11  agent, launchers, replicas
//! ```
//!
//! The cluster's name is part of everything outside its namespaces: the cgroup `bellows-local-NAME`, the link `bl-NAME`, the folder
//! `/var/lib/bellows/local/NAME`. Processes in that cgroup hold the namespaces with the bridge, links and rules. Killing the
//! processes of the cgroup therefore removes everything, even after the tool that created it has crashed.
//!
//! Reading order: [`names`], [`plan`] (hosts and addresses), [`faults`] (partitions, slow links and their rules), [`cluster`] (the
//! commands), [`provider`] (hosts for node pools), then [`cgroup`], [`processes`], [`enter`], [`network`], [`servers`], [`state`].
//!
//! [`spawned_server`] starts and stops every server process. [`loopback`] uses it for the clusters of benchmarks and
//! tests that need no simulated hosts.
//!
//! Hosts share the process, mount and user namespaces of the machine, so that all processes are visible from outside. There is one
//! controller; names, addresses and the plan allow for more.

pub mod cgroup;
pub mod cluster;
pub mod enter;
pub mod faults;
pub mod loopback;
pub mod names;
pub mod network;
pub mod plan;
pub mod processes;
pub mod provider;
pub mod servers;
pub mod spawned_server;
pub mod state;

pub use cluster::{Cluster, Error};
pub use faults::{Faults, LinkImpairment};
pub use names::{ClusterName, HostName};
pub use plan::{Host, HostLimits, HostRole, Plan};
