//! Revoked credentials and changed roles. Nodes keep a signed copy, from which a restored state learns what it lacks.

use std::collections::BTreeMap;

use bellows_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::Model;
use super::access::Account;
use super::grant::AccessRole;

/// An entry has about 80 bytes, and each node gets the whole list after a change.
pub const MAX_REVOCATIONS: usize = 2_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationList {
    /// 0: nothing was revoked since the list exists. Otherwise about the Unix time of
    /// the last change in milliseconds. Unlike a counter, that differs between two restores of one backup.
    pub version: u64,
    /// By id.
    pub entries: BTreeMap<String, Revocation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// The id of an account, or the hash of a join token.
    pub id: String,
    /// The highest role that the account may have. `None`: it is revoked.
    pub role: Option<AccessRole>,
    /// Orders the changes of one account's role.
    pub at: Timestamp,
    /// From this time on, the credential is invalid in every backup too.
    pub expires: Option<Timestamp>,
    /// `None` for a cluster-wide credential.
    pub tenant: Option<String>,
    /// It is an API token or a join token.
    pub is_token: bool,
    /// The first admin's new id, if that is the account.
    pub next_admin: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevocationStep {
    /// Starts the list. Revocations before this entry are not recorded.
    Keep,
    /// Sets `AccessState::awaits_revocations`.
    Await,
    /// Applies what nodes have reported. With `ends_wait`, users and tokens are accepted again afterwards.
    Repeat { revocations: Vec<Revocation>, ends_wait: bool },
}

impl Revocation {
    /// Returns an entry that revokes the account.
    pub fn of(account: &Account, at: Timestamp) -> Self {
        Self {
            id: account.id.clone(),
            role: None,
            at,
            expires: account.expires,
            tenant: account.grant.tenant.clone(),
            is_token: account.is_token,
            next_admin: None,
        }
    }

    /// Returns whether it replaces another entry with its id. A revocation is final. Of two roles, the later one counts.
    pub fn replaces(&self, other: &Self) -> bool {
        other.role.is_some() && (self.role.is_none() || self.at > other.at)
    }

    /// An expired account that still exists can be renewed, so its entry is needed.
    fn is_needed(&self, accounts: &BTreeMap<String, Account>, now: Timestamp) -> bool {
        self.expires.is_none_or(|expires| expires > now) || accounts.contains_key(&self.id)
    }
}

impl Model {
    /// Returns whether a reported entry would change this state.
    pub fn lacks_revocation(&self, reported: &Revocation, now: Timestamp) -> bool {
        let known = self.access.revocations.entries.get(&reported.id);
        reported.is_needed(&self.access.accounts, now) && known.is_none_or(|known| reported.replaces(known))
    }

    /// Gives the list a new version, and drops the entries that are not needed or exceed the limit.
    pub(super) fn finish_revocations(&mut self, now: Timestamp) {
        let (list, accounts) = (&mut self.access.revocations, &self.access.accounts);
        list.version = now.0.max(list.version + 1);
        list.entries.retain(|_, entry| entry.is_needed(accounts, now));
        for id in excess(&list.entries) {
            list.entries.remove(&id);
        }
    }
}

/// Returns the ids above the limit. The users and the tokens of each tenant form a group, and the largest group loses
/// its oldest entry. A deployer who creates and revokes many tokens therefore pushes out only such tokens.
fn excess(entries: &BTreeMap<String, Revocation>) -> Vec<String> {
    if entries.len() <= MAX_REVOCATIONS {
        return Vec::new();
    }
    let mut newest_first: Vec<&Revocation> = entries.values().collect();
    newest_first.sort_by_key(|entry| std::cmp::Reverse(entry.at));

    // The newest entry of each group is kept first, then the second of each, and so on.
    let mut sizes = BTreeMap::<(Option<&str>, bool), usize>::new();
    let mut ranked = Vec::with_capacity(entries.len());
    for entry in newest_first {
        let size = sizes.entry((entry.tenant.as_deref(), entry.is_token)).or_default();
        *size += 1;
        ranked.push((*size, entry));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().skip(MAX_REVOCATIONS).map(|(_, entry)| entry.id.clone()).collect()
}
