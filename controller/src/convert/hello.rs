use bellows_core::input::NodeFacts;
use bellows_proto::node as proto;
use bellows_types::units::Resources;
use bellows_types::wire::{InvalidField, check_text, convert_all, convert_each, convert_required};
use bellows_types::{AppSpec, Architecture, ReplicaReport, SpecDigest, feature_level};

use super::node_ports::ports_from_wire;
use super::{Result, check_labels};

/// Limit of a boot id, a version and an address.
const MAX_TEXT_BYTES: usize = 256;

/// An agent's answer to the leader's greeting.
#[derive(Debug)]
pub(crate) struct AgentHello {
    pub(crate) facts: NodeFacts,
    /// All replicas on the node, and ended ones that no leader has acknowledged.
    pub(crate) inventory: Vec<ReplicaReport>,
    /// The latest acknowledged ended replicas, so that a new leader can explain them.
    pub(crate) remembered: Vec<ReplicaReport>,
}

impl TryFrom<proto::Hello> for AgentHello {
    type Error = InvalidField;

    fn try_from(hello: proto::Hello) -> Result<Self> {
        check_text("boot", &hello.boot, MAX_TEXT_BYTES)?;
        check_text("version", &hello.version, MAX_TEXT_BYTES)?;
        check_labels("labels", &hello.labels)?;
        check_text("ingress_address", &hello.ingress_address, MAX_TEXT_BYTES)?;
        let facts = NodeFacts {
            boot: hello.boot,
            proven_apps: Vec::new(), // set by the session, which checks the proofs
            is_disk_full: hello.disk_full,
            capacity: capacity_from_wire(hello.capacity)?,
            architecture: match hello.architecture.as_str() {
                "" => Architecture::default(),
                name => name.parse().map_err(|problem| InvalidField::new("architecture", problem))?,
            },
            labels: hello.labels,
            feature_level: feature_level::of_peer(hello.feature_level, &hello.version),
            version: hello.version,
            ingress: hello.ingress_address,
            has_ingress: hello.ports.is_some(),
            volumes: convert_required("volumes", Some(hello.volumes.unwrap_or_default()))?,
            specs: convert_each("specs", hello.specs, spec_from_wire)?,
            bookings: convert_all("kept", hello.kept)?,
            allowances: convert_all("allowances", hello.allowances)?,
            ports: ports_from_wire(hello.ports)?,
        };
        let inventory = ReplicaReport::list_from_wire("inventory", hello.inventory)?;
        let remembered = ReplicaReport::list_from_wire("remembered", hello.remembered)?;
        Ok(Self { facts, inventory, remembered })
    }
}

fn spec_from_wire(spec: proto::Spec) -> Result<(SpecDigest, AppSpec)> {
    Ok((SpecDigest::from_wire("digest", &spec.digest)?, convert_required("spec", spec.spec)?))
}

fn capacity_from_wire(capacity: Option<bellows_proto::types::Resources>) -> Result<Resources> {
    let capacity = Resources::from(capacity);
    if capacity.cpu.0 == 0 || capacity.memory.0 == 0 {
        return Err(InvalidField::new("capacity", "has no CPU or no memory; check the limits of the agent's cgroup"));
    }
    Ok(capacity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_without_capacity_is_rejected() {
        let error = AgentHello::try_from(proto::Hello::default()).expect_err("rejected").to_string();
        assert!(error.starts_with("capacity:"), "{error}");
    }
}
