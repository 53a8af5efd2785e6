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

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoomOfOthers {
    listed: Vec<KeptRoom>,
    /// Set when the session that has carried the list ends.
    listed_until: Option<Timestamp>,
    /// Replicas that have just ended: their app, their reservation, and until when it still counts.
    ended: Vec<(AppId, Resources, Timestamp)>,
}

impl RoomOfOthers {
    pub(crate) fn replace_list(&mut self, listed: Vec<KeptRoom>) {
        (self.listed, self.listed_until) = (listed, None);
    }

    pub(crate) fn session_ended(&mut self, now: Timestamp) {
        self.listed_until.get_or_insert(now + KEPT_AFTER_SESSION);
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
        for (other, size, _) in self.kept.ended.iter().filter(|(other, _, until)| *other != app && now < *until) {
            *lacking.entry(*other).or_default() += *size;
        }
        let listed = self.kept.listed.iter().filter(|_| self.kept.listed_until.is_none_or(|until| now < until));
        for kept in listed.filter(|kept| kept.app != app && !kept.open_to.contains(&app)) {
            let own = |one: &ManagedReplica| if one.app == kept.app { one.occupied() } else { Resources::default() };
            let most = lacking.entry(kept.app).or_default();
            *most = (kept.total - self.sum(own)).max(*most);
        }
        lacking.into_values().fold(Resources::default(), |sum, room| sum + room)
    }

    /// As [`Self::kept_for_others`], for the app of a replica.
    pub(crate) fn kept_beside(&self, now: Timestamp, id: ReplicaId) -> Resources {
        self.replicas.get(&id).map(|replica| self.kept_for_others(now, replica.app)).unwrap_or_default()
    }
}
