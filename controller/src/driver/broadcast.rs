//! The changes of apps that go to all nodes.
//!
//! Sent at once, 10,000 such messages would delay every order by some tenths of a second. So only a few sessions get
//! theirs in each tick, and the others with the next message to or from their node. A session then gets one message with
//! the latest state of each app that has changed meanwhile. Each change is encoded once.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellows_core::state::routes::PublishedChanges;
use bellows_proto::node::Entrances;
use bellows_types::{AppId, SessionId};
use bytes::Bytes;
use prost::Message as _;

use crate::convert::entrance_to_wire;

/// Sessions that get the changes in one tick. They keep the agents' connections busy for about 10 ms.
const TURNS_PER_TICK: usize = 256;

/// Encoded messages can be joined: the result has the fields of all of them.
#[derive(Default)]
pub(super) struct Broadcast {
    /// Counts the changes.
    version: u64,
    /// The last change, which the core hands over once for each session.
    last: Option<Arc<PublishedChanges>>,
    /// The latest change of each app that a session may lack, with its version. The key `None` has the removed nodes.
    changes: BTreeMap<Option<AppId>, (u64, Vec<u8>)>,
    /// The first version that each session lacks.
    waiting: BTreeMap<SessionId, u64>,
    /// The changes from a version on, joined. Cleared by each change.
    joined: BTreeMap<u64, Bytes>,
    /// The last list of all apps.
    all: Option<(Arc<PublishedChanges>, Bytes)>,
    turns_taken: usize,
}

impl Broadcast {
    /// Records that a session has to get this change.
    pub(super) fn add(&mut self, session: SessionId, change: Arc<PublishedChanges>) {
        if !self.last.as_ref().is_some_and(|last| Arc::ptr_eq(last, &change)) {
            self.version += 1;
            self.joined.clear();
            self.changes.extend(parts(&change).map(|(app, part)| (app, (self.version, part))));
            self.last = Some(change);
        }
        self.waiting.entry(session).or_insert(self.version);
    }

    /// Returns the encoded list of all apps. It replaces the changes that the session lacks.
    pub(super) fn all_apps(&mut self, session: SessionId, all: Arc<PublishedChanges>) -> Bytes {
        self.forget(session);
        self.all.take_if(|(known, _)| !Arc::ptr_eq(known, &all));
        let encode = || {
            let mut encoded = Entrances { whole: true, ..Entrances::default() }.encode_to_vec();
            parts(&all).for_each(|(_, part)| encoded.extend(part));
            (all.clone(), encoded.into())
        };
        self.all.get_or_insert_with(encode).1.clone()
    }

    pub(super) fn is_waiting(&self, session: SessionId) -> bool {
        self.waiting.contains_key(&session)
    }

    /// Returns the encoded changes that the session lacks, and takes them as sent.
    pub(super) fn take(&mut self, session: SessionId) -> Option<Bytes> {
        let first = self.waiting.remove(&session)?;
        let lacking = self.changes.values().filter(|(version, _)| *version >= first).map(|(_, part)| &part[..]);
        Some(self.joined.entry(first).or_insert_with(|| lacking.collect::<Vec<_>>().concat().into()).clone())
    }

    /// Returns the sessions that may still get their changes in this tick.
    pub(super) fn next_turns(&mut self) -> Vec<SessionId> {
        let turns: Vec<_> = self.waiting.keys().copied().take(TURNS_PER_TICK - self.turns_taken).collect();
        self.turns_taken += turns.len();
        turns
    }

    pub(super) fn forget(&mut self, session: SessionId) {
        self.waiting.remove(&session);
    }

    pub(super) fn tick(&mut self) {
        self.turns_taken = 0;
        let oldest = self.waiting.values().copied().min().unwrap_or(u64::MAX);
        self.changes.retain(|_, (version, _)| *version >= oldest);
        self.joined.retain(|first, _| *first >= oldest);
        self.last = None;
    }
}

/// Returns an encoded message for each app, and one for the removed nodes.
fn parts(change: &PublishedChanges) -> impl Iterator<Item = (Option<AppId>, Vec<u8>)> {
    let empty = Entrances::default;
    let apps =
        change.apps.iter().map(move |app| (Some(app.app), Entrances { apps: vec![entrance_to_wire(app)], ..empty() }));
    let gone = change.gone.iter().map(move |app| (Some(*app), Entrances { gone: vec![app.0], ..empty() }));
    let removed_nodes: Vec<u32> = change.removed.iter().map(|node| node.0).collect();
    let removed = (!removed_nodes.is_empty()).then(|| (None, Entrances { removed_nodes, ..empty() }));
    apps.chain(gone).chain(removed).map(|(app, message)| (app, message.encode_to_vec()))
}

#[cfg(test)]
mod tests {
    use bellows_core::state::routes::PublishedApp;
    use bellows_types::NodeId;

    use super::*;

    fn change(apps: &[(u32, &str)], gone: &[u32], removed: &[u32]) -> Arc<PublishedChanges> {
        let app =
            |(id, name): &(u32, &str)| PublishedApp { app: AppId(*id), name: name.to_string(), ..Default::default() };
        Arc::new(PublishedChanges {
            whole: false,
            apps: apps.iter().map(app).collect(),
            gone: gone.iter().copied().map(AppId).collect(),
            removed: removed.iter().copied().map(NodeId).collect(),
        })
    }

    fn describe(encoded: Bytes) -> String {
        let Entrances { whole, apps, gone, removed_nodes, .. } = Entrances::decode(encoded).expect("a message");
        let names: Vec<_> = apps.into_iter().map(|app| app.name).collect();
        format!("{whole} {names:?} {gone:?} {removed_nodes:?}")
    }

    #[test]
    fn a_session_gets_the_latest_state_of_what_it_lacks() {
        let (mut broadcast, [early, late]) = (Broadcast::default(), [1, 2].map(SessionId));
        let add = |broadcast: &mut Broadcast, change: Arc<PublishedChanges>| {
            [early, late].into_iter().for_each(|session| broadcast.add(session, change.clone()));
        };
        add(&mut broadcast, change(&[(1, "old"), (2, "brief"), (3, "kept")], &[], &[7]));
        assert_eq!(broadcast.take(early).map(describe).as_deref(), Some(r#"false ["old", "brief", "kept"] [] [7]"#));
        assert_eq!(broadcast.take(early), None);

        broadcast.tick();
        add(&mut broadcast, change(&[(1, "new")], &[2], &[]));
        assert_eq!(broadcast.take(early).map(describe).as_deref(), Some(r#"false ["new"] [2] []"#));
        assert_eq!(broadcast.take(late).map(describe).as_deref(), Some(r#"false ["new", "kept"] [2] [7]"#));
        broadcast.tick();
        assert!(broadcast.changes.is_empty() && broadcast.joined.is_empty());

        add(&mut broadcast, change(&[(1, "newer")], &[], &[]));
        assert_eq!(describe(broadcast.all_apps(late, change(&[(3, "only")], &[], &[]))), r#"true ["only"] [] []"#);
        assert_eq!(broadcast.take(late), None);
    }

    #[test]
    fn a_tick_has_turns_for_a_limited_number_of_sessions() {
        let (mut broadcast, change) = (Broadcast::default(), change(&[(1, "web")], &[], &[]));
        (0..=TURNS_PER_TICK as u64).for_each(|session| broadcast.add(SessionId(session), change.clone()));
        let turns = broadcast.next_turns();
        assert!(turns.len() == TURNS_PER_TICK && turns.into_iter().all(|session| broadcast.take(session).is_some()));
        assert_eq!(broadcast.next_turns(), []);
        broadcast.tick();
        assert_eq!(broadcast.next_turns(), [SessionId(TURNS_PER_TICK as u64)]);
    }
}
