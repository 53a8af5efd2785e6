//! What must hold after every step, judged only by inputs and effects.

use std::collections::{BTreeMap, BTreeSet};

use bellows_agent_core::{
    AgentCore, Effect, Fence, Input, Leadership, Lifecycle, OrderAction, Record, ReplicaId, SessionId, Timestamp,
};

use super::STOP_AFTER;

#[derive(Default)]
pub struct Invariants {
    highest_fence: Fence,
    persisted_fence: Fence,
    live_session: Option<(Fence, SessionId)>,
    disconnected_at: Option<Timestamp>,
    ordered_stops: BTreeSet<ReplicaId>,
    persisted_stops: BTreeSet<ReplicaId>,
    persisted_attempts: BTreeSet<(ReplicaId, u32)>,
    /// Attempt and lifecycle of every replica that no leader has acknowledged as ended.
    progress: BTreeMap<ReplicaId, (u32, Lifecycle)>,
}

impl Invariants {
    pub fn known_replicas(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.progress.keys().copied()
    }

    pub fn forget(&mut self, ended: &[ReplicaId]) {
        self.progress.retain(|id, _| !ended.contains(id));
    }

    pub fn note_input(&mut self, now: Timestamp, input: &Input) {
        match input {
            Input::Adopted { last_contact, .. } => {
                (self.live_session, self.disconnected_at) = (None, Some(*last_contact));
            }
            Input::Greeting { leadership: Leadership { fence, .. }, session } if *fence >= self.highest_fence => {
                self.highest_fence = *fence;
                (self.live_session, self.disconnected_at) = (Some((*fence, *session)), None);
            }
            Input::Disconnected { session } if self.live_session.is_some_and(|live| live.1 == *session) => {
                (self.live_session, self.disconnected_at) = (None, Some(now));
            }
            Input::Orders { fence, session, orders, .. } if self.live_session == Some((*fence, *session)) => {
                let stops = orders.iter().filter(|order| {
                    matches!(order.action, OrderAction::Stop { .. } | OrderAction::StopAfterJob { .. })
                });
                self.ordered_stops.extend(stops.map(|order| order.replica));
            }
            _ => {}
        }
    }

    pub fn check_record(&mut self, record: &Record, now: Timestamp) -> Result<(), String> {
        match record {
            Record::Fence(leadership) => self.persisted_fence = leadership.fence,
            Record::Attempt { replica, attempt, .. } => {
                self.persisted_attempts.insert((*replica, *attempt));
            }
            Record::Stop { replica, .. } => {
                let disconnected = self.disconnected_at.is_some_and(|at| at + STOP_AFTER <= now);
                if !self.ordered_stops.contains(replica) && !disconnected {
                    return Err(format!("{replica} is stopped without an order"));
                }
                self.persisted_stops.insert(*replica);
            }
            Record::Forgotten { replica } => {
                self.progress.remove(replica);
            }
            _ => {}
        }
        Ok(())
    }

    pub fn check_launch<'a>(
        &self,
        replica: ReplicaId,
        attempt: u32,
        mut processes: impl Iterator<Item = &'a (ReplicaId, u32)>,
    ) -> Result<(), String> {
        if processes.any(|(id, _)| *id == replica) {
            return Err(format!("{replica} has two runtime actions or processes at a time"));
        }
        match self.persisted_attempts.contains(&(replica, attempt)) {
            true => Ok(()),
            false => Err(format!("{replica}.{attempt} was launched before it was persisted")),
        }
    }

    pub fn check_effect(&self, effect: &Effect) -> Result<(), String> {
        match effect {
            Effect::Hello { fence, .. } if self.persisted_fence < *fence => {
                Err(format!("fence {fence} was announced before it was persisted"))
            }
            Effect::Stop { replica, .. } | Effect::Kill { replica, .. } if !self.persisted_stops.contains(replica) => {
                Err(format!("{replica} is stopped, but the decision was not persisted"))
            }
            _ => Ok(()),
        }
    }

    /// Every order is acknowledged by the report of its step, whatever became of it.
    pub fn check_acknowledged(&self, input: &Input, effects: &[Effect]) -> Result<(), String> {
        let Input::Orders { fence, session, orders, .. } = input else { return Ok(()) };
        if self.live_session != Some((*fence, *session)) {
            return Ok(());
        }
        let last = orders.iter().map(|order| order.sequence).max().unwrap_or_default();
        let acknowledges = |effect: &Effect| match effect {
            Effect::Report { session: to, report, .. } => to == session && report.acknowledged >= last,
            _ => false,
        };
        match effects.iter().any(acknowledges) {
            true => Ok(()),
            false => Err(format!("order {last} of {session} was not acknowledged")),
        }
    }

    pub fn check_inventory(&mut self, core: &AgentCore, now: Timestamp) -> Result<(), String> {
        if core.fence() < self.highest_fence {
            return Err(format!("the fence went back from {} to {}", self.highest_fence, core.fence()));
        }
        let inventory = core.inventory(now);
        for report in &inventory {
            let after = (report.attempt, report.lifecycle);
            let before = self.progress.insert(report.id, after).unwrap_or_default();
            // A scheduled attempt is not in the journal: after a reboot the replica ends with the attempt before it.
            let ended = after.1 == Lifecycle::Ended;
            let went_back = if before.1 == Lifecycle::Ended { after != before } else { after < before && !ended };
            if went_back {
                return Err(format!("{} went back from {before:?} to {after:?}", report.id));
            }
            if report.ready && report.lifecycle != Lifecycle::Running {
                return Err(format!("{} is ready but {:?}", report.id, report.lifecycle));
            }
        }
        match self.progress.keys().find(|id| !inventory.iter().any(|report| report.id == **id)) {
            Some(lost) => Err(format!("{lost} was forgotten before a leader acknowledged its end")),
            None => Ok(()),
        }
    }
}
