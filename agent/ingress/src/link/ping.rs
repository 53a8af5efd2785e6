//! Detects nodes that no longer respond, with PING frames.

use std::time::Duration;

use h2::{Ping, PingPong};

/// Interval of the PINGs, and the time for a response.
const INTERVAL: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns when the other node does not respond. The PINGs also keep firewalls from dropping an idle link.
pub(super) async fn until_unresponsive(ping_pong: Option<PingPong>) {
    let Some(mut ping_pong) = ping_pong else { return std::future::pending().await };
    loop {
        tokio::time::sleep(INTERVAL).await;
        match tokio::time::timeout(TIMEOUT, ping_pong.ping(Ping::opaque())).await {
            Ok(Ok(_)) => {}
            // The connection has ended, which its own task notices.
            Ok(Err(_)) => std::future::pending().await,
            Err(_) => return,
        }
    }
}
