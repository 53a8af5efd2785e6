//! Decides which replicas may take a request: the one of its sticky session, those of one revision, or all.

use bellows_types::Permille;

use super::AppBalancer;
use crate::ids::ReplicaId;
use crate::traffic::affinity::{Lane, RequestAffinity, StickySession, weight};
use crate::traffic::backend::Backend;
use crate::traffic::balance::{ChoiceTerms, choose};
use crate::traffic::wake::{WAKE_TIMEOUT, choose_standby};
use crate::units::Timestamp;

impl AppBalancer {
    /// `since` is the request's arrival.
    pub(super) fn lane_of(&self, now: Timestamp, affinity: RequestAffinity, since: Timestamp) -> Lane {
        if affinity.session.is_none() && self.policy.canary_share.is_none() {
            return Lane::Any;
        }
        let paused = self.paused(now);
        let is_usable =
            |backend: &Backend| backend.serves() && !backend.is_unreachable(now) && !paused.contains(&backend.replica);
        // Established sessions would never reach a test replica. The rollout that follows its test moves them all
        // anyway.
        let is_untested = |backend: &&Backend| backend.is_canary && backend.needs_test() && is_usable(backend);
        if affinity.is_sample
            && self.policy.canary_share.is_none()
            && let Some(backend) = self.backends.values().find(is_untested)
        {
            return Lane::Replica(backend.replica);
        }
        match affinity.session {
            None => self.lane_by_share(affinity.draw, is_usable),
            Some(StickySession::Replica(id)) if self.backends.get(&id).is_some_and(is_usable) => Lane::Replica(id),
            Some(session) if now < since + WAKE_TIMEOUT && self.may_lack_route(session, since) => Lane::Unrouted,
            Some(StickySession::Replica(_)) => self.lane_by_share(affinity.draw, is_usable),
            Some(StickySession::Key(key)) => {
                let lane = self.lane_by_share(affinity.draw, is_usable);
                let usable = self.backends_in(lane).filter(|backend| is_usable(backend)).map(|backend| backend.replica);
                usable.max_by_key(|replica| weight(key, *replica)).map_or(lane, Lane::Replica)
            }
        }
    }

    /// Returns an awake replica of the lane that accepts a request.
    pub(super) fn choose(
        &self,
        now: Timestamp,
        lane: Lane,
        limit: Option<u32>,
        tried: &[ReplicaId],
    ) -> Option<ReplicaId> {
        if let Lane::Replica(id) = lane {
            return self.backends.get(&id).is_some_and(|backend| backend.accepts(now, limit)).then_some(id);
        }
        let terms = ChoiceTerms {
            now,
            limit,
            target: self.policy.target,
            slow_start: self.policy.slow_start,
            tried,
            paused: &self.paused(now),
            turn_began: (self.forwarded + 1).saturating_sub(self.backends.len() as u64),
        };
        choose(self.backends_in(lane), &terms)
    }

    pub(super) fn choose_standby(
        &self,
        now: Timestamp,
        lane: Lane,
        limit: Option<u32>,
        tried: &[ReplicaId],
    ) -> Option<ReplicaId> {
        choose_standby(self.backends_in(lane), &self.policy, limit, now, tried)
    }

    fn backends_in(&self, lane: Lane) -> impl Iterator<Item = &Backend> {
        self.backends.values().filter(move |backend| match lane {
            Lane::Any => true,
            Lane::Revision { is_canary } => backend.is_canary == is_canary,
            Lane::Replica(id) => backend.replica == id,
            Lane::Unrouted => false,
        })
    }

    /// Returns the ejected replicas whose next probe is not due.
    fn paused(&self, now: Timestamp) -> Vec<ReplicaId> {
        let mut ejected = self.ejected();
        ejected.retain(|id| self.backends.get(id).is_some_and(|backend| !backend.health.is_probe_due(now)));
        ejected
    }

    /// A request waits for a revision whose first replica is starting, but not for one whose replicas fail.
    fn lane_by_share(&self, draw: u32, is_usable: impl Fn(&Backend) -> bool) -> Lane {
        let Some(share) = self.policy.canary_share else { return Lane::Any };
        // At a share of 100 %, only this shows whether the previous revision would fail too. One at a time does not
        // overload it.
        let is_idle_control = |backend: &Backend| !backend.is_canary && backend.own_requests == 0 && is_usable(backend);
        if self.needs_control && share >= Permille(1_000) && self.backends.values().any(is_idle_control) {
            return Lane::Revision { is_canary: false };
        }
        let is_canary = draw < share.0;
        let drawn = Lane::Revision { is_canary };
        let other = Lane::Revision { is_canary: !is_canary };
        let can_serve = |lane| self.backends_in(lane).any(|backend| backend.standby || is_usable(backend));
        let has_failed = || self.backends_in(drawn).any(|backend| backend.routed && !backend.parked);
        if !can_serve(drawn) && has_failed() && can_serve(other) { other } else { drawn }
    }

    /// The first request for an app makes this node subscribe to its replicas. Another node can also learn of a new
    /// replica sooner.
    fn may_lack_route(&self, session: StickySession, since: Timestamp) -> bool {
        if !self.has_report {
            return self.unreported_since.is_some_and(|first_request| since < first_request + WAKE_TIMEOUT);
        }
        matches!(session, StickySession::Replica(id) if id > self.newest_routed)
    }
}

#[cfg(test)]
mod tests;
