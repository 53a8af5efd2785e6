use crate::MemberId;
use thiserror::Error;

/// Limit of a received message. Far above what controllers accept as their state, because a stored state may be larger.
pub const MAX_MESSAGE_BYTES: usize = 1024 * 1024 * 1024;

/// Limit of a proposed command: 10,000 apps of 1.6 KiB that are applied together.
pub const MAX_COMMAND_BYTES: usize = 16 * 1024 * 1024;

/// Approximate limit of the entries in one append message.
const MAX_APPEND_BYTES: u64 = 1024 * 1024;

/// Unacknowledged append messages to one follower.
const MAX_APPENDS_IN_FLIGHT: usize = 64;

/// Memory limit of proposals that are not committed yet.
const MAX_UNCOMMITTED_BYTES: u64 = 64 * 1024 * 1024;

#[derive(Clone, Debug)]
pub struct Config {
    pub id: MemberId,
    /// The voters with which the group was founded; a later member is not among them. The snapshot and the log have the changes since.
    pub peers: Vec<MemberId>,
    /// Varies the election timeouts between members. Must not change between starts.
    pub seed: u64,
    /// Ticks without a leader before an election. Each term draws a timeout between this value and twice as much.
    pub election_ticks: u32,
    pub heartbeat_ticks: u32,
    /// Applied entries after which [`crate::Actions::snapshot_wanted`] asks for a snapshot.
    pub snapshot_after_entries: u64,
    /// Entries kept before a snapshot, so that a follower that lags a little needs no snapshot.
    pub keep_entries: u64,
}

#[derive(Debug, Error, PartialEq, Eq)]
pub enum ConfigError {
    /// Raft uses zero for "no member".
    #[error("member id 0 is reserved; number the members from 1")]
    ZeroId,
    #[error("member {id} is listed twice; list each member once")]
    Duplicate { id: MemberId },
    /// A follower must tolerate one lost heartbeat.
    #[error(
        "the election timeout ({election_ticks} ticks) must be at least twice the heartbeat interval ({heartbeat_ticks} ticks, at least 1)"
    )]
    Ticks { election_ticks: u32, heartbeat_ticks: u32 },
}

impl Config {
    /// Uses the default timing: with a tick of 50 ms, a heartbeat every 100 ms and an election after 0.5 to 1 s.
    pub fn new(id: MemberId, peers: Vec<MemberId>, seed: u64) -> Self {
        Self {
            id,
            peers,
            seed,
            election_ticks: 10,
            heartbeat_ticks: 2,
            snapshot_after_entries: 10_000,
            keep_entries: 1_000,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        if self.id.0 == 0 || self.peers.iter().any(|peer| peer.0 == 0) {
            return Err(ConfigError::ZeroId);
        }
        let mut sorted = self.peers.clone();
        sorted.sort();
        if let Some(pair) = sorted.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(ConfigError::Duplicate { id: pair[0] });
        }
        let (election_ticks, heartbeat_ticks) = (self.election_ticks, self.heartbeat_ticks);
        if heartbeat_ticks == 0 || election_ticks / 2 < heartbeat_ticks {
            return Err(ConfigError::Ticks { election_ticks, heartbeat_ticks });
        }
        Ok(())
    }

    pub(crate) fn raft(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: self.id.0,
            election_tick: self.election_ticks as usize,
            heartbeat_tick: self.heartbeat_ticks as usize,
            applied,
            max_size_per_msg: MAX_APPEND_BYTES,
            max_inflight_msgs: MAX_APPENDS_IN_FLIGHT,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::default()
        }
    }

    /// Returns the election timeout of a term. It depends only on seed, member and term, so that runs can be repeated; Raft would use the
    /// thread's random source.
    pub(crate) fn election_timeout_ticks(&self, term: u64) -> usize {
        let mixed = mix(mix(mix(self.seed) ^ self.id.0) ^ term);
        (u64::from(self.election_ticks) + mixed % u64::from(self.election_ticks)) as usize
    }
}

/// Hashes a value with the finaliser of splitmix64.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(id: u64, peers: &[u64]) -> Config {
        Config::new(MemberId(id), peers.iter().copied().map(MemberId).collect(), 7)
    }

    #[test]
    fn timeouts_stay_in_range_and_differ_between_members_and_terms() {
        let config_of = |id| config(id, &[1, 2, 3]);
        let draw = |id: u64, term: u64| config_of(id).election_timeout_ticks(term);
        let all: Vec<_> =
            (1..4).flat_map(|id| (0..200).map(move |term| (id, term))).map(|(id, term)| draw(id, term)).collect();
        assert!(all.iter().all(|ticks| (10..20).contains(ticks)));
        for ticks in 10..20 {
            assert!(all.contains(&ticks), "no term has a timeout of {ticks}");
        }
        assert_eq!(draw(1, 5), draw(1, 5));
    }

    #[test]
    fn invalid_configurations_are_rejected() {
        assert_eq!(config(0, &[0]).validate(), Err(ConfigError::ZeroId));
        assert_eq!(config(1, &[1, 2, 2]).validate(), Err(ConfigError::Duplicate { id: MemberId(2) }));
        let too_short = Config { election_ticks: 3, ..config(1, &[1]) };
        assert!(matches!(too_short.validate(), Err(ConfigError::Ticks { .. })));
        assert_eq!(config(1, &[1, 2, 3]).validate(), Ok(()));
    }
}
