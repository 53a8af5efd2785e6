//! Tells a container's incoming TCP connections from its outgoing ones, and finds out when the latter last moved data.
//!
//! Listing sockets walks the hash table of the whole machine, which takes 0.2 ms. So it is skipped for a network without connections,
//! and for one whose counters show no segment since the last listing.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use super::dial::{INGRESS_ADDRESS, read_page, snmp_value};
use super::sockets::{self, TcpSocketInfo, TcpState};
use super::{ContainerNetwork, Ipv4Subnet, NetError};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TcpConnections {
    /// All that are established. One with both ends in the network counts twice.
    pub established: u64,
    /// Those from outside the network to a listening port that the container has not closed.
    pub incoming: u64,
    /// Time since data last moved on an outgoing connection, or on an incoming one that the container only reads from.
    /// `None` without such connections.
    pub silent_for: Option<Duration>,
}

/// The result of the last listing.
#[derive(Debug)]
pub(super) struct ConnectionListing {
    counters: TcpCounters,
    at: Instant,
    connections: TcpConnections,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TcpCounters {
    /// Sockets in the states ESTABLISHED and CLOSE_WAIT.
    established: u64,
    segments: u64,
}

/// `host` is the host's network namespace, to which the calling thread returns.
pub fn tcp_connections(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<TcpConnections, NetError> {
    let counters = read_counters(network, host)?;
    if counters.established == 0 {
        return Ok(TcpConnections::default());
    }
    let mut last = network.last_listing.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(ConnectionListing { at, connections, .. }) = last.as_ref().filter(|last| last.counters == counters) {
        let silent_for = connections.silent_for.map(|before| before + at.elapsed());
        return Ok(TcpConnections { silent_for, ..*connections });
    }
    let sockets = sockets::open_sockets(network, host)?;
    let calls = network.calls.as_ref().map(|calls| calls.range);
    let connections =
        TcpConnections { established: counters.established, ..classify(&sockets, network.address, calls) };
    *last = Some(ConnectionListing { counters, at: Instant::now(), connections });
    Ok(connections)
}

/// Takes 4.5 us for any number of connections, because `/proc/net/snmp` stays open.
fn read_counters(network: &ContainerNetwork, host: BorrowedFd<'_>) -> Result<TcpCounters, NetError> {
    let failed = NetError::counters(network.address);
    let text = read_page(network.snmp(host)?).map_err(&failed)?;
    let value = |name| snmp_value(&text, "Tcp:", name).ok_or_else(|| failed(io::ErrorKind::InvalidData.into()));
    Ok(TcpCounters { established: value("CurrEstab")?, segments: value("InSegs")?.wrapping_add(value("OutSegs")?) })
}

/// Open connections within the network count as neither: they are the ingress's, health checks, or between the container's processes.
/// Calls to other apps also stay within the network, but they are outgoing. `calls` has their addresses.
fn classify(sockets: &[TcpSocketInfo], own: Ipv4Addr, calls: Option<Ipv4Subnet>) -> TcpConnections {
    let listening = sockets.iter().filter(|socket| socket.state == TcpState::Listening);
    let ports: BTreeSet<u16> = listening.map(|socket| socket.local.port()).collect();
    let is_call = |end: SocketAddr| matches!((end.ip(), calls), (IpAddr::V4(ip), Some(range)) if range.contains(ip));
    let mut connections = TcpConnections::default();
    for socket in sockets {
        let peer = socket.remote.ip();
        let is_internal = peer == own || peer == INGRESS_ADDRESS || peer.is_loopback();
        let counts_by_data = match socket.state {
            TcpState::Listening | TcpState::Closed => false,
            TcpState::HalfClosed => true,
            TcpState::Open if is_call(socket.remote) => true,
            TcpState::Open if is_internal => false,
            TcpState::Open if ports.contains(&socket.local.port()) => {
                connections.incoming += 1;
                false
            }
            TcpState::Open => true,
        };
        if counts_by_data {
            connections.silent_for = connections.silent_for.into_iter().chain([socket.silent_for]).min();
        }
    }
    connections
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the incoming connections and the seconds of silence for one socket, beside a listener on port 80.
    fn check(state: TcpState, local: &str, remote: &str) -> (u64, Option<u64>) {
        let socket = |state, local: &str, remote: &str| TcpSocketInfo {
            state,
            local: local.parse().expect("an address"),
            remote: remote.parse().expect("an address"),
            silent_for: Duration::from_secs(7),
        };
        let sockets = [socket(TcpState::Listening, "0.0.0.0:80", "0.0.0.0:0"), socket(state, local, remote)];
        let calls = Ipv4Subnet::new(Ipv4Addr::new(10, 9, 0, 0), 16).expect("a subnet");
        let found = classify(&sockets, Ipv4Addr::new(10, 0, 0, 2), Some(calls));
        (found.incoming, found.silent_for.map(|time| time.as_secs()))
    }

    #[test]
    fn connections_count_by_direction_and_state() {
        assert_eq!(check(TcpState::Open, "10.0.0.2:80", "192.0.2.1:40000"), (1, None), "incoming");
        assert_eq!(check(TcpState::Open, "10.0.0.2:40000", "192.0.2.1:80"), (0, Some(7)), "outgoing");
        assert_eq!(check(TcpState::Open, "10.0.0.2:40000", "10.9.0.5:80"), (0, Some(7)), "a call to another app");
        assert_eq!(check(TcpState::Open, "10.9.0.5:80", "10.0.0.2:40000"), (0, None), "the ingress's end of it");
        assert_eq!(check(TcpState::Open, "10.0.0.2:80", "10.0.0.2:40000"), (0, None), "a health check");
        assert_eq!(check(TcpState::Open, "10.0.0.2:80", "169.254.1.2:40000"), (0, None), "from the ingress");
        assert_eq!(check(TcpState::Open, "169.254.1.2:40000", "10.0.0.2:80"), (0, None), "the ingress's end");
        assert_eq!(check(TcpState::Open, "127.0.0.1:80", "127.0.0.1:40000"), (0, None), "between its processes");
        assert_eq!(check(TcpState::HalfClosed, "10.0.0.2:80", "10.0.0.2:40000"), (0, Some(7)), "it still reads");
        assert_eq!(check(TcpState::Closed, "10.0.0.2:80", "192.0.2.1:40000"), (0, None), "closed by the app");
    }
}
