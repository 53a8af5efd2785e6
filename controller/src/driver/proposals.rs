//! Proposals that are not committed yet, by their index in the Raft log.

use std::collections::BTreeMap;

use bellows_core::ids::Token;
use bellows_member::{Committed, Proposed};

#[derive(Default)]
pub(super) struct Proposals {
    /// Term and token by index.
    waiting: BTreeMap<u64, (u64, Token)>,
}

/// The proposals that a committed command concerns.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CommitOutcome {
    /// The proposal that was committed.
    pub(super) own: Option<Token>,
    /// A proposal with the same index whose entry was replaced.
    pub(super) lost: Option<Token>,
}

impl Proposals {
    pub(super) fn insert(&mut self, position: Proposed, token: Token) {
        self.waiting.insert(position.index, (position.term, token));
    }

    /// Finds and removes the proposals with the index of a committed command.
    pub(super) fn claim(&mut self, committed: &Committed) -> CommitOutcome {
        match self.waiting.remove(&committed.index) {
            Some((term, token)) if term == committed.term => CommitOutcome { own: Some(token), lost: None },
            Some((_, token)) => CommitOutcome { own: None, lost: Some(token) },
            None => CommitOutcome { own: None, lost: None },
        }
    }

    /// Removes all proposals, because leadership was lost.
    pub(super) fn take_all(&mut self) -> Vec<Token> {
        std::mem::take(&mut self.waiting).into_values().map(|(_, token)| token).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn committed(index: u64, term: u64) -> Committed {
        Committed { index, term, command: Vec::new() }
    }

    #[test]
    fn a_proposal_is_committed_only_with_its_own_term() {
        let mut proposals = Proposals::default();
        for (index, token) in [(5, 50), (6, 60), (7, 70)] {
            proposals.insert(Proposed { index, term: 2 }, Token(token));
        }
        assert_eq!(proposals.claim(&committed(5, 2)), CommitOutcome { own: Some(Token(50)), lost: None });
        assert_eq!(proposals.claim(&committed(5, 2)), CommitOutcome { own: None, lost: None });
        assert_eq!(proposals.claim(&committed(6, 3)), CommitOutcome { own: None, lost: Some(Token(60)) });
        assert_eq!(proposals.take_all(), vec![Token(70)]);
        assert_eq!(proposals.len(), 0);
    }
}
