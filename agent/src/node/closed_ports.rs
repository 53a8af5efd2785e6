//! Warns when firewalld keeps other machines from this node's ports.

use bellows_runtime::{ChainManager, chains_that_drop_by_default, firewalld};
use bellows_types::error_chain;

use bellows_types::ports::LINK_PORT;

use crate::config::{AgentConfig, Links};

/// Checks in the background, because firewalld takes half a second to answer.
pub(crate) fn report(config: &AgentConfig) {
    let ingress = config.ingress.as_ref().filter(|ingress| !ingress.address.is_loopback());
    let mut ports = ingress.map(|ingress| ingress.settings.all_shared_ports()).unwrap_or_default();
    ports.extend(match config.links {
        Links::Fixed(address) if !address.ip().is_loopback() => Some(address.port()),
        Links::Auto { .. } => Some(LINK_PORT),
        Links::Fixed(_) | Links::Off => None,
    });
    ports.retain(|port| *port != 0);
    if ports.is_empty() {
        return;
    }
    if let Err(error) = std::thread::Builder::new().name("firewalld".to_owned()).spawn(move || check(&ports)) {
        tracing::warn!(%error, "cannot start the thread that checks for closed ports");
    }
}

fn check(ports: &[u16]) {
    let closed = match chains_that_drop_by_default() {
        Ok(chains) if chains.iter().any(|chain| chain.manager == ChainManager::Firewalld) => {
            firewalld::closed_ports(ports)
        }
        Ok(_) => return,
        Err(error) => return tracing::warn!(error = error_chain(&error), "cannot check for closed ports"),
    };
    if !closed.is_empty() {
        tracing::warn!(
            "firewalld does not open the ports {closed:?} in its default zone: unless another zone or a service does, run `{}`",
            firewalld::open_command(&closed)
        );
    }
}
