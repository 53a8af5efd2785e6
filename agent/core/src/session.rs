//! The fence and the sessions with leaders.

use bellows_types::app::DisconnectPolicy;
use std::collections::BTreeSet;

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::{Fence, Leadership, OrderSequence, ReplicaId, SessionId, SpecDigest};
use crate::journal::Record;
use crate::units::Timestamp;

/// A live connection to a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderSession {
    pub(crate) fence: Fence,
    pub(crate) id: SessionId,
    /// The highest order sequence taken in.
    pub(crate) acknowledged: OrderSequence,
    pub(crate) allowances_version: u64,
}

impl AgentCore {
    pub(crate) fn greeted(&mut self, now: Timestamp, leadership: Leadership, session: SessionId) {
        let fence = leadership.fence;
        if fence < self.fence() || leadership.conflicts_with(&self.leadership) {
            let message = format!(
                "rejected a controller with fence {fence}, because this agent has obeyed another one with fence {}: it is no longer the \
                 leader, or its state is older than the cluster",
                self.fence()
            );
            return self.effects.push(Effect::CloseSession { session, message });
        }
        let is_older = |live: LeaderSession| live.fence == fence && live.id >= session;
        if !self.session.is_some_and(is_older) {
            self.begin_session(now, leadership, session);
        }
    }

    fn begin_session(&mut self, now: Timestamp, leadership: Leadership, session: SessionId) {
        let fence = leadership.fence;
        if leadership > self.leadership {
            self.persist(Record::Fence(leadership));
            self.leadership = leadership;
        }
        self.session =
            Some(LeaderSession { fence, id: session, acknowledged: OrderSequence(0), allowances_version: 0 });
        self.disconnected_since = None;
        for replica in self.replicas.values_mut() {
            replica.desired.stop_if_idle = None;
        }
        self.unreported.clear();
        self.rejected.clear();
        self.acknowledge = false;
        let (inventory, remembered) = (self.inventory(now), self.remembered.iter().cloned().collect());
        let allowances = self.demand.allowances.values().cloned().collect();
        let bookings = self.bookings.clone();
        self.effects.push(Effect::Hello { fence, session, inventory, remembered, allowances, bookings });
        self.drop_unused_specs();
        self.restart_demand_reports();
    }

    /// Keeps only the specs of known replicas and of allowances: a new session carries each spec again.
    fn drop_unused_specs(&mut self) {
        let allowed = self.demand.allowances.values().map(|allowance| allowance.digest);
        let used: BTreeSet<SpecDigest> = self.replicas.values().map(|replica| replica.digest).chain(allowed).collect();
        let unused: Vec<SpecDigest> = self.specs.keys().filter(|digest| !used.contains(digest)).copied().collect();
        self.specs.retain(|digest, _| used.contains(digest));
        self.effects.extend(unused.into_iter().map(|digest| Effect::DropSpec { digest }));
    }

    pub(crate) fn disconnected(&mut self, now: Timestamp, session: SessionId) {
        if self.session() == Some(session) {
            self.begin_disconnected(now);
        }
    }

    /// Starts the timers of replicas that stop without a controller. Conditional stops end with their session.
    pub(crate) fn begin_disconnected(&mut self, since: Timestamp) {
        self.session = None;
        self.disconnected_since = Some(since);
        for replica in self.replicas.values_mut() {
            replica.desired.stop_if_idle = None;
            if let (true, DisconnectPolicy::StopAfter(delay)) = (replica.is_live(), replica.spec.on_disconnect) {
                self.timers.insert((since + delay, replica.id));
            }
        }
    }

    pub(crate) fn acknowledged(&mut self, now: Timestamp, session: SessionId, ended: Vec<ReplicaId>) {
        if self.session() != Some(session) {
            return;
        }
        for id in ended {
            if self.replicas.get(&id).is_some_and(|replica| !replica.is_live()) {
                self.forget(now, id);
            }
        }
    }

    /// Removes an acknowledged replica. Only its report is kept.
    fn forget(&mut self, now: Timestamp, id: ReplicaId) {
        let Some(replica) = self.replicas.remove(&id) else { return };
        self.unreported.remove(&id);
        self.remember(replica.report(now));
        self.persist(Record::Forgotten { replica: id });
        self.effects.extend(replica.observed.keeps_files.then_some(Effect::DeleteFiles { replica: id }));
        let last = replica.observed.attempt;
        for attempt in last.saturating_sub(1).max(1)..=last {
            self.effects.push(Effect::Forget { replica: id, attempt });
        }
    }
}
