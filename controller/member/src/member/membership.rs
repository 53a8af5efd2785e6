//! Changes of the group and of its leader.

use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::Member;
use crate::actions::MembershipChange;
use crate::{Entry, MemberId};

impl MembershipChange {
    pub(super) fn to_raft(self) -> ConfChange {
        let (change_type, member) = match self {
            Self::AddLearner(member) => (ConfChangeType::AddLearnerNode, member),
            Self::Promote(member) => (ConfChangeType::AddNode, member),
            Self::Remove(member) => (ConfChangeType::RemoveNode, member),
        };
        ConfChange { change_type, node_id: member.0, ..ConfChange::default() }
    }
}

impl Member {
    /// Returns the next change that leads to these members, each with whether it votes.
    pub fn change_towards(&self, wanted: impl IntoIterator<Item = (u64, bool)>) -> Option<MembershipChange> {
        let current = self.node.store().members();
        let mut unwanted = [&current.voters[..], &current.learners[..]].concat();
        for (id, votes) in wanted {
            if !unwanted.contains(&id) {
                return Some(MembershipChange::AddLearner(MemberId(id)));
            }
            if votes && current.learners.contains(&id) {
                return Some(MembershipChange::Promote(MemberId(id)));
            }
            unwanted.retain(|other| *other != id);
        }
        unwanted.into_iter().min().map(|id| MembershipChange::Remove(MemberId(id)))
    }

    /// Makes another voter the leader as soon as it has the whole log. Proposals are rejected meanwhile.
    pub fn transfer_leadership(&mut self, to: MemberId) {
        self.node.transfer_leader(to.0);
        self.fix_election_timeout();
    }

    /// Records that the transport is still sending a snapshot, so that it does not count as lost.
    pub fn snapshot_under_way(&mut self, to: MemberId) {
        self.snapshots_sent.entry(to).and_modify(|sent| *sent = self.tick);
    }

    pub(super) fn apply_membership_change(&mut self, entry: &Entry) {
        let change = ConfChange::parse_from_bytes(&entry.data).expect("a member has encoded it");
        let members = self.node.apply_conf_change(&change).expect("a leader never removes the last voter");
        self.node.mut_store().set_members(members);
        self.members_changed_at = entry.index;
    }

    pub(super) fn check_snapshot_members(&mut self) {
        let log = self.node.store();
        let mut members = log.members().voters.iter().chain(&log.members().learners);
        self.snapshot_outdated = log.snapshot_index() > 0 && members.any(|member| !log.snapshot_has(*member));
    }
}
