//! Carries out what the Raft member returns.

use bellows_core::ids::LogIndex;
use bellows_core::input::Input;
use bellows_member::{Actions, Committed, Member, Restore, Role};
use prost::Message as _;
use tonic::Status;

use super::message::{Reply, TaskOrder};
use super::run::Driver;
use crate::convert::{decode_command, decode_model, model_to_log};
use crate::error::ControllerError;

impl Driver {
    /// Carries out what Raft has decided since the last call.
    pub(super) fn follow_raft(&mut self) -> Result<(), ControllerError> {
        let (output, status) = self.consensus.take_output();
        self.raft = status;
        let mut wants_snapshot = false;
        for actions in output {
            wants_snapshot |= actions.snapshot_wanted;
            self.carry_out(actions)?;
        }
        if wants_snapshot {
            self.take_snapshot();
        }
        if self.has_quorum() != self.quorum {
            self.update_quorum();
        }
        Ok(())
    }

    fn carry_out(&mut self, actions: Actions) -> Result<(), ControllerError> {
        if let Some(restore) = actions.restore {
            self.restore(restore)?;
        }
        for committed in actions.committed {
            self.apply(&committed)?;
            self.consensus.note_core_progress();
        }
        let confirmed = self.reads.partition_point(|(number, _)| Some(*number) <= actions.confirmed_read);
        self.reads.drain(..confirmed).for_each(|(_, reply)| drop(reply.send(Ok(()))));
        if let Some(role) = actions.role {
            self.change_role(role);
        }
        Ok(())
    }

    pub(super) fn confirm_leadership(&mut self, reply: Reply<()>) {
        if let Err(status) = super::queries::require_leader(&self.core) {
            return drop(reply.send(Err(status)));
        }
        self.last_token += 1;
        self.reads.push_back((self.last_token, reply));
        let number = self.last_token;
        self.call_member(|member| member.confirm_read(number));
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
                self.update_quorum();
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
        let index = self.core.applied().0;
        if let Err(error) = self.call_member(|member| member.compact(index, model)) {
            tracing::warn!(%error, "the Raft log was not compacted");
        }
    }

    /// Raft's thread takes up what the call causes at the end of this iteration.
    pub(super) fn call_member<T>(&mut self, call: impl FnOnce(&mut Member) -> T) -> T {
        self.has_called_member = true;
        self.consensus.with_member(call)
    }

    /// Returns the role that the core's decisions assume. Raft may be ahead of it, even in a later leadership.
    pub(super) fn assumed_role(&self) -> Option<Role> {
        self.core.state().map(|state| Role::Leader { term: state.fence.term })
    }

    fn has_quorum(&self) -> bool {
        self.raft.quorum_heard && Some(self.raft.role) == self.assumed_role()
    }

    fn update_quorum(&mut self) {
        self.quorum = self.has_quorum();
        self.input(Input::Quorum { heard: self.quorum });
    }
}
