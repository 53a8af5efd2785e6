//! The wire format of listening sockets.

use std::os::fd::OwnedFd;

use bellows_proto::ingress::{Listener, ListenerKind};
use bellows_runtime::CallSockets;
use bellows_types::wire::{InvalidField, port_number};

use crate::connections::ports::ListenerRole;

pub fn listener_to_wire(role: ListenerRole) -> Listener {
    let (kind, port) = match role {
        ListenerRole::Routes(port) => (ListenerKind::Routes, port),
        ListenerRole::Links => (ListenerKind::Links, 0),
        ListenerRole::Predecessors => (ListenerKind::Predecessors, 0),
        ListenerRole::Health => (ListenerKind::Health, 0),
    };
    Listener { kind: kind.into(), port: port.into() }
}

pub fn listener_from_wire(listener: Listener) -> Result<ListenerRole, InvalidField> {
    let unknown = |_| InvalidField::unknown_value("kind", listener.kind);
    Ok(match ListenerKind::try_from(listener.kind).map_err(unknown)? {
        ListenerKind::Routes => ListenerRole::Routes(port_number("port", listener.port)?),
        ListenerKind::Links => ListenerRole::Links,
        ListenerKind::Predecessors => ListenerRole::Predecessors,
        ListenerKind::Health => ListenerRole::Health,
    })
}

/// Takes the next two descriptors.
pub fn call_sockets(range: &str, mut descriptors: impl Iterator<Item = OwnedFd>) -> Result<CallSockets, InvalidField> {
    let range = range.parse().map_err(|_| InvalidField::new("call_range", "is not a subnet"))?;
    let mut next = || descriptors.next().ok_or_else(|| InvalidField::new("call_range", "has no sockets"));
    Ok(CallSockets { connections: next()?.into(), dns: next()?.into(), range })
}
