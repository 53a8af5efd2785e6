//! Linux containers: a synchronous API that knows nothing of clusters. The only crate with `unsafe` code.
//!
//! Reading order: [`spec`] (what to run), [`steps`] (the ordered set-up steps and their reasons), [`launch`] (the launcher process that
//! performs them), [`handle`] (the API), then `kernel` and `net`.

pub mod bench;
pub mod check;
pub mod handle;
mod heap;
mod kernel;
pub mod launch;
pub mod mount_spec;
mod mounted_folder;
pub mod names;
mod net;
pub mod oci;
mod probe;
pub mod resolver;
pub mod spec;
pub mod steps;
pub mod volume;

pub use handle::{Runtime, RuntimeConfig};
pub use heap::release_free_memory;
pub use kernel::ids::unused_id;
pub use kernel::swap::SwapArea;
#[cfg(feature = "weakened-launcher")]
pub use net::for_tests as net_for_tests;
pub use net::{
    CallSockets, DOCKER_NAME_SERVER, EgressRefusal, InheritedCallSockets, bytes_acknowledged, egress_refusal,
};
pub use net::{ChainManager, DroppingChain, chains_that_block_egress, chains_that_drop_by_default, firewalld};
pub use net::{INGRESS_ADDRESS, bind_to_ingress_address};
pub use spec::{ContainerId, ContainerLimits, ContainerSpec, IoLimits, ResourceLimit, User};
