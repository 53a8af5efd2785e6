//! Finds the address of a controller that was given none with `--advertise`.

use std::net::SocketAddr;

use tokio::net::{UdpSocket, lookup_host};

use super::Peers;

/// Returns the address that this server uses to reach another one. No packet is sent.
pub(crate) async fn own_address_towards(other: &str, port: u16) -> Option<String> {
    let other = lookup_host(other.trim_start_matches("https://")).await.ok()?.min_by_key(SocketAddr::is_ipv6)?;
    let socket = UdpSocket::bind(if other.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await.ok()?;
    socket.connect(other).await.ok()?;
    Some(SocketAddr::new(socket.local_addr().ok()?.ip(), port).to_string())
}

impl Peers {
    /// Replaces the loopback address with which such a controller starts.
    pub(crate) async fn learn_own_address(&self, other: &str) {
        let Some(port) = self.wildcard_port.filter(|_| self.address_of(self.id).starts_with("127.")) else { return };
        if let Some(address) = own_address_towards(other, port).await {
            self.update_own(|own| own.address = address);
        }
    }
}
