//! The address at which other nodes reach this one. Without `--links`, it is the one from which this server reaches the controllers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bellows_ingress::ListenerRole;
use tokio::sync::{mpsc, watch};
use tonic::transport::Channel;

use super::listeners::ListeningSockets;
use super::{DataPlane, DataPlaneError};
use crate::config::Links;
use crate::event::DriverEvent;
use crate::leader::controllers::ControllerList;

const PORT: u16 = bellows_types::ports::LINK_PORT;
/// Between two attempts to find an address that other nodes can use.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns this server's addresses towards the controllers, those on the loopback interface last. Blocks to resolve host names.
pub fn addresses_towards(controllers: &[String]) -> Vec<IpAddr> {
    let resolve = |controller: &String| controller.trim_start_matches("https://").to_socket_addrs().ok();
    let source = |remote: SocketAddr| {
        let any: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Connecting a UDP socket selects the local address without sending anything.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(remote).and_then(|()| socket.local_addr()).ok().map(|local| local.ip())
    };
    let mut found: Vec<_> = controllers.iter().filter_map(resolve).flatten().filter_map(source).collect();
    found.sort_by_key(|address| (address.is_loopback(), address.is_ipv6()));
    found
}

pub(crate) fn candidates(controllers: &[String]) -> Vec<SocketAddr> {
    addresses_towards(controllers).into_iter().map(|address| SocketAddr::new(address, PORT)).collect()
}

/// Keeps the current address unless a better one exists, because a change closes the links with all nodes.
fn choose(current: Option<SocketAddr>, candidates: &[SocketAddr]) -> Option<SocketAddr> {
    let Some(best) = candidates.first() else { return current };
    let is_as_good =
        |current: &SocketAddr| candidates.contains(current) && current.ip().is_loopback() == best.ip().is_loopback();
    current.filter(is_as_good).or(Some(*best))
}

/// Sets the address at the start of the agent.
pub(super) fn choose_first(
    links: Links,
    candidates: &[SocketAddr],
    listeners: &mut ListeningSockets,
) -> Result<(), DataPlaneError> {
    let inherited = listeners.address_of(ListenerRole::Links).filter(|address| address.port() == PORT);
    let address = match links {
        Links::Off => None,
        Links::Fixed(address) => Some(address),
        Links::Auto { .. } => choose(inherited, candidates),
    };
    let Some(address) = address else { return Ok(()) };
    match listeners.set_link_address(address) {
        Err(error) if links == (Links::Auto { required: false }) => {
            tracing::warn!(%address, %error, "port {PORT} is not available, so other nodes cannot reach this node's replicas: set --links");
            Ok(())
        }
        result => result.map_err(|source| DataPlaneError::AddressInUse { address, flags: "--links", source }),
    }
}

/// Chooses the address again with each session: the network may have been down at the start, or have changed since.
pub(crate) async fn follow(
    controllers: Arc<ControllerList>,
    mut session: watch::Receiver<Option<Channel>>,
    data_plane: DataPlane,
    events: mpsc::Sender<DriverEvent>,
) {
    while session.wait_for(Option::is_some).await.is_ok() {
        let (addresses, for_thread) = (controllers.in_order(), data_plane.clone());
        let update = bellows_registry::blocking(move || update(&for_thread, &candidates(&addresses)));
        if update.await && events.send(DriverEvent::LinkAddressChanged).await.is_err() {
            return;
        }
        // The controllers may yet report an address beside the one on the loopback interface.
        let is_usable = data_plane.link_address().is_some_and(|address| !address.ip().is_loopback());
        tokio::select! {
            _ = session.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !is_usable => {}
        }
    }
}

/// Returns whether the address has changed.
fn update(data_plane: &DataPlane, candidates: &[SocketAddr]) -> bool {
    let current = data_plane.link_address();
    let Some(address) = choose(current, candidates).filter(|address| Some(*address) != current) else { return false };
    match data_plane.set_link_address(address) {
        Ok(()) => tracing::info!(%address, "other nodes reach this one at a new address"),
        Err(error) => tracing::debug!(%address, %error, "cannot listen for other nodes"),
    }
    data_plane.link_address() != current
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_towards_a_controller_is_found() {
        let controllers = ["https://127.0.0.1:7400".to_owned(), "not an address".to_owned()];
        assert_eq!(candidates(&controllers), [SocketAddr::from((Ipv4Addr::LOCALHOST, PORT))]);
    }

    #[test]
    fn an_address_changes_only_for_a_reason() {
        let [local, one, other] = [[127, 0, 0, 1], [10, 0, 0, 1], [10, 0, 0, 2]].map(|ip| SocketAddr::from((ip, PORT)));
        assert_eq!(choose(None, &[one, other]), Some(one));
        assert_eq!(choose(Some(other), &[one, other]), Some(other));
        assert_eq!(choose(Some(other), &[]), Some(other), "the network is down");
        assert_eq!(choose(Some(other), &[one]), Some(one), "the server has a new address");
        assert_eq!(choose(Some(local), &[one, local]), Some(one), "a controller on the same server");
    }
}
