//! Shows the members to operators and agents.

use std::sync::Arc;

use bellows_proto::member::MemberStatus;
use bellows_proto::node::MemberAddresses;
use bellows_proto::operator::{ListMembersResponse, Member};
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::GroupService;
use crate::status::ResponseStream;

/// More than the age of a member's status.
const MAX_CLOCK_DIFFERENCE_S: u64 = 5;

impl GroupService {
    pub(crate) async fn list(&self) -> Result<ListMembersResponse, Status> {
        let (group, own, mut reachable) = (self.current().await?, self.peers.own(), self.peers.reachable());
        let leader = self.driver.leader().borrow().map(|leader| leader.id);
        let feature_level = group.level_in_use();
        let members = group.members.into_iter().map(|(id, member)| {
            let role = match member.voter {
                _ if leader == Some(id) => "leader",
                true => "follower",
                false => "learner",
            };
            let listed = Member { id, address: member.address, role: role.to_owned(), ..Member::default() };
            match reachable.remove(&id) {
                None => Member { problems: vec![no_answer(id, leader.is_some())], ..listed },
                Some(status) => Member {
                    reachable: true,
                    problems: problems(&status, &own),
                    behind: own.applied.saturating_sub(status.applied),
                    version: status.version,
                    feature_level: status.feature_level,
                    dashboard: status.dashboard,
                    ..listed
                },
            }
        });
        Ok(ListMembersResponse { members: members.collect(), feature_level })
    }

    /// Publishes the addresses and the leader after each change, until the controller stops.
    pub(crate) async fn publish(self: Arc<Self>, published: watch::Sender<MemberAddresses>) {
        let (mut leader, mut changes) = (self.driver.leader(), self.peers.changes());
        loop {
            let known = *leader.borrow_and_update();
            let now = MemberAddresses {
                addresses: self.peers.addresses(),
                leader_address: known.map(|leader| self.peers.address_of(leader.id)).unwrap_or_default(),
                fence: known.map(|leader| leader.fence.into()),
                reconnect_spread_ms: known.map_or(0, |leader| leader.reconnect_spread.0),
            };
            published.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
            tokio::select! {
                Ok(()) = leader.changed() => {}
                _ = changes.changed() => {}
            }
        }
    }

    pub(crate) fn watch(published: watch::Receiver<MemberAddresses>) -> ResponseStream<MemberAddresses> {
        Box::pin(WatchStream::new(published).map(Ok))
    }
}

/// Replacing a member is a write, so it needs a leader.
fn no_answer(id: u64, has_leader: bool) -> String {
    match has_leader {
        true => format!("does not answer; start it, or run `bellows member replace m{id}`"),
        false => {
            "does not answer; start it. If most controllers are lost for good, see `bellows member recover --help`"
                .to_owned()
        }
    }
}

fn problems(member: &MemberStatus, own: &MemberStatus) -> Vec<String> {
    let seconds = member.clock_unix_ms.abs_diff(own.clock_unix_ms) / 1_000;
    let all = [
        (!member.disk_problem.is_empty()).then(|| member.disk_problem.clone()),
        (seconds > MAX_CLOCK_DIFFERENCE_S).then(|| {
            format!("its clock differs from m{}'s by {seconds} s; correct it, then restart that controller", own.id)
        }),
        (member.missing_images > 0).then(|| "it lacks loaded images, and copies them from the others".to_owned()),
    ];
    all.into_iter().flatten().collect()
}
