//! Room that wakes and allowances must leave to other apps. The leader counts it for its own orders. Its last list holds while there is no leader.

use std::collections::BTreeMap;

use bellows_types::KeptRoom;
use bellows_types::reason::{ROOM, SCALE_DOWN};

use crate::core::AgentCore;
use crate::ids::{AppId, ReplicaId};
use crate::replica::{ManagedReplica, Phase};
use crate::units::{Millis, Resources, Timestamp};

/// The reason for a stop by `when_cut_off`.
pub(crate) const CUT_OFF: &str = "cut_off";
/// The leader's order for a replica arrives within this time after it has released the room, or after the previous one has ended.
const ORDER_FOLLOWS_WITHIN: Millis = Millis(1_000);
/// The agent waits this long for the list of a new session. A leader that keeps no room sends none.
const WAIT_FOR_LIST: Millis = Millis(2_000);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoomOfOthers {
    /// Each with the time when it expires, once the leader has released it or another session has begun.
    listed: Vec<(KeptRoom, Option<Timestamp>)>,
    ended: BTreeMap<ReplicaId, RoomOfEnded>,
    unknown_until: Timestamp,
}

/// The room of a replica that has ended, and that the leader may replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RoomOfEnded {
    app: AppId,
    size: Resources,
    /// `None` until the next session begins.
    until: Option<Timestamp>,
}

impl RoomOfEnded {
    fn is_kept(&self, now: Timestamp) -> bool {
        self.until.is_none_or(|until| now < until)
    }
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
        self.expire_at(now + ORDER_FOLLOWS_WITHIN);
        self.listed.extend(listed.into_iter().map(|kept| (kept, None)));
    }

    pub(crate) fn session_began(&mut self, now: Timestamp) {
        self.expire_at(now + WAIT_FOR_LIST);
        self.ended.values_mut().for_each(|room| room.until = room.until.or(Some(now + WAIT_FOR_LIST)));
    }

    fn expire_at(&mut self, latest: Timestamp) {
        self.listed.iter_mut().for_each(|(_, until)| *until = Some(until.map_or(latest, |until| until.min(latest))));
    }

    fn listed(&self, now: Timestamp) -> impl Iterator<Item = &KeptRoom> {
        self.listed.iter().filter(move |(_, until)| until.is_none_or(|until| now < until)).map(|(kept, _)| kept)
    }

    fn ended(&self, now: Timestamp) -> impl Iterator<Item = (AppId, Resources)> {
        self.ended.values().filter(move |room| room.is_kept(now)).map(|room| (room.app, room.size))
    }

    pub(crate) fn replica_created(&mut self, now: Timestamp, app: AppId) {
        self.forget_expired(now);
        if let Some(id) = self.ended.iter().find(|(_, room)| room.app == app).map(|(id, _)| *id) {
            self.ended.remove(&id);
        }
    }

    fn forget_expired(&mut self, now: Timestamp) {
        self.ended.retain(|_, room| room.is_kept(now));
    }
}

impl AgentCore {
    /// Call it before the replica ends. Otherwise a wake that waits would have its room before the leader knows that it is free.
    pub(crate) fn keep_room_of(&mut self, now: Timestamp, id: ReplicaId, reason_code: &str) {
        self.kept.forget_expired(now);
        let is_replaced = ![ROOM, SCALE_DOWN].contains(&reason_code);
        if let Some(replica) = self.replicas.get(&id).filter(|replica| is_replaced && !replica.is_standby()) {
            // An app with a volume can start nowhere else, and only a leader can replace what the agent has ended by itself.
            let is_ordered = replica.desired.stop.is_some() && reason_code != CUT_OFF;
            let waits_for_leader = replica.spec.has_volumes && !is_ordered && self.session.is_none();
            let until = (!waits_for_leader).then_some(now + ORDER_FOLLOWS_WITHIN);
            self.kept.ended.insert(id, RoomOfEnded { app: replica.app, size: replica.spec.resources, until });
        }
    }

    /// Call it after a restart. No leader may have heard of these ends.
    pub(crate) fn keep_room_of_ended_with_volumes(&mut self, now: Timestamp) {
        let ended = |replica: &ManagedReplica| match &replica.observed.phase {
            Phase::Ended(end) if replica.spec.has_volumes => Some((replica.id, end.reason.code.clone())),
            _ => None,
        };
        for (id, reason_code) in self.replicas.values().filter_map(ended).collect::<Vec<_>>() {
            self.keep_room_of(now, id, &reason_code);
        }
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
