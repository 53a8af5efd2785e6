//! Carries out what the Raft member returns.

use bellows_core::ids::LogIndex;
use bellows_core::input::Input;
use bellows_member::{Actions, Committed, Restore, Role};
use prost::Message as _;
use tonic::Status;

use super::ControllerError;
use super::message::{Reply, TaskOrder};
use super::run::Driver;
use crate::convert::{decode_command, decode_model, model_to_log};

impl Driver {
    pub(super) fn carry_out(&mut self, actions: Actions) -> Result<(), ControllerError> {
        for message in actions.messages {
            if !self.peers.send(message) {
                self.metrics.messages_dropped.inc();
            }
        }
        if let Some(batch) = actions.persist {
            self.writer.write(batch);
        }
        if let Some(restore) = actions.restore {
            self.restore(restore)?;
        }
        for committed in actions.committed {
            self.apply(&committed)?;
        }
        let confirmed = self.reads.partition_point(|(number, _)| Some(*number) <= actions.confirmed_read);
        self.reads.drain(..confirmed).for_each(|(_, reply)| drop(reply.send(Ok(()))));
        if let Some(role) = actions.role {
            self.change_role(role);
        }
        if actions.snapshot_wanted {
            self.take_snapshot();
        }
        Ok(())
    }

    pub(super) fn confirm_leadership(&mut self, reply: Reply<()>) {
        if let Err(status) = super::queries::require_leader(&self.core) {
            return drop(reply.send(Err(status)));
        }
        self.last_token += 1;
        self.reads.push_back((self.last_token, reply));
        self.member.confirm_read(self.last_token);
    }

    fn restore(&mut self, restore: Restore) -> Result<(), ControllerError> {
        let index = restore.index;
        let model = decode_model(&restore.model).map_err(|reason| ControllerError::Snapshot { index, reason })?;
        self.input(Input::Restored { index: LogIndex(index), model: Box::new(model) });
        Ok(())
    }

    fn apply(&mut self, committed: &Committed) -> Result<(), ControllerError> {
        let index = committed.index;
        let command = decode_command(&committed.command).map_err(|reason| ControllerError::Entry { index, reason })?;
        let claim = self.proposals.claim(committed);
        if let Some(token) = claim.lost {
            let why = "another leader's change took its place in the log; retry".to_owned();
            self.input(Input::ProposalDropped { token, why });
        }
        self.input(Input::Committed { index: LogIndex(index), token: claim.own, command });
        Ok(())
    }

    fn change_role(&mut self, role: Role) {
        self.step_down();
        match role {
            Role::Leader { term } => {
                self.history.begin_term(term);
                tracing::info!(term, "this controller leads");
                self.input(Input::BecameLeader { term });
                self.quorum = self.member.quorum_heard();
                self.input(Input::Quorum { heard: self.quorum });
            }
            Role::Follower { leader: Some(leader) } => tracing::info!(%leader, "this controller follows"),
            Role::Follower { leader: None } => {}
        }
    }

    fn step_down(&mut self) {
        self.group_proposed_at = 0;
        self.state_size = Default::default();
        self.order_task(TaskOrder::CancelAll);
        for (_, reply) in self.reads.drain(..) {
            drop(reply.send(Err(Status::unavailable("this controller has just lost its leadership; retry"))));
        }
        for token in self.proposals.take_all() {
            let why = "this controller lost its leadership before the change was committed; check whether it took effect before you retry";
            self.input(Input::ProposalDropped { token, why: why.to_owned() });
        }
        for (_, session) in self.sessions.ids() {
            let reason = "this controller no longer leads; connect to another".to_owned();
            self.sessions.close(session, reason, true, self.core.model());
        }
        self.input(Input::SteppedDown);
    }

    fn take_snapshot(&mut self) {
        let model = model_to_log(self.core.model()).encode_to_vec();
        if let Err(error) = self.member.compact(self.core.applied().0, model) {
            tracing::warn!(%error, "the Raft log was not compacted");
        }
    }

    pub(super) fn update_quorum(&mut self) {
        let heard = self.member.quorum_heard();
        if heard != self.quorum {
            self.quorum = heard;
            self.input(Input::Quorum { heard });
        }
    }
}
