//! Open sessions of agents. Orders and routes of one iteration are collected and sent together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellows_core::model::Model;
use bellows_core::state::routes::{PublishedChanges, RouteUpdate};
use bellows_proto::node as proto;
use bellows_types::{
    Allowance, AppId, AppSpec, Fence, NodeId, Order, OrderAction, RevisionNumber, SessionId, SpecDigest,
};
use proto::to_agent::Body;

use super::broadcast::Broadcast;
use super::outbox::{ORDERS_PER_MESSAGE, Outbox, OutboxFull};
use crate::auth::Authority;
use crate::convert::routes_to_wire;
use crate::identity::MemberIdentity;

struct Session {
    node: NodeId,
    outbox: Outbox,
    /// Specs that the agent has received in this session.
    sent_specs: BTreeSet<SpecDigest>,
    /// Apps for which it has a proof. `None`: it keeps no proofs.
    proven: Option<BTreeSet<AppId>>,
    /// The encoded list of all apps, until it is sent.
    all_apps: Option<bytes::Bytes>,
    orders: Vec<Order>,
    routes: Vec<RouteUpdate>,
    fence: Fence,
}

pub(super) struct Sessions {
    identity: Arc<MemberIdentity>,
    open: BTreeMap<SessionId, Session>,
    /// Sessions with messages to send at the end of this iteration.
    pending: BTreeSet<SessionId>,
    broadcast: Broadcast,
    /// Of the apps that are sent.
    fence: Fence,
}

/// Identifies a spec in the model.
type SpecKey = (AppId, RevisionNumber, SpecDigest);

impl Sessions {
    pub(super) fn new(identity: Arc<MemberIdentity>) -> Self {
        Self {
            identity,
            open: BTreeMap::new(),
            pending: BTreeSet::new(),
            broadcast: Broadcast::default(),
            fence: Fence::default(),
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
            all_apps: None,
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
    pub(super) fn send(&mut self, id: SessionId, body: Body) -> Result<(), OutboxFull> {
        self.send_apps(id)?;
        self.open.get(&id).map_or(Ok(()), |session| session.outbox.send(body))
    }

    /// Sends the apps at the end of this iteration. In a large cluster, changes can take until the node's next heartbeat.
    pub(super) fn add_apps(&mut self, id: SessionId, fence: Fence, apps: Arc<PublishedChanges>) {
        self.fence = fence;
        if !apps.whole {
            return self.broadcast.add(id, apps);
        }
        if let Some(session) = self.open.get_mut(&id) {
            session.all_apps = Some(self.broadcast.all_apps(id, apps));
            self.pending.insert(id);
        }
    }

    /// Sends the changes of apps that a session lacks at the end of this iteration.
    pub(super) fn release_apps(&mut self, id: SessionId) {
        if self.broadcast.is_waiting(id) {
            self.pending.insert(id);
        }
    }

    /// Sends what the session lacks of the apps. That precedes every other message.
    fn send_apps(&mut self, id: SessionId) -> Result<(), OutboxFull> {
        let changes = self.broadcast.take(id);
        let Some(session) = self.open.get_mut(&id) else { return Ok(()) };
        for shared in session.all_apps.take().into_iter().chain(changes) {
            session.outbox.send_apps(id, self.fence, shared)?;
        }
        Ok(())
    }

    pub(super) fn tick(&mut self) {
        self.broadcast.tick();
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
        // The turns are last, so that the connections send the orders first.
        for id in std::mem::take(&mut self.pending).into_iter().chain(self.broadcast.next_turns()) {
            match self.flush_session(id, model) {
                Ok(orders) => sent += orders,
                Err(OutboxFull) => slow.extend(self.open.get(&id).map(|session| (session.node, id))),
            }
        }
        (sent, slow)
    }

    /// Sends the collected orders of one session now, so that the next message does not overtake them.
    pub(super) fn flush_orders(&mut self, id: SessionId, model: &Model) -> Result<u64, OutboxFull> {
        if self.has_orders(id) { self.flush_session(id, model) } else { Ok(0) }
    }

    fn has_orders(&self, id: SessionId) -> bool {
        self.open.get(&id).is_some_and(|session| !session.orders.is_empty())
    }

    /// Returns the number of orders.
    fn flush_session(&mut self, id: SessionId, model: &Model) -> Result<u64, OutboxFull> {
        self.send_apps(id)?;
        let Some(session) = self.open.get_mut(&id) else { return Ok(0) };
        let sent = session.orders.len() as u64;
        session.flush(id, model, &self.identity.authority).map(|()| sent)
    }

    /// Ends a session with a reason. The collected orders are sent first.
    pub(super) fn close(&mut self, id: SessionId, text: String, retry: bool, model: &Model) {
        let has_sent_orders = self.flush_orders(id, model).is_ok_and(|orders| orders > 0);
        self.broadcast.forget(id);
        let Some(session) = self.open.remove(&id) else { return };
        let refusal = proto::Refusal { text, retry, leader_address: String::new() };
        match has_sent_orders {
            true => session.outbox.close_after_queue(refusal),
            false => session.outbox.close(refusal),
        }
    }

    /// Removes a session whose connection has ended.
    pub(super) fn remove(&mut self, id: SessionId) {
        self.open.remove(&id);
        self.broadcast.forget(id);
    }
}

impl Session {
    fn flush(&mut self, id: SessionId, model: &Model, authority: &Authority) -> Result<(), OutboxFull> {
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
        OrderAction::Start { app, revision, digest, .. } => Some((app, revision, digest)),
        OrderAction::Park
        | OrderAction::Unpark
        | OrderAction::HoldFiles(_)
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
