//! The decisions of the leader. `Core::step(now, input) -> effects`, without clock, randomness, sockets, files, async, hash maps or floats.
//!
//! Layers, from the bottom. A module imports only from those before it:
//!
//! | module | holds |
//! | --- | --- |
//! | `model` | what operators declared; replicated by Raft |
//! | `state` | what the leader knows of nodes and replicas |
//! | `context`, `rules`, `limits` | what a decision reads and writes |
//! | `ownership`, `volumes`, `orphans` | whom a replica belongs to, which files it may use, what the declared state lacks |
//! | `capacity` | the rank of each replica, and the ledger of each node |
//! | `placement` | which node takes a replica |
//! | `autoscale`, `plan`, `routing` | how many replicas, which ones end, what ingresses know |
//! | `tenant_limits` | what agents enforce of the quotas |
//! | `certificates` | which certificates the nodes serve, and when one is ordered |
//! | `pools` | which servers are created and deleted |
//! | `admission`, `operations` | which requests are accepted, and the phases of work of several steps |
//! | `events` | reactions to agents and to committed changes |
//! | `step` | `Core` |
//! | `view`, `invariants` | what people see, and what must always hold |

#![cfg_attr(not(test), deny(clippy::float_arithmetic, clippy::print_stdout, clippy::print_stderr))]

pub mod admission;
pub mod autoscale;
pub mod capacity;
mod certificates;
mod comparison;
pub mod context;
pub mod effect;
pub mod events;
pub mod ids;
pub mod input;
pub mod invariants;
pub mod limits;
pub mod model;
mod operations;
pub mod orphans;
pub mod own_layer;
mod ownership;
mod pairs;
pub mod placement;
pub mod plan;
mod pools;
mod request;
pub mod routing;
pub mod rules;
pub mod state;
pub mod step;
pub mod task;
mod tenant_limits;
mod unused_layers;
pub mod view;
mod volumes;
pub mod workload;

pub use rules::Rules;
pub use step::{Config, Core};
pub use view::View;
