//! Calls that wait until a replica is frozen or thawed. The core refers to each by a number.

use std::collections::BTreeMap;

use bellows_agent_core::{Input, ReplicaId};

use crate::event::FreezeReply;

#[derive(Default)]
pub(crate) struct PendingFreezes {
    last_request: u64,
    replies: BTreeMap<u64, FreezeReply>,
}

impl PendingFreezes {
    /// Registers a call and returns the input for the core.
    pub(crate) fn add(&mut self, replica: ReplicaId, frozen: bool, force: bool, reply: FreezeReply) -> Input {
        self.last_request += 1;
        self.replies.insert(self.last_request, reply);
        Input::Freeze { replica, frozen, force, request: self.last_request }
    }

    pub(crate) fn take(&mut self, request: u64) -> Option<FreezeReply> {
        self.replies.remove(&request)
    }

    /// Answers with an error message. The caller may have disconnected.
    pub(crate) fn reject(&mut self, request: u64, message: String) {
        drop(self.take(request).map(|reply| reply.send(Err(message))));
    }
}
