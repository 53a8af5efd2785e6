//! The handshake: each controller, agent and command states one number, its feature level.
//!
//! Only the previous release works together with this one. A cluster stays at that release's level until all its servers
//! offer the latest one, and stores nothing new until then. `bellows_core::admission::upgrade` decides that.

/// The level of version 0.4.
pub const PREVIOUS: u32 = 11;
/// The level of this version.
pub const LATEST: u32 = 12;

/// Version 0.4 uses a feature only if its peer sends the name. This version sends all names, and reads none.
const FEATURE_NAMES: &str = "accounts allow app-logs architectures atomic-apply auto-idle-grace backup-folders \
    canaries container-options cpu-limit disk-quota egress-rules extra-hosts \
    follow-redirects jobs labels like-docker loopback-routes memory-limit metric-headers \
    metrics mount-options mounts named-queues no-wake node-notices operations orphans pools \
    projects proxy-protocol ranks rebalancing registries release-rules release-times \
    replica-ports route-certificates route-timeouts schedules scratch-on-disk standby \
    startup-script sticky stop-after-job stop-signal tenant-limits tenant-lists \
    volume-generations";

/// A peer is older than the previous release.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{peer} is older than version 0.4 or below feature level {PREVIOUS}, so it cannot work with version 0.5. \
     Upgrade all servers to 0.4 without --feature-level first; or stop all controllers and agents, install 0.5 on \
     each server, and start them"
)]
pub struct PeerTooOld {
    peer: String,
}

/// Refuses a peer below the previous release's level. `peer` names it in the error.
pub fn check(peer: &str, level: u32) -> Result<(), PeerTooOld> {
    if level < PREVIOUS { Err(PeerTooOld { peer: peer.to_owned() }) } else { Ok(()) }
}

/// Returns the level of a peer. Before 0.5 only controllers stated one to each other, so the version counts.
pub fn of_peer(stated: u32, version: &str) -> u32 {
    match stated {
        0 if ["0.1.", "0.2.", "0.3."].iter().any(|old| version.starts_with(old)) => 0,
        0 => PREVIOUS,
        stated => stated,
    }
}

/// The same for a leader's greeting, which has no version. Of those without a level, only 0.4 keeps revocations.
pub fn of_leader(stated: u32, keeps_revocations: bool) -> u32 {
    if stated == 0 && keeps_revocations { PREVIOUS } else { stated }
}

/// Returns the list `capabilities` of the messages that version 0.4 reads.
pub fn feature_names(reads_metrics: bool) -> Vec<String> {
    FEATURE_NAMES.split(' ').filter(|name| reads_metrics || *name != "metrics").map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_previous_release_and_later_ones_are_accepted() {
        let peers = [(0, "0.1.0"), (0, "0.3.0"), (10, "0.4.0"), (0, "0.4.0"), (11, "0.5.0"), (13, "0.10.0")];
        let accepted = peers.map(|(stated, version)| check("the peer", of_peer(stated, version)).is_ok());
        assert_eq!(accepted, [false, false, false, true, true, true]);
    }
}
