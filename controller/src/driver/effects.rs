//! Performs the effects that the core returns.

use bellows_core::effect::{Effect, Event};
use bellows_core::ids::Token;
use bellows_core::input::Input;
use bellows_core::model::command::{Change, Command, Outcome};
use bellows_core::model::revocations::RevocationList;
use bellows_core::state::metrics::MetricAssignment;
use bellows_member::{Member, ProposeError, Proposed, Role};
use bellows_proto::node as proto;
use bellows_types::{AppId, Fence, NodeId, Order, OrderAction, ReplicaId, SessionId};
use prost::Message as _;
use proto::to_agent::Body;

use super::message::{ChangeResult, TaskOrder};
use super::run::Driver;
use super::state_size::can_grow;
use super::view::event_to_wire;
use crate::convert::revocations::list_to_log;
use crate::convert::{assignment_to_wire, command_to_log, notice_to_wire};
use crate::identity::FOUNDER;

impl Driver {
    pub(super) fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Propose { token, command } => self.propose(token, &command),
            Effect::Reply { token, outcome } => self.reply(token, ChangeResult::Decided(outcome)),
            Effect::Unanswered { token, why } => self.reply(token, ChangeResult::Undecided(why)),
            Effect::Greet { node, session, fence } => self.greet(node, session, fence),
            Effect::Orders { node: _, session, fence, orders } => {
                self.metrics.placements.inc_by(orders.iter().filter(|order| is_start(order)).count() as u64);
                self.sessions.add_orders(session, fence, orders);
            }
            Effect::RequestInventory { node, session } => {
                self.metrics.inventories_requested.inc();
                self.send(node, session, Body::InventoryRequest(proto::InventoryRequest {}));
            }
            Effect::Probe { node, session, newcomer } => {
                self.send(node, session, Body::Probe(proto::Probe { nonce: newcomer.0 }));
            }
            Effect::Entrances { node: _, session, fence, changes } => self.sessions.add_apps(session, fence, changes),
            Effect::Allowances { node, session, fence, version, allowances, bookings } => {
                self.flush_orders(node, session);
                let message =
                    self.sessions.allowances((session, fence, version), &allowances, bookings, self.core.model());
                self.send(node, session, Body::Allowances(message));
            }
            Effect::Routes { node: _, session, fence, updates } => self.sessions.add_routes(session, fence, updates),
            Effect::Acknowledge { node, session, ended } => self.acknowledge(node, session, &ended),
            Effect::CloseSession { node, session, why, retry } => {
                tracing::info!(%node, %session, why, retry, "closed an agent's session");
                self.sessions.close(session, why, retry, self.core.model());
            }
            Effect::Assignments { node, session, apps } => {
                let proofs = self.sessions.replace_proofs(node, session, apps);
                self.send(node, session, Body::Assignments(proofs));
            }
            Effect::Revocations { sessions, list } => self.send_revocations(sessions, &list),
            Effect::TenantLimits { node, session, table } => {
                self.send(node, session, Body::TenantLimits(table.as_ref().into()));
            }
            Effect::KeepImages { node, session, digests } => {
                self.send(node, session, Body::KeepImages(proto::KeepImages { digests }));
            }
            Effect::ReadMetrics { node, session, apps, stopped } => {
                self.send_assignments((node, session), apps, &stopped)
            }
            Effect::Certificates(all) => self.order_task(TaskOrder::PublishCertificates(all)),
            Effect::Challenges { version, challenges } => {
                self.order_task(TaskOrder::PublishChallenges { version, challenges })
            }
            Effect::Notice { node, session, notice } => self.send(node, session, Body::Notice(notice_to_wire(notice))),
            Effect::StartTask { id, task } => self.order_task(TaskOrder::Start(id, task)),
            Effect::CancelTask { id } => self.order_task(TaskOrder::Cancel(id)),
            Effect::Event(event) => self.record(&event),
        }
    }

    pub(super) fn order_task(&self, order: TaskOrder) {
        if self.tasks.send(order).is_err() {
            tracing::debug!("a task was dropped: the controller is stopping");
        }
    }

    /// Replaces the proposals of a request by a refusal if the state has no room for them.
    pub(super) fn limit_state(&mut self, token: Token, effects: &mut Vec<Effect>) {
        let changes = effects.iter().filter_map(|effect| match effect {
            Effect::Propose { command, .. } => Some(&command.change),
            _ => None,
        });
        let is_proposed = effects.iter().any(|effect| matches!(effect, Effect::Propose { token: Some(_), .. }));
        if is_proposed && let Err(refusal) = self.state_size.check(&self.core, &changes.collect::<Vec<_>>()) {
            effects.retain(|effect| !matches!(effect, Effect::Propose { token, command } if token.is_some() || can_grow(&command.change)));
            effects.push(Effect::Reply { token, outcome: Outcome::Refused(refusal) });
        }
    }

    fn propose(&mut self, token: Option<Token>, command: &Command) {
        match (self.append(command), token) {
            (Ok(position), Some(token)) => self.proposals.insert(position, token),
            (Ok(_), None) => {}
            (Err(error), Some(token)) => {
                self.inputs.push_back(Input::ProposalDropped { token, why: propose_error(&error) });
            }
            // The core repeats its own proposals as long as they are needed.
            (Err(error), None) => tracing::debug!(%error, "a command of the leader was not proposed"),
        }
    }

    fn append(&mut self, command: &Command) -> Result<Proposed, ProposeError> {
        let bytes = command_to_log(command).encode_to_vec();
        let Change::SetGroup { group, .. } = &command.change else {
            let length = bytes.len();
            let proposed = self.call_as_leader(|member| member.propose(bytes))?;
            self.state_size.proposed(&self.core, proposed.index, &command.change, length);
            return Ok(proposed);
        };
        // It replaces the whole group, so it must be based on the latest one.
        if self.group_proposed_at > self.core.applied().0 || group.version != self.core.model().group.version + 1 {
            return Err(ProposeError::Busy);
        }
        let proposed =
            self.call_as_leader(|member| member.propose_with(bytes, member.change_towards(group.votes())))?;
        self.group_proposed_at = proposed.index;
        Ok(proposed)
    }

    /// Refuses a proposal that the core has decided in a leadership which has ended since.
    fn call_as_leader(
        &mut self,
        propose: impl FnOnce(&mut Member) -> Result<Proposed, ProposeError>,
    ) -> Result<Proposed, ProposeError> {
        let assumed = self.assumed_role();
        self.call_member(|member| match member.role() {
            role if Some(role) == assumed => propose(member),
            Role::Leader { .. } => Err(ProposeError::Busy),
            Role::Follower { leader } => Err(ProposeError::NotLeader { leader }),
        })
    }

    fn reply(&mut self, token: Token, result: ChangeResult) {
        if let Some(client) = self.waiting.remove(&token) {
            // The client may have disconnected. The change takes effect nevertheless.
            let _ = client.send(result);
        }
    }

    fn greet(&mut self, node: NodeId, session: SessionId, fence: Fence) {
        let greeting = proto::Greeting {
            fence: Some(fence.into()),
            session: session.0,
            cluster: self.core.model().cluster.clone(),
            heartbeat_ms: self.core.config().limits.heartbeat.0,
            wants_images: true,
            wants_statistics: true,
            wants_summaries: true,
            capabilities: bellows_types::feature_level::feature_names(true),
            feature_level: bellows_types::feature_level::LATEST,
            leadership: self.core.config().leadership_id,
            restored_unix_ms: self.core.model().restored_at.0,
            revocations_version: Some(self.core.model().access.revocations.version),
        };
        self.send(node, session, Body::Greeting(greeting));
    }

    fn send_revocations(&mut self, sessions: Vec<(NodeId, SessionId)>, list: &RevocationList) {
        let signed = self.identity.authority.sign_revocations(&list_to_log(list));
        for (node, session) in sessions {
            self.send(node, session, Body::Revocations(signed.clone()));
        }
    }

    fn send_assignments(
        &mut self,
        (node, session): (NodeId, SessionId),
        apps: Vec<MetricAssignment>,
        stopped: &[AppId],
    ) {
        /// With their secrets, more could exceed what an agent accepts in one message.
        const BYTES_PER_MESSAGE: usize = 4 << 20;
        let mut message = proto::ReadMetrics { apps: Vec::new(), stopped: stopped.iter().map(|app| app.0).collect() };
        let mut bytes = 0;
        for app in apps {
            if bytes > BYTES_PER_MESSAGE {
                bytes = 0;
                self.send(node, session, Body::ReadMetrics(std::mem::take(&mut message)));
            }
            let app = assignment_to_wire(app, &self.identity.cluster_key);
            bytes += app.encoded_len();
            message.apps.push(app);
        }
        self.send(node, session, Body::ReadMetrics(message));
    }

    /// An agent frees capacity for wakes when a booking ends, or the end of a replica is acknowledged. The start for
    /// which it has kept that capacity must arrive first.
    fn flush_orders(&mut self, node: NodeId, session: SessionId) {
        match self.sessions.flush_orders(session, self.core.model()) {
            Ok(sent) => self.metrics.orders_sent.inc_by(sent),
            Err(_) => {
                self.close_slow_session(node, session);
                self.inputs.push_back(Input::Disconnected { node, session });
            }
        }
    }

    fn acknowledge(&mut self, node: NodeId, session: SessionId, ended: &[ReplicaId]) {
        self.flush_orders(node, session);
        let ended = ended.iter().map(|id| (*id).into()).collect();
        self.send(node, session, Body::Acknowledge(proto::Acknowledge { ended }));
    }

    fn send(&mut self, node: NodeId, session: SessionId, body: Body) {
        if self.sessions.send(session, body).is_err() {
            self.close_slow_session(node, session);
            self.inputs.push_back(Input::Disconnected { node, session });
        }
    }

    fn record(&mut self, event: &Event) {
        // Followers copy the leader's events. A single controller finds those in its log that a crash has kept from being saved.
        let is_single = self.peers.id == FOUNDER && self.core.model().group.version == 0;
        if self.core.state().is_none() && !(is_single && event.at > self.history_until) {
            return;
        }
        let message = event_to_wire(&self.core, event);
        tracing::debug!(
            kind = message.kind,
            app = message.app,
            node = message.node,
            reason = event.reason.text,
            "event"
        );
        self.history.add_event(message);
        self.telemetry.add_event(&self.core, event);
    }
}

fn is_start(order: &Order) -> bool {
    matches!(order.action, OrderAction::Start { .. })
}

fn propose_error(error: &ProposeError) -> String {
    match error {
        ProposeError::NotLeader { .. } => format!("{error}; send the request to the leader"),
        ProposeError::Empty | ProposeError::TooLong { .. } | ProposeError::Busy => error.to_string(),
    }
}
