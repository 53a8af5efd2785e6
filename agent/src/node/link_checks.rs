//! Checks regularly that the nodes which the leader names can be reached, so that a closed port is found before a request needs it.

use std::time::Duration;

use bellows_ingress::LinkChecker;
use bellows_proto::node::{LinkFailure, LinkPeer};
use tokio::sync::watch;
use tokio::task::JoinSet;

const INTERVAL: Duration = Duration::from_secs(15);
/// While a link fails.
const FAILING_INTERVAL: Duration = Duration::from_secs(3);
/// A link counts as failed when a second attempt after this time fails too. The other node may just be starting.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Limits the work that a leader can cause.
const MAX_PEERS: usize = 32;

/// Runs until the sender of `peers` is dropped.
pub(crate) async fn run(
    checker: LinkChecker,
    mut peers: watch::Receiver<Vec<LinkPeer>>,
    failures: watch::Sender<Vec<LinkFailure>>,
) {
    loop {
        let current: Vec<_> = peers.borrow_and_update().iter().take(MAX_PEERS).cloned().collect();
        let checks: JoinSet<_> = current.into_iter().map(|peer| check(checker.clone(), peer)).collect();
        let mut failed: Vec<_> = checks.join_all().await.into_iter().flatten().collect();
        failed.sort_by_key(|failure| failure.node);
        for LinkFailure { node, address, cause } in failed.iter().filter(|one| !failures.borrow().contains(one)) {
            tracing::warn!(node, address, cause, "cannot reach another node");
        }
        let interval = if failed.is_empty() { INTERVAL } else { FAILING_INTERVAL };
        failures.send_if_modified(|known| std::mem::replace(known, failed.clone()) != failed);
        if let Ok(Err(_)) = tokio::time::timeout(interval, peers.changed()).await {
            return;
        }
    }
}

async fn check(checker: LinkChecker, LinkPeer { node, address }: LinkPeer) -> Option<LinkFailure> {
    checker.check(node, &address).await.err()?;
    tokio::time::sleep(RETRY_DELAY).await;
    let cause = checker.check(node, &address).await.err()?.to_string();
    Some(LinkFailure { node, address, cause })
}
