//! Container networks: a namespace each, with one address on a routed link, prepared in advance.
//!
//! A veth pair connects the namespace to the host. The host's end has no address. The container's end has a /32 and a default route through a next hop
//! that exists only as a permanent neighbour entry. This needs no ARP, no bridge (limited to 1,023 ports) and no change to other interfaces.
//! The namespace belongs to the host's user namespace, so containers cannot change addresses or routes. `rules` defines which traffic is allowed.

mod calls;
mod connections;
mod conntrack;
mod container;
mod diag;
mod dial;
mod error;
mod firewall;
pub mod firewalld;
mod forwarding;
mod host_check;
mod iptables;
mod manager;
mod messages;
mod migrate;
mod netlink;
mod nftables;
mod other_firewalls;
mod outside;
mod range_lock;
mod routing;
mod rules;
mod sockets;
mod subnet;
mod sysctl;
mod table;
mod takeover;
mod targets;

pub use crate::kernel::sk_lookup::DOCKER_NAME_SERVER;
pub use calls::{BPF_ROOT, CallCapture, CallSockets, InheritedCallSockets};
pub use connections::tcp_connections;
pub use container::ContainerNetwork;
pub use diag::{is_listening, is_listening_here};
pub use dial::{INGRESS_ADDRESS, bind_to_ingress_address, bytes_acknowledged, connect, snmp_value, socket_in};
pub use error::NetError;
pub use firewall::{chains_that_block_egress, chains_that_drop_by_default, try_rules};
pub use manager::NetworkManager;
pub use netlink::Netlink;
pub use other_firewalls::{ChainManager, DroppingChain};
pub use outside::{EgressRefusal, egress_refusal};
pub use sockets::listeners;
pub use subnet::{Ipv4Subnet, SubnetError};

/// What the tests in `tests/runtime/firewall` use without a runtime.
#[cfg(feature = "weakened-launcher")]
pub mod for_tests {
    pub use super::error::NetError;
    pub use super::firewall::{Firewall, open_socket};
    pub use super::nftables::chains;
    pub use super::sysctl::Sysctls;
}
