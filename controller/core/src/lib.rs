//! The decisions of the leader. `Core::step(now, input) -> effects`, without clock, randomness, sockets, files, async, hash maps or floats.
//!
//! Layers, from the bottom. A module imports only from those before it:
//!
//! | module | holds |
//! | --- | --- |
//! | `model` | what operators declared; replicated by Raft |
//! | `state` | what the leader knows of nodes and replicas |
//! | `context`, `rules`, `limits` | what a decision reads and writes |
//! | `placement` | which node takes a replica |
//! | `autoscale`, `plan`, `routing` | how many replicas, which ones end, what ingresses know |
//! | `events` | reactions to agents and to committed changes |
//! | `step` | `Core` |
//! | `view`, `invariants` | what people see, and what must always hold |

pub mod autoscale;
pub mod context;
pub mod effect;
pub mod events;
pub mod ids;
pub mod input;
pub mod invariants;
pub mod limits;
pub mod model;
mod pairs;
pub mod placement;
pub mod plan;
mod requests;
pub mod routing;
pub mod rules;
pub mod state;
pub mod step;
pub mod view;
pub mod workload;

pub use rules::Rules;
pub use step::{Config, Core};
pub use view::View;
