//! Answers queries from the current state of the core.

use bellows_core::Core;
use bellows_core::admission::{AdmittedAction, AdmittedRequest};
use bellows_core::context::LEADER;
use bellows_core::ids::{AppId, Generation, NodeId, ReplicaId};
use bellows_core::input::{Request, Requester};
use bellows_core::model::apply::{nearest, token_holds};
use bellows_core::model::command::Refusal;
use bellows_core::model::grant::{AccessTarget, Grant};
use bellows_core::state::node::Liveness;
use bellows_core::view::explain::Answer;
use bellows_core::view::settled::Settled;
use bellows_proto::operator as wire;
use bellows_types::ClusterRange;
use bellows_types::RevisionNumber;
use tonic::Status;

use super::message::Query;
use super::run::Driver;
use super::view::Gauges;
use crate::auth::ApiCall;
use crate::status::{not_leading, status_of_refusal};

type QueryResult<T> = Result<T, Status>;

impl Driver {
    /// Sends the answer. It is dropped if the client has disconnected.
    pub(super) fn answer(&mut self, query: Query) {
        match query {
            Query::Status(grant, reply) => drop(reply.send(Ok(self.status(&grant)))),
            Query::Settled { request, reply } => drop(reply.send(self.settled(&request))),
            Query::Explain { with_nodes, tenant, subject, reply } => {
                drop(reply.send(self.explain(&tenant, &subject, with_nodes)))
            }
            Query::ConfirmLeadership(reply) => self.confirm_leadership(reply),
            Query::Preview { by, key, request, reply } => drop(reply.send(self.preview(&by, &key, request))),
            Query::NodeOf { by, replica, reply } => drop(reply.send(self.node_of(&by, replica))),
            Query::IsTokenValid { hash, reply } => {
                let valid = token_holds(self.core.model(), &hash, self.clock.now());
                drop(reply.send(require_leader(&self.core).map(|()| valid)));
            }
            Query::Membership { node, reply } => drop(reply.send(self.membership(node))),
            Query::Read(read) => read(&self.core),
            Query::Gauges(reply) => drop(reply.send(Ok(self.gauges()))),
        }
    }

    fn settled(&self, request: &wire::AwaitRequest) -> QueryResult<wire::AwaitProgress> {
        require_leader(&self.core)?;
        let name = &request.app;
        // The id must not reveal the replicas of another app.
        let own = [AccessTarget::App(&request.tenant, name), AccessTarget::Cluster];
        let is_removed = |id: &AppId| {
            id.0 > 0 && !self.core.model().apps.contains_key(id) && own.contains(&self.core.view().target_of(*id))
        };
        let app = match Some(AppId(request.removed_id)).filter(is_removed) {
            Some(removed) => removed,
            None => find_app(&self.core, &request.tenant, name)?,
        };
        let revision = RevisionNumber(request.revision);
        let view = self.core.view();
        if let Some(back) = view.rolled_back(app, revision).filter(|_| revision.0 > 0) {
            let cause = match back.by.as_str() {
                LEADER => "did not work within `rollback_after` and was rolled back".to_owned(),
                operator => format!("was rolled back by {operator}"),
            };
            return Err(Status::failed_precondition(format!(
                "revision {revision} of app \"{name}\" {cause} as revision {}; `bellows events` and `bellows replicas --ended` show why",
                back.number
            )));
        }
        let settled = match view.settled(app, Generation(request.generation)) {
            // A later generation also counts.
            Settled::Superseded(later) => view.settled(app, later),
            settled => settled,
        };
        let row = view.app(app);
        let alive = self
            .core
            .state()
            .and_then(|cluster_state| cluster_state.apps.get(&app))
            .map_or(0, |seen| seen.counts.alive());
        let wanted = row.as_ref().map_or(0, |row| row.wanted);
        // Only an operator can take the rollout further, so the wait is over.
        let awaits_promotion = view.awaits_promotion(app);
        let exit = self.core.model().apps.get(&app).and_then(|app| app.stop_cause()).filter(|why| why.code == "exited");
        let code = match &exit {
            _ if awaits_promotion => "awaits_promotion",
            Some(_) if settled == Settled::Yes => "exited",
            _ => "not_settled",
        };
        let reason = match &settled {
            Settled::Yes => exit.map(|why| why.text),
            Settled::Failed(why) => {
                return Err(Status::failed_precondition(format!("app \"{name}\" cannot settle: {why}")));
            }
            Settled::NotYet(why) => Some(why.clone()),
            Settled::Superseded(later) => Some(format!("the app has moved on to generation {later}")),
        };
        Ok(wire::AwaitProgress {
            wanted,
            ready: row.as_ref().map_or(0, |row| row.ready),
            surplus: alive.saturating_sub(wanted),
            settled: settled == Settled::Yes || awaits_promotion,
            reason: reason.map(|text| bellows_proto::types::Reason { code: code.to_owned(), text }),
        })
    }

    /// Explains the replica with this id, or everything with this name: an app, a node or a removed node.
    fn explain(&self, tenant: &str, subject: &str, with_nodes: bool) -> QueryResult<Vec<wire::Explanation>> {
        require_leader(&self.core)?;
        let view = self.core.view();
        let wire = |answers: Vec<Answer>| answers.into_iter().map(explanation_to_wire).collect();
        if let Ok(id) = subject.parse::<ReplicaId>() {
            return Ok(wire(view.explain_replica(id)));
        }
        let app = view.find_app(tenant, subject).map(|app| view.explain_app(app.id));
        let node = view
            .find_node(subject)
            .or_else(|| view.find_removed_node(subject))
            .filter(|_| with_nodes)
            .map(|node| view.explain_node(node));
        let found: Vec<Answer> = app.into_iter().chain(node).flatten().collect();
        match found.is_empty() {
            false => Ok(wire(found)),
            true => find_app(&self.core, tenant, subject).map(|app| wire(view.explain_app(app))),
        }
    }

    fn preview(&mut self, by: &Requester, key: &str, request: Request) -> QueryResult<AdmittedRequest> {
        require_leader(&self.core)?;
        let admission = self.core.preview(by, key, request).map_err(|refusal| status_of_refusal(&refusal))?;
        if let AdmittedAction::Propose(changes) = &admission.action {
            let changes: Vec<_> = changes.iter().collect();
            self.state_size.check(&self.core, &changes).map_err(|refusal| status_of_refusal(&refusal))?;
        }
        Ok(admission)
    }

    fn node_of(&self, by: &ApiCall, replica: ReplicaId) -> QueryResult<NodeId> {
        let (app, node) = locate(&self.core, replica)?;
        let target = self.core.view().target_of(app);
        let checked = by.check(target);
        // The caller's tenant reads the record, so that of a refusal does not name the app.
        let owner = match (target, &checked) {
            (AccessTarget::App(tenant, name), Ok(())) => format!(" of app {tenant}/{name}"),
            _ => String::new(),
        };
        by.notes.object(target.tenant(), format!("replica {replica}{owner}"));
        checked.map(|()| node)
    }

    fn membership(&self, node: NodeId) -> QueryResult<String> {
        match self.core.model().nodes.contains_key(&node) {
            true => Ok(self.core.model().cluster.clone()),
            false => {
                let name = self.core.model().node_name(node);
                let why =
                    format!("node {name} ({node}) was removed from this cluster; `bellows explain {name}` shows when");
                Err(Status::permission_denied(why))
            }
        }
    }

    fn status(&self, grant: &Grant) -> wire::StatusResponse {
        let (view, model) = (self.core.view(), self.core.model());
        let nodes = self.core.state().into_iter().flat_map(|state| state.nodes());
        let apps: Vec<_> = view.readable_apps(grant).into_iter().map(|app| view.ready_and_wanted(app)).collect();
        let count = |nodes: usize| u32::try_from(nodes).unwrap_or(u32::MAX);
        let fence = self.core.state().map(|cluster_state| cluster_state.fence);
        wire::StatusResponse {
            cluster: model.cluster.clone(),
            fence: fence.map(Into::into),
            leading: view.leads(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            nodes_up: count(nodes.filter(|(_, node)| node.liveness == Liveness::Up).count()),
            nodes: count(model.nodes.len()),
            apps: count(apps.len()),
            replicas_ready: apps.iter().map(|(ready, _)| ready).sum(),
            replicas_wanted: apps.iter().map(|(_, wanted)| wanted).sum(),
            replica_range: model.range.map(ClusterRange::replicas).unwrap_or_default(),
            app_range: model.range.map(ClusterRange::apps).unwrap_or_default(),
            observing: model.observing,
            dashboard: self.peers.own().dashboard,
            leader: self.known_leader().map(|leader| self.peers.address_of(leader.id)).unwrap_or_default(),
            members: count(model.group.members.len().max(1)),
            capabilities: bellows_types::feature_level::feature_names(true),
            members_up: count(self.peers.reachable().len()),
        }
    }

    fn gauges(&self) -> Gauges {
        Gauges {
            leading: self.leads_with_quorum(),
            knows_replicas: self.core.view().cluster().is_some_and(|cluster| !cluster.may_miss_replicas()),
            apps: self.core.model().app_names.len(),
            sessions: self.sessions.len(),
            term: self.raft.term,
            applied: self.raft.applied,
            proposals: self.proposals.len(),
        }
    }
}

/// Fails on a follower, which has no state of nodes and replicas.
pub(super) fn require_leader(core: &Core) -> QueryResult<()> {
    match core.view().leads() {
        true => Ok(()),
        false => Err(not_leading()),
    }
}

/// Also finds a removed app whose replicas are still known.
pub(super) fn find_app(core: &Core, tenant: &str, name: &str) -> QueryResult<AppId> {
    if let Some(app) = core.view().find_app(tenant, name) {
        return Ok(app.id);
    }
    let mut removed = core.state().into_iter().flat_map(|cluster_state| cluster_state.apps.iter().rev());
    let removed = removed.find(|(id, seen)| {
        seen.tenant == tenant && seen.name == name && seen.run_of.is_none() && !core.model().apps.contains_key(id)
    });
    removed.map(|(id, _)| *id).ok_or_else(|| {
        let names = core.model().app_names.keys().filter(|(of, _)| of == tenant).map(|(_, name)| name);
        let (tenant, nearest) = (tenant.to_owned(), nearest(name, names));
        status_of_refusal(&Refusal::UnknownApp { tenant, name: name.to_owned(), nearest })
    })
}

pub(super) fn locate(core: &Core, replica: ReplicaId) -> QueryResult<(AppId, NodeId)> {
    require_leader(core)?;
    core.view().locate(replica).ok_or_else(|| {
        if core.view().may_miss_replicas() {
            return Status::unavailable(format!(
                "no node has reported replica {replica} to the new leader yet; retry in a moment"
            ));
        }
        let text = format!("there is no replica {replica}; `bellows replicas --ended` lists all known ones");
        Status::not_found(text)
    })
}

fn explanation_to_wire(explanation: Answer) -> wire::Explanation {
    let Answer { question, answer, facts } = explanation;
    wire::Explanation { question, answer, facts }
}
