//! Replaces controllers that are lost with their disks, by the rules of the live controller: join as a learner, vote, remove the old one.

use std::collections::VecDeque;

use bellows_core::model::command::{Change, Command};
use bellows_core::model::group::{GroupState, MemberRecord, MemberToken, ObservedMember};
use bellows_member::{MemberId, MemoryLog};
use bellows_types::Timestamp;
use bellows_types::feature_level;

use super::event::{ControllerIndex, SimulationEvent};
use super::simulation::{CONTROLLERS, Simulation};

const NEW_SERVER_AFTER_MS: u64 = 500;

impl Simulation {
    /// Does nothing while an earlier replacement is unfinished: a group of three survives one loss at a time.
    pub(crate) fn replace_controller(&mut self, index: ControllerIndex) {
        let mut voters: Vec<_> = self.controllers.iter().map(|controller| (controller.id.0, true)).collect();
        voters.sort();
        let is_settled = |other: usize| {
            let controller = &self.controllers[other];
            controller.up()
                && self.is_latest_by_clock(controller.core.model())
                && controller.disk.unsynced() == 0
                && self.group_at(other).votes().eq(voters.iter().copied())
        };
        if !(0..CONTROLLERS).all(is_settled) {
            return;
        }
        let id = MemberId(self.group_at(index).last_member + 1);
        self.event_log.note(self.now, "controller is replaced", index as u64, id.0);
        self.counts.count("controllers lost with their disks");
        self.crash_controller(index);
        (self.controllers[index].id, self.controllers[index].disk) = (id, MemoryLog::new());
        self.schedule_in(NEW_SERVER_AFTER_MS, SimulationEvent::ControllerStart { controller: index });
    }

    /// Lets a leader propose the next step of a replacement.
    pub(crate) fn change_members(&mut self, index: ControllerIndex) {
        let leader = &self.controllers[index];
        let Some(member) = leader.member.as_ref().filter(|_| leader.leading_term.is_some()) else { return };
        let (mut group, at) = (self.group_at(index), leader.core.now());
        let exists = |id: &u64| self.controllers.iter().any(|controller| controller.id.0 == *id);
        let Some(lost) = group.members.keys().copied().find(|id| !exists(id)) else { return };
        let step = if group.members.len() == CONTROLLERS {
            let token = MemberToken { expires: Timestamp(u64::MAX), replaces: Some(lost), used_by: None };
            let added = group.add_token(String::new(), token, at);
            added
                .and_then(|()| group.join("", format!("after m{lost}"), String::new(), at))
                .map(|_| Some("joined".to_owned()))
        } else {
            let answering = member.behind().into_iter().chain([(leader.id, 0)]).filter(|(id, _)| exists(&id.0));
            let observe = |behind| ObservedMember {
                address: String::new(),
                dashboard_port: None,
                feature_level: feature_level::LATEST,
                caught_up: behind == 0,
            };
            group.advance(leader.id.0, &answering.map(|(id, behind)| (id.0, observe(behind))).collect())
        };
        let Ok(Some(description)) = step else { return };
        if group.is_removed(lost) {
            self.counts.count("removals of replaced controllers proposed");
        }
        group.version += 1;
        let change = Change::SetGroup { group: Box::new(group), description };
        self.propose(
            index,
            None,
            Command { at, by: "leader".to_owned(), key: String::new(), change },
            &mut VecDeque::new(),
        );
    }

    /// Simulated clusters are founded with three voters.
    fn group_at(&self, index: ControllerIndex) -> GroupState {
        let mut group = self.controllers[index].core.model().group.clone();
        if group.version == 0 {
            (group.last_member, group.feature_level) = (CONTROLLERS as u64, feature_level::LATEST);
            group.members =
                (1..=group.last_member).map(|id| (id, MemberRecord { voter: true, ..Default::default() })).collect();
        }
        group
    }
}
