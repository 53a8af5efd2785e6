//! Room that wakes and allowances must leave to other apps. The leader counts it for its own orders.

use std::collections::BTreeMap;

use bellows_types::KeptRoom;
use bellows_types::reason::ROOM;

use crate::core::AgentCore;
use crate::ids::{AppId, ReplicaId};
use crate::replica::ManagedReplica;
use crate::units::{Millis, Resources, Timestamp};

/// Within this time the leader learns that a replica has ended, and replaces it or keeps its room.
const LEADER_REACTS_WITHIN: Millis = Millis(1_000);
/// A new leader sends its own list within this time, if it keeps any room.
const KEPT_AFTER_SESSION: Millis = Millis(10_000);
/// After a restart of the agent, wakes wait for the leader's list for at most this long.
const WAIT_FOR_LIST: Millis = Millis(2_000);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoomOfOthers {
    /// Each with the time when it expires, once the leader has released it or its session has ended.
    listed: Vec<(KeptRoom, Option<Timestamp>)>,
    /// Replicas that have just ended: their app, their reservation, and until when it still counts.
    ended: Vec<(AppId, Resources, Timestamp)>,
    unknown_until: Timestamp,
}

impl RoomOfOthers {
    pub(crate) fn agent_restarted(&mut self, now: Timestamp) {
        self.unknown_until = now + WAIT_FOR_LIST;
    }

    pub(crate) fn is_unknown(&self, now: Timestamp) -> bool {
        now < self.unknown_until
    }

    /// The leader releases room when it orders the replica for it, and that order can arrive after the list.
    pub(crate) fn replace_list(&mut self, now: Timestamp, listed: Vec<KeptRoom>) {
        self.listed.retain(|(old, until)| {
            until.is_none_or(|until| now < until) && listed.iter().all(|new| new.app != old.app)
        });
        self.unknown_until = now;
        self.expire_at(now + LEADER_REACTS_WITHIN);
        self.listed.extend(listed.into_iter().map(|kept| (kept, None)));
    }

    pub(crate) fn session_ended(&mut self, now: Timestamp) {
        self.expire_at(now + KEPT_AFTER_SESSION);
    }

    fn expire_at(&mut self, latest: Timestamp) {
        self.listed.iter_mut().for_each(|(_, until)| *until = Some(until.map_or(latest, |until| until.min(latest))));
    }

    fn listed(&self, now: Timestamp) -> impl Iterator<Item = &KeptRoom> {
        self.listed.iter().filter(move |(_, until)| until.is_none_or(|until| now < until)).map(|(kept, _)| kept)
    }

    fn ended(&self, now: Timestamp) -> impl Iterator<Item = (AppId, Resources)> {
        self.ended.iter().filter(move |(.., until)| now < *until).map(|(app, size, _)| (*app, *size))
    }

    pub(crate) fn replica_created(&mut self, app: AppId) {
        if let Some(at) = self.ended.iter().position(|(other, ..)| *other == app) {
            self.ended.remove(at);
        }
    }
}

impl AgentCore {
    /// Call it before the replica ends. Otherwise a wake that waits would have its room before the leader knows that it is free.
    pub(crate) fn keep_room_of(&mut self, now: Timestamp, id: ReplicaId, reason_code: &str) {
        self.kept.ended.retain(|(.., until)| now < *until);
        let replica = self.replicas.get(&id).filter(|replica| !replica.is_standby() && reason_code != ROOM);
        self.kept.ended.extend(replica.map(|one| (one.app, one.spec.resources, now + LEADER_REACTS_WITHIN)));
    }

    /// Returns the room that `app` must leave to others, beyond what their replicas take.
    pub(crate) fn kept_for_others(&self, now: Timestamp, app: AppId) -> Resources {
        let mut lacking = BTreeMap::<AppId, Resources>::new();
        for (other, size) in self.kept.ended(now).filter(|(other, _)| *other != app) {
            *lacking.entry(other).or_default() += size;
        }
        for kept in self.kept.listed(now).filter(|kept| kept.app != app && !kept.open_to.contains(&app)) {
            let own = |one: &ManagedReplica| if one.app == kept.app { one.occupied() } else { Resources::default() };
            let most = lacking.entry(kept.app).or_default();
            *most = (kept.total - self.sum(own)).max(*most);
        }
        lacking.into_values().fold(Resources::default(), |sum, room| sum + room)
    }

    /// Returns what waiting wakes claim, if room is kept for `app`. They do not get that room, so they must not keep its start out.
    pub(crate) fn claims_that_yield_to(&self, now: Timestamp, app: AppId) -> Resources {
        let is_kept =
            self.kept.listed(now).any(|kept| kept.app == app) || self.kept.ended(now).any(|(other, _)| other == app);
        let claim = |one: &ManagedReplica| {
            if one.app != app && one.waits_for_room() { one.claimed() - one.occupied() } else { Resources::default() }
        };
        if is_kept && !self.pending_wakes.is_empty() { self.sum(claim) } else { Resources::default() }
    }

    /// As [`Self::kept_for_others`], for the app of a replica.
    pub(crate) fn kept_beside(&self, now: Timestamp, id: ReplicaId) -> Resources {
        self.replicas.get(&id).map(|replica| self.kept_for_others(now, replica.app)).unwrap_or_default()
    }
}
