//! The controllers of a cluster, their common settings, and the rules for changing them.
//!
//! Each change replaces the whole [`GroupState`], and adds, promotes or removes at most one member.

use std::collections::BTreeMap;

use bellows_types::Timestamp;
use bellows_types::feature_level;
use serde::{Deserialize, Serialize};

use super::permitted::PermittedOptions;

/// Seven voters and two replacements. Each further one only slows down changes.
const MAX_MEMBERS: usize = 9;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupState {
    /// Counts the changes. 0: the founder is alone, and only the feature level is stored.
    pub version: u64,
    /// The highest member id given out. Ids are never used again.
    pub last_member: u64,
    pub members: BTreeMap<u64, MemberRecord>,
    /// By the hash of their secret.
    pub tokens: BTreeMap<String, MemberToken>,
    /// The highest level that all members and connected agents have offered at the same time. 0 before that.
    pub feature_level: u32,
    pub permitted: PermittedOptions,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// SHA-256 of its public key.
    pub key: String,
    /// `HOST:PORT`.
    pub address: String,
    pub voter: bool,
    /// The member that is removed when this one votes.
    pub replaces: Option<u64>,
    /// Stored so that tenants cannot take it while the member is down.
    #[serde(default)]
    pub dashboard_port: Option<u16>,
}

impl MemberRecord {
    pub fn uses_port(&self, port: u16) -> bool {
        port_of(&self.address) == Some(port) || self.dashboard_port == Some(port)
    }
}

/// Takes `HOST:PORT`, or a URL without a path.
pub fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberToken {
    pub expires: Timestamp,
    pub replaces: Option<u64>,
    pub used_by: Option<u64>,
}

/// A member that answers the leader.
#[derive(Clone, Debug)]
pub struct ObservedMember {
    pub address: String,
    pub dashboard_port: Option<u16>,
    pub feature_level: u32,
    /// It has the log and the loaded images.
    pub caught_up: bool,
}

pub type ObservedMembers = BTreeMap<u64, ObservedMember>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    #[error("the token is wrong, has expired, or is one for agents; create one with `bellows token --controller`")]
    UnknownToken,
    #[error("controller m{0} has already joined with this token; create another one with `bellows token --controller`")]
    TokenUsed(u64),
    #[error("controller m{0} has the same key; start the new controller with an empty state directory")]
    SameKey(u64),
    #[error("the cluster has {MAX_MEMBERS} controllers, which is the limit; remove one with `bellows member remove`")]
    TooMany,
    #[error("there is no controller m{0}; `bellows member ls` lists them")]
    UnknownMember(u64),
    #[error("m{0} is the last voting controller; add another controller first, or use `bellows member replace m{0}`")]
    LastVoter(u64),
    #[error(
        "without m{member}, only {reachable} of {voters} voting controllers would answer, which is no quorum; start or remove the unreachable controllers first (`bellows member ls`)"
    )]
    QuorumLost { member: u64, reachable: usize, voters: usize },
    #[error("m{0} is the leader and hands over first; retry in a moment")]
    IsLeader(u64),
    #[error(
        "the cluster uses feature level {used}, but this controller offers only {offered}; run the version of the other controllers, without --feature-level"
    )]
    FeatureLevel { used: u32, offered: u32 },
}

impl GroupState {
    pub fn is_removed(&self, member: u64) -> bool {
        member <= self.last_member && !self.members.contains_key(&member)
    }

    /// Returns each member with whether it votes.
    pub fn votes(&self) -> impl Iterator<Item = (u64, bool)> {
        self.members.iter().map(|(id, member)| (*id, member.voter))
    }

    /// Returns the level whose data may be stored. This version writes no lower one than the previous release's.
    pub fn level_in_use(&self) -> u32 {
        self.feature_level.max(feature_level::PREVIOUS)
    }

    /// Returns whether the log may have what the previous release cannot read.
    pub fn stores_new_data(&self) -> bool {
        self.feature_level > feature_level::PREVIOUS
    }

    pub fn check_feature_level(&self, offered: u32) -> Result<(), GroupError> {
        if offered < self.feature_level {
            Err(GroupError::FeatureLevel { used: self.feature_level, offered })
        } else {
            Ok(())
        }
    }

    pub fn add_token(&mut self, hash: String, token: MemberToken, now: Timestamp) -> Result<(), GroupError> {
        if let Some(unknown) = token.replaces.filter(|member| !self.members.contains_key(member)) {
            return Err(GroupError::UnknownMember(unknown));
        }
        self.tokens.retain(|_, token| token.expires > now);
        self.tokens.insert(hash, token);
        Ok(())
    }

    /// Adds a learner and returns its id. A learner may repeat its request, because the response can get lost.
    pub fn join(&mut self, hash: &str, key: String, address: String, now: Timestamp) -> Result<u64, GroupError> {
        let token = self.tokens.get_mut(hash).filter(|token| token.expires > now).ok_or(GroupError::UnknownToken)?;
        match (token.used_by, self.members.iter().find(|(_, member)| member.key == key)) {
            (Some(user), Some((id, member))) if user == *id && !member.voter => return Ok(user),
            (Some(user), _) => return Err(GroupError::TokenUsed(user)),
            (None, Some((id, _))) => return Err(GroupError::SameKey(*id)),
            (None, None) if self.members.len() >= MAX_MEMBERS => return Err(GroupError::TooMany),
            (None, None) => {}
        }
        self.last_member += 1;
        token.used_by = Some(self.last_member);
        let learner = MemberRecord { key, address, replaces: token.replaces, ..MemberRecord::default() };
        self.members.insert(self.last_member, learner);
        Ok(self.last_member)
    }

    /// Removes a member unless the others would have no quorum. Removing it again changes nothing.
    pub fn remove(&mut self, member: u64, leader: u64, observed: &ObservedMembers) -> Result<(), GroupError> {
        let voters: Vec<u64> = self.votes().filter(|(id, votes)| *votes && *id != member).map(|(id, _)| id).collect();
        let reachable = voters.iter().filter(|id| observed.contains_key(id)).count();
        match voters.len() {
            _ if member == 0 || member > self.last_member => Err(GroupError::UnknownMember(member)),
            0 => Err(GroupError::LastVoter(member)),
            voters if reachable * 2 <= voters => Err(GroupError::QuorumLost { member, reachable, voters }),
            _ if member == leader => Err(GroupError::IsLeader(member)),
            _ => {
                self.members.remove(&member);
                Ok(())
            }
        }
    }

    /// Makes the next change that needs no operator, and describes it.
    pub fn advance(&mut self, leader: u64, observed: &ObservedMembers) -> Result<Option<String>, GroupError> {
        for (id, member) in &mut self.members {
            let Some(seen) = observed.get(id) else { continue };
            if member.address != seen.address {
                member.address.clone_from(&seen.address);
                return Ok(Some(format!("controller m{id} has moved to {}", member.address)));
            }
            if let Some(port) = seen.dashboard_port.filter(|port| member.dashboard_port != Some(*port)) {
                member.dashboard_port = Some(port);
                return Ok(Some(format!("controller m{id} has its dashboard on port {port}")));
            }
            if !member.voter && seen.caught_up {
                member.voter = true;
                return Ok(Some(format!("controller m{id} has caught up and votes")));
            }
        }
        let mut replaced = self.members.values().filter(|member| member.voter).filter_map(|member| member.replaces);
        if let Some(id) = replaced.find(|id| self.members.contains_key(id)) {
            return self.remove(id, leader, observed).map(|()| Some(format!("controller m{id} is replaced")));
        }
        Ok(None)
    }

    /// Returns the lowest level of the members. One that does not answer offers none.
    pub fn offered_level(&self, observed: &ObservedMembers) -> u32 {
        self.members.keys().map(|id| observed.get(id).map_or(0, |seen| seen.feature_level)).min().unwrap_or(0)
    }
}
