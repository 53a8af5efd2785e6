//! The ports of an agent's flags, in its hello and in the Raft log.

use bellows_core::input::NodePorts;
use bellows_core::model::command::Change;
use bellows_proto::{log, node as wire};
use bellows_types::NodeId;
use bellows_types::wire::{check_count, convert_each, port_number};

use super::Result;

const MAX_PORTS: usize = 1_024;

/// Returns `None` for a node without ports.
pub(super) fn ports_to_wire(ports: &NodePorts) -> Option<wire::NodePorts> {
    let list = |ports: &[u16]| ports.iter().copied().map(u32::from).collect();
    (*ports != NodePorts::default()).then(|| wire::NodePorts {
        http: list(&ports.http),
        tls: list(&ports.tls),
        on_demand_tls: ports.on_demand_tls.map_or(0, u32::from),
        reserved: list(&ports.reserved),
    })
}

/// Converts a field with the name `ports`.
pub(super) fn ports_from_wire(ports: Option<wire::NodePorts>) -> Result<NodePorts> {
    convert(ports.unwrap_or_default()).map_err(|error| error.within("ports"))
}

fn convert(ports: wire::NodePorts) -> Result<NodePorts> {
    let list = |field, ports: Vec<u32>| {
        check_count(field, ports.len(), MAX_PORTS)?;
        convert_each(field, ports, |port| port_number("port", port))
    };
    Ok(NodePorts {
        http: list("http", ports.http)?,
        tls: list("tls", ports.tls)?,
        on_demand_tls: Some(port_number("on_demand_tls", ports.on_demand_tls)?).filter(|port| *port != 0),
        reserved: list("reserved", ports.reserved)?,
    })
}

pub(super) fn recorded_ports_to_log(nodes: &[NodeId], ports: &NodePorts) -> log::RecordPorts {
    log::RecordPorts { nodes: nodes.iter().map(|node| node.0).collect(), ports: ports_to_wire(ports) }
}

pub(super) fn recorded_ports_from_log(log::RecordPorts { nodes, ports }: log::RecordPorts) -> Result<Change> {
    Ok(Change::RecordPorts { nodes: nodes.into_iter().map(NodeId).collect(), ports: ports_from_wire(ports)? })
}
