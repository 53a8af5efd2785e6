//! Invalid calls and messages are rejected.

use bellows_member::{CompactError, Config, MAX_COMMAND_BYTES, Member, MemberId, MemoryLog, ProposeError, StepError};

fn member(id: u64, peers: &[u64]) -> Member {
    let peers = peers.iter().copied().map(MemberId).collect();
    Member::new(Config::new(MemberId(id), peers, 1), &mut MemoryLog::new()).expect("a new disk")
}

fn sole_leader() -> Member {
    let mut sole = member(1, &[1]);
    loop {
        let actions = sole.ready();
        if actions.is_empty() {
            return sole;
        }
        if let Some(batch) = actions.persist {
            sole.persisted(batch.number);
        }
    }
}

#[test]
fn a_member_that_is_not_in_the_group_yet_starts_no_election() {
    let mut joining = member(4, &[1]);
    (0..100).for_each(|_| joining.tick());
    assert_eq!(joining.ready().messages, []);
}

#[test]
fn a_message_must_come_from_its_authenticated_sender() {
    let (mut first, mut second) = (member(1, &[1, 2]), member(2, &[1, 2]));
    second.campaign();
    let message = second.ready().messages.pop().expect("a candidate asks for votes");
    assert!(matches!(first.step(MemberId(3), &message.bytes), Err(StepError::Misrouted { .. })));
    assert!(first.step(MemberId(2), &message.bytes).is_ok());
}

#[test]
fn invalid_and_misrouted_messages_are_rejected() {
    let mut first = member(1, &[1, 2, 3]);
    assert!(matches!(first.step(MemberId(2), &[0xff; 40]), Err(StepError::Decode { bytes: 40, .. })));
    let mut other = member(9, &[8, 9]);
    other.campaign();
    let message = other.ready().messages.pop().expect("a candidate asks for votes");
    assert!(matches!(first.step(MemberId(9), &message.bytes), Err(StepError::Misrouted { from: MemberId(9), .. })));
    assert_eq!(first.term(), 0, "the rejected message has no effect");
}

#[test]
fn empty_and_long_commands_and_proposals_to_followers_are_rejected() {
    let mut sole = sole_leader();
    assert!(matches!(sole.propose(Vec::new()), Err(ProposeError::Empty)));
    assert!(matches!(sole.propose(vec![0; MAX_COMMAND_BYTES + 1]), Err(ProposeError::TooLong { .. })));
    assert!(sole.propose(vec![0; 10]).is_ok());
    let refused = member(1, &[1, 2, 3]).propose(vec![1]).expect_err("no leader yet");
    assert_eq!(refused.to_string(), "this controller is not the leader (none is known)");
}

#[test]
fn too_many_uncommitted_proposals_are_rejected() {
    let mut sole = sole_leader();
    let refused = (0..64).find_map(|_| sole.propose(vec![7; MAX_COMMAND_BYTES]).err());
    assert!(matches!(refused, Some(ProposeError::Busy)));
}

#[test]
fn snapshots_ahead_of_the_log_and_old_ones_are_rejected() {
    let mut sole = sole_leader();
    let applied = sole.applied_index();
    assert!(matches!(sole.compact(applied + 1, vec![1]), Err(CompactError::Ahead { .. })));
    assert_eq!(sole.compact(applied, vec![1]), Ok(()));
    assert!(matches!(sole.compact(applied, vec![1]), Err(CompactError::Old { .. })));
}

/// Delivers all messages between the members 1, 2 and 3 until none is left, or one is rejected.
fn exchange(members: &mut [Member; 3]) -> Result<(), StepError> {
    let mut is_busy = true;
    while std::mem::take(&mut is_busy) {
        for from in 0..3 {
            let actions = members[from].ready();
            is_busy |= !actions.is_empty();
            if let Some(batch) = actions.persist {
                members[from].persisted(batch.number);
            }
            for message in actions.messages {
                members[message.to.0 as usize - 1].step(MemberId(from as u64 + 1), &message.bytes)?;
            }
        }
    }
    Ok(())
}

#[test]
fn a_member_that_lost_its_log_notices_although_an_append_arrives_before_a_heartbeat() {
    let mut members = [1, 2, 3].map(|id| member(id, &[1, 2, 3]));
    members[0].campaign();
    exchange(&mut members).expect("the first is elected");
    members[2] = member(3, &[1, 2, 3]);
    members[0].propose(vec![1]).expect("it leads");
    let rejected = (0..20).find_map(|_| {
        let rejected = exchange(&mut members).err();
        members[0].tick();
        rejected
    });
    assert!(matches!(rejected, Some(StepError::LogLost { .. })), "{rejected:?}");
}
