//! Open sessions of agents. Orders and routes of one iteration are collected and sent together.
//!
//! A change of an app goes to all nodes. Sent at once, 10,000 such messages would delay every order by some tenths of a
//! second. So only a few are sent in each tick, and the others with the next message to or from their node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellows_core::model::Model;
use bellows_core::state::routes::RouteUpdate;
use bellows_proto::node as proto;
use bellows_types::{
    Allowance, AppId, AppSpec, Fence, NodeId, Order, OrderAction, RevisionNumber, SessionId, SpecDigest,
};
use proto::to_agent::Body;

use super::outbox::{ORDERS_PER_MESSAGE, Outbox, OutboxFull, QueuedMessage};
use crate::auth::Authority;
use crate::convert::routes_to_wire;
use crate::identity::MemberIdentity;

/// Messages for all nodes that are sent in one tick. They keep the agents' connections busy for about 10 ms.
const PACED_PER_TICK: usize = 256;
/// A session's deferred messages are sent when there are this many, so that they fit into its outbox.
const MAX_DEFERRED: usize = 64;

struct Session {
    node: NodeId,
    outbox: Outbox,
    /// Specs that the agent has received in this session.
    sent_specs: BTreeSet<SpecDigest>,
    /// Apps for which it has a proof. `None`: it keeps no proofs.
    proven: Option<BTreeSet<AppId>>,
    /// They precede every other message.
    deferred: Vec<QueuedMessage>,
    orders: Vec<Order>,
    routes: Vec<RouteUpdate>,
    fence: Fence,
}

pub(super) struct Sessions {
    identity: Arc<MemberIdentity>,
    open: BTreeMap<SessionId, Session>,
    /// Sessions with messages to send at the end of this iteration.
    pending: BTreeSet<SessionId>,
    /// Sessions whose deferred messages wait for their turn.
    deferring: BTreeSet<SessionId>,
    /// How many more sessions get theirs in this tick.
    turns_left: usize,
}

/// Identifies a spec in the model.
type SpecKey = (AppId, RevisionNumber, SpecDigest);

impl Sessions {
    pub(super) fn new(identity: Arc<MemberIdentity>) -> Self {
        Self {
            identity,
            open: BTreeMap::new(),
            pending: BTreeSet::new(),
            deferring: BTreeSet::new(),
            turns_left: PACED_PER_TICK,
        }
    }

    /// Returns the proofs that replace all which the agent has.
    pub(super) fn replace_proofs(&mut self, node: NodeId, id: SessionId, apps: Vec<AppId>) -> proto::Assignments {
        self.open.entry(id).and_modify(|session| session.proven = Some(apps.iter().copied().collect()));
        self.identity.authority.prove(node, apps.into_iter())
    }

    pub(super) fn open(&mut self, node: NodeId, id: SessionId, outbox: Outbox) {
        let session = Session {
            node,
            outbox,
            sent_specs: BTreeSet::new(),
            proven: None,
            deferred: Vec::new(),
            orders: Vec::new(),
            routes: Vec::new(),
            fence: Fence::default(),
        };
        self.open.insert(id, session);
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn ids(&self) -> Vec<(NodeId, SessionId)> {
        self.open.iter().map(|(id, session)| (session.node, *id)).collect()
    }

    /// Sends a message at once. Does nothing if the session has ended.
    pub(super) fn send_with(
        &mut self,
        id: SessionId,
        build: impl FnOnce() -> Body + Send + 'static,
    ) -> Result<(), OutboxFull> {
        let Some(session) = self.open.get_mut(&id) else { return Ok(()) };
        session.send_deferred()?;
        session.outbox.send_with(Box::new(build))
    }

    /// Sends a message that all nodes get: at the end of this iteration, or in a large cluster within a heartbeat.
    pub(super) fn send_paced(&mut self, id: SessionId, message: QueuedMessage) {
        let Some(session) = self.open.get_mut(&id) else { return };
        session.deferred.push(message);
        if session.deferred.len() >= MAX_DEFERRED {
            self.pending.insert(id);
        } else {
            self.deferring.insert(id);
        }
    }

    /// Sends the deferred messages of a session at the end of this iteration.
    pub(super) fn release_deferred(&mut self, id: SessionId) {
        if self.deferring.remove(&id) {
            self.pending.insert(id);
        }
    }

    pub(super) fn tick(&mut self) {
        self.turns_left = PACED_PER_TICK;
    }

    pub(super) fn add_orders(&mut self, id: SessionId, fence: Fence, orders: Vec<Order>) {
        let Some(session) = self.open.get_mut(&id) else { return };
        session.fence = fence;
        session.orders.extend(orders);
        self.pending.insert(id);
    }

    pub(super) fn add_routes(&mut self, id: SessionId, fence: Fence, updates: Vec<RouteUpdate>) {
        let Some(session) = self.open.get_mut(&id) else { return };
        session.fence = fence;
        session.routes.extend(updates);
        self.pending.insert(id);
    }

    /// Creates the message with an agent's allowances and the specs that it has not received yet.
    pub(super) fn allowances(
        &mut self,
        (id, fence, version): (SessionId, Fence, u64),
        allowances: &[Allowance],
        bookings: Vec<bellows_types::capacity::AppBooking>,
        model: &Model,
    ) -> proto::Allowances {
        let key = |allowance: &Allowance| (allowance.app, allowance.revision, allowance.digest);
        let specs = self.open.get_mut(&id).map(|session| session.new_specs(allowances.iter().map(key), model));
        let apps = allowances.iter().map(|allowance| allowance.app);
        proto::Allowances {
            assignments: self.open.get_mut(&id).and_then(|session| session.new_proofs(apps, &self.identity.authority)),
            fence: Some(fence.into()),
            session: id.0,
            version,
            specs: specs.unwrap_or_default(),
            allowances: allowances.iter().map(Into::into).collect(),
            kept: bookings.into_iter().map(Into::into).collect(),
        }
    }

    /// Sends the collected orders and routes. Returns the number of orders, and the sessions whose outbox is full.
    pub(super) fn flush(&mut self, model: &Model) -> (u64, Vec<(NodeId, SessionId)>) {
        let (mut sent, mut slow) = (0, Vec::new());
        // Their turn is last, so that the connections send the orders first.
        let turns: Vec<_> = std::iter::from_fn(|| self.deferring.pop_first()).take(self.turns_left).collect();
        self.turns_left -= turns.len();
        for id in std::mem::take(&mut self.pending).into_iter().chain(turns) {
            let Some(session) = self.open.get_mut(&id) else { continue };
            sent += session.orders.len() as u64;
            if session.flush(id, model, &self.identity.authority).is_err() {
                slow.push((session.node, id));
            }
        }
        (sent, slow)
    }

    /// Sends the collected orders of one session now, so that the next message does not overtake them.
    pub(super) fn flush_orders(&mut self, id: SessionId, model: &Model) -> Result<u64, OutboxFull> {
        let Some(session) = self.open.get_mut(&id).filter(|session| !session.orders.is_empty()) else { return Ok(0) };
        let sent = session.orders.len() as u64;
        session.flush(id, model, &self.identity.authority).map(|()| sent)
    }

    /// Ends a session with a reason. The collected orders are sent first.
    pub(super) fn close(&mut self, id: SessionId, text: String, retry: bool, model: &Model) {
        let Some(mut session) = self.open.remove(&id) else { return };
        let refusal = proto::Refusal { text, retry, leader_address: String::new() };
        let has_orders = !session.orders.is_empty();
        match has_orders && session.flush(id, model, &self.identity.authority).is_ok() {
            true => session.outbox.close_after_queue(refusal),
            false => session.outbox.close(refusal),
        }
    }

    /// Removes a session whose connection has ended.
    pub(super) fn remove(&mut self, id: SessionId) {
        self.open.remove(&id);
    }
}

impl Session {
    fn send_deferred(&mut self) -> Result<(), OutboxFull> {
        std::mem::take(&mut self.deferred).into_iter().try_for_each(|message| self.outbox.send_with(message))
    }

    fn flush(&mut self, id: SessionId, model: &Model, authority: &Authority) -> Result<(), OutboxFull> {
        self.send_deferred()?;
        let orders = std::mem::take(&mut self.orders);
        for orders in orders.chunks(ORDERS_PER_MESSAGE) {
            let batch = proto::OrderBatch {
                assignments: self.new_proofs(orders.iter().filter_map(started_spec).map(|(app, ..)| app), authority),
                fence: Some(self.fence.into()),
                session: id.0,
                specs: self.new_specs(orders.iter().filter_map(started_spec), model),
                orders: orders.iter().map(Into::into).collect(),
            };
            self.outbox.send(Body::Orders(batch))?;
        }
        let routes = std::mem::take(&mut self.routes);
        if !routes.is_empty() {
            self.outbox.send(Body::Routes(routes_to_wire(id, self.fence, &routes)))?;
        }
        Ok(())
    }

    fn new_proofs(&mut self, apps: impl Iterator<Item = AppId>, authority: &Authority) -> Option<proto::Assignments> {
        let proven = self.proven.as_mut()?;
        Some(authority.prove(self.node, apps.filter(|app| proven.insert(*app)))).filter(|new| !new.proofs.is_empty())
    }

    /// Returns those of the specs that the agent has not received yet, and marks them as sent.
    fn new_specs(&mut self, keys: impl Iterator<Item = SpecKey>, model: &Model) -> Vec<proto::Spec> {
        keys.filter_map(|key| self.new_spec(key, model)).collect()
    }

    fn new_spec(&mut self, (app, revision, digest): SpecKey, model: &Model) -> Option<proto::Spec> {
        if self.sent_specs.contains(&digest) {
            return None;
        }
        let spec = find_spec(model, (app, revision, digest))?;
        self.sent_specs.insert(digest);
        Some(proto::Spec { digest: digest.0.to_vec(), spec: Some(spec.into()) })
    }
}

fn started_spec(order: &Order) -> Option<SpecKey> {
    match order.action {
        OrderAction::Start { app, revision, digest } => Some((app, revision, digest)),
        OrderAction::Park
        | OrderAction::Unpark
        | OrderAction::Stop { .. }
        | OrderAction::StopAfterJob { .. }
        | OrderAction::Standby(_)
        | OrderAction::Wake(_) => None,
    }
}

fn find_spec(model: &Model, (app, revision, digest): SpecKey) -> Option<&AppSpec> {
    let app = model.apps.get(&app)?;
    let mut revisions = [Some(&app.current), app.previous.as_ref(), app.last_good.as_ref()].into_iter().flatten();
    revisions.find(|known| known.number == revision && known.digest == digest).map(|known| &*known.spec)
}
