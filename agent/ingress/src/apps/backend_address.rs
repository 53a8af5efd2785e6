//! The addresses of an app's replicas.

use std::net::Ipv4Addr;
use std::sync::Arc;

use bellows_agent_core::ReplicaId;

/// Where to connect for a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BackendAddress {
    Local {
        replica: ReplicaId,
        attempt: u32,
        address: Ipv4Addr,
        /// The replica was not awake when the request was counted. See `RequestPermit::until_awake`.
        awaits_wake: bool,
    },
    Remote {
        replica: ReplicaId,
        /// `HOST:PORT` of the owner's ingress.
        owner: Arc<str>,
    },
}

impl BackendAddress {
    pub(crate) fn counted_in(&self) -> CountedIn {
        CountedIn { replica: self.replica(), is_direct: matches!(self, Self::Local { .. }) }
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        match self {
            Self::Local { replica, .. } | Self::Remote { replica, .. } => *replica,
        }
    }
}

/// The replica in which a request is counted.
#[derive(Clone, Copy)]
pub(crate) struct CountedIn {
    pub(crate) replica: ReplicaId,
    /// This ingress connects to it.
    pub(crate) is_direct: bool,
}
