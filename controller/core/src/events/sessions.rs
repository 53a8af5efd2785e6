//! Accepts and rejects agent connections: Connecting -> Greet -> Hello -> live.
//!
//! Two agents may show the same node certificate: one that was restarted while its old connection still looks open, and one on a cloned
//! disk. They look alike when they connect, so the connected agent is probed:
//!
//! ```text
//! none is connected -------------------------------------------------> accepted
//! the same instance is connected (its network failed) ---------------> accepted, the older connection is closed
//! another instance is connected -> it is probed -> it answers -------> rejected, with instructions
//!                                       |-> its connection ends -----> accepted at once
//!                                       `-> silence for 1.5 s -------> accepted, the older connection is closed
//! ```
//!
//! When an agent exits, its kernel closes its connections, so the probe decides only in rare cases. For a moment after a connection
//! failed, only agents of the same boot are accepted, so that a clone that keeps trying cannot take the node over.

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{Effect, EventKind};
use crate::events::liveness;
use crate::ids::{Leadership, NodeId, OrderSequence, SessionId};
use crate::input::AgentIdentity;
use crate::limits::incarnation_step;
use crate::model::command::{Change, UnknownNode};
use crate::state::cluster::Timer;
use crate::state::node::{AgentSession, RivalAgent};
use bellows_types::reason::Reason;

/// How an agent gets an identity of its own.
const NEW_IDENTITY: &str = "on the cloned machine, remove the folder `identity` in the agent's state folder, and start the agent with --token (`bellows token` prints one) and its own --name";

/// Enough for a million restores. A broken agent cannot use up the numbers.
const MAX_INCARNATION: u64 = 1_000_000_000;

/// How a removed server becomes a node again.
const JOIN_AGAIN: &str = "remove the folder `identity` in its agent's state folder and start the agent with --token (`bellows token` prints one)";

struct Rejection {
    why: String,
    /// The agent tries again by itself.
    retry: bool,
}

impl Rejection {
    fn permanent(why: String) -> Self {
        Self { why, retry: false }
    }

    fn temporary(why: String) -> Self {
        Self { why, retry: true }
    }
}

/// An agent opened a stream.
pub fn connecting(
    ctx: &mut LeaderContext<'_>,
    node: NodeId,
    session: SessionId,
    agent: AgentIdentity,
    obeyed: Leadership,
) {
    if let Some(rejection) = note_unknown_node(ctx, node, &agent) {
        return reject(ctx, node, session, rejection);
    }
    let view = ctx.view();
    let checked = check_identity(&view, node, &agent).and_then(|()| check_boot(&view, node, &agent));
    if let Err(rejection) = checked {
        return reject(ctx, node, session, rejection);
    }
    let own = ctx.model.leadership(ctx.state.fence, ctx.state.leadership_id);
    if obeyed.fence > own.fence || obeyed.conflicts_with(&own) {
        return start_incarnation(ctx, node, session, obeyed, own);
    }
    let Some(status) = ctx.state.node(node) else { return };
    let connected = status.session.as_ref().filter(|open| open.agent.instance != agent.instance);
    match connected.map(|open| open.id) {
        Some(connected) => probe(ctx, node, connected, session, agent),
        None => open(ctx, node, session, agent),
    }
}

/// A node that joined after the restored backup keeps trying until an operator has decided.
fn note_unknown_node(ctx: &mut LeaderContext<'_>, id: NodeId, agent: &AgentIdentity) -> Option<Rejection> {
    let model = ctx.model;
    let is_known = model.nodes.contains_key(&id) || model.removed_node(id).is_some();
    if is_known || id <= model.last_node && model.incarnation == 1 {
        return None;
    }
    let name = if agent.name.is_empty() { format!("node-{}", id.0) } else { agent.name.clone() };
    let why = format!(
        "node {name} ({id}) is not in the cluster's state, which may come from an older backup; `bellows orphan adopt node/{name}` adds it"
    );
    if ctx.state.unknown_nodes.insert(id, UnknownNode { id, name, machine: agent.machine.clone() }).is_none() {
        ctx.emit(EventKind::Orphan, EventSubject::default(), Reason::new("unknown_node", why.clone()));
    }
    Some(Rejection::temporary(why))
}

/// An agent has obeyed another leader with this or a higher fence. If this controller was replaced, it cannot commit the new incarnation. If it
/// can, its state is an older copy, and a new incarnation keeps it from using the ids of replicas again.
fn start_incarnation(
    ctx: &mut LeaderContext<'_>,
    node: NodeId,
    session: SessionId,
    obeyed: Leadership,
    own: Leadership,
) {
    let name = ctx.view().node_name(node).into_owned();
    let is_later_restore = own.was_restored_after(&obeyed);
    let (obeyed, own) = (obeyed.fence, own.fence);
    let highest = obeyed.incarnation.max(own.incarnation);
    if highest >= MAX_INCARNATION {
        let why = format!("node {name} claims to have obeyed incarnation {highest}, which no controller starts");
        return reject(ctx, node, session, Rejection::permanent(why));
    }
    // A restore or a recovery leaves one member. Former members that return must not take the nodes back.
    if obeyed.incarnation > own.incarnation && ctx.model.group.members.len() > 1 && !is_later_restore {
        let why = format!(
            "node {name} belongs to incarnation {highest}, which has replaced these controllers; stop them. If these controllers are the later restore, remove all but one with `bellows member remove` until the nodes have connected"
        );
        if !std::mem::replace(&mut ctx.state.is_replacement_reported, true) {
            ctx.emit(EventKind::Refused, EventSubject::node(node), Reason::new("session_refused", why.clone()));
        }
        return reject(ctx, node, session, Rejection::temporary(why));
    }
    let cluster = ctx.model.cluster.clone();
    // Random, because this agent may not have seen an incarnation that an earlier restore has started from the same one.
    let step = incarnation_step(ctx.state.leadership_id);
    ctx.propose(Change::FoundCluster { cluster, incarnation: highest + step, rebalances: false });
    let why = format!(
        "node {name} has obeyed another leader (fence {obeyed}) than this one (fence {own}): this controller was replaced, or its state comes from an older copy and it starts a new incarnation"
    );
    reject(ctx, node, session, Rejection::temporary(why));
}

fn reject(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, Rejection { why, retry }: Rejection) {
    if !retry {
        ctx.emit(EventKind::Refused, EventSubject::node(node), Reason::new("session_refused", why.clone()));
    }
    ctx.effects.push(Effect::CloseSession { node, session, why, retry });
}

/// Lets the new agent wait until the connected one answers or times out.
fn probe(ctx: &mut LeaderContext<'_>, node: NodeId, connected: SessionId, session: SessionId, agent: AgentIdentity) {
    let now = ctx.now;
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let before = status.rival.take();
    // A rival that reconnects continues to wait; its time does not start again.
    let same = before.as_ref().filter(|before| before.agent.instance == agent.instance);
    let since = same.map_or(now, |before| before.since);
    status.rival = Some(RivalAgent { session: Some(session), agent, since });
    let timeout = since + ctx.limits.probe_timeout;
    if let Some(replaced) = before.and_then(|before| before.session) {
        let why = "another agent with this node's identity connected after this one; connect again".to_owned();
        reject(ctx, node, replaced, Rejection::temporary(why));
    }
    ctx.state.timers.insert((timeout, Timer::Node(node)));
    ctx.effects.push(Effect::Probe { node, session: connected, newcomer: session });
}

/// The connected agent answered a probe: the other one is a clone.
pub fn alive(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, rival: SessionId) {
    let now = ctx.now;
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let Some(open) = status.session.as_ref().filter(|open| open.id == session) else {
        return;
    };
    let (first, since) = (open.agent.clone(), open.since);
    let Some(second) = status.rival.take_if(|waiting| waiting.session == Some(rival)) else {
        return;
    };
    let name = ctx.view().node_name(node);
    let server = if first.boot == second.agent.boot { "this server" } else { "another server" };
    let why = format!(
        "node {name} is already connected from {server}, for {} (boot {}, instance {}); this agent (boot {}, instance {}) shows the same identity, as from a cloned disk; {NEW_IDENTITY}",
        now - since,
        short(&first.boot),
        short(&first.instance),
        short(&second.agent.boot),
        short(&second.agent.instance),
    );
    reject(ctx, node, rival, Rejection::permanent(why));
}

fn accept_rival(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let rival = ctx.state.node_mut(node).and_then(|status| status.rival.take());
    if let Some(RivalAgent { session: Some(session), agent, .. }) = rival {
        open(ctx, node, session, agent);
    }
}

/// Accepts a waiting agent when the connected one did not answer the probe in time.
pub fn accept_rival_after_timeout(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let due = ctx.now.0.saturating_sub(ctx.limits.probe_timeout.0);
    let rival = ctx.state.node(node).and_then(|status| status.rival.as_ref());
    if rival.is_some_and(|rival| rival.since.0 <= due) {
        accept_rival(ctx, node);
    }
}

fn open(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, agent: AgentIdentity) {
    let now = ctx.now;
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let replaced = status.session.take();
    status.last_agent = Some(agent.clone());
    let (sent, acknowledged) = (OrderSequence(0), OrderSequence(0));
    let opened = AgentSession {
        id: session,
        agent,
        live: false,
        sent,
        acknowledged,
        allowances_version: 0,
        bookings: Vec::new(),
        notice: None,
        since: now,
    };
    status.session = Some(opened);
    if let Some(old) = replaced {
        let why = "the agent opened a newer connection".to_owned();
        ctx.effects.push(Effect::CloseSession { node, session: old.id, why, retry: true });
        liveness::node_silent(ctx, node);
    }
    let fence = ctx.state.fence;
    ctx.effects.push(Effect::Greet { node, session, fence });
    let rival = ctx.state.node(node).and_then(|status| status.rival.as_ref()).and_then(|rival| rival.session);
    if let Some(newcomer) = rival {
        ctx.effects.push(Effect::Probe { node, session, newcomer });
    }
}

/// A stream ended. The replicas of the node keep running.
pub fn disconnected(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId) {
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    if let Some(rival) = &mut status.rival {
        rival.session.take_if(|waiting| *waiting == session);
    }
    if status.session.as_ref().is_some_and(|open| open.id == session) {
        status.session = None;
        liveness::node_silent(ctx, node);
        accept_rival(ctx, node);
    }
}

/// Returns whether this is the node's live session. Messages of older sessions are ignored.
pub fn is_live(ctx: &LeaderContext<'_>, node: NodeId, session: SessionId) -> bool {
    ctx.state.node(node).and_then(|status| status.live_session()).is_some_and(|live| live.id == session)
}

fn check_identity(view: &ClusterView<'_>, node: NodeId, agent: &AgentIdentity) -> Result<(), Rejection> {
    let Some(declared) = view.model.nodes.get(&node) else {
        return Err(Rejection::permanent(not_a_member(view, node)));
    };
    let name = view.node_name(node);
    if declared.machine != agent.machine {
        return Err(Rejection::permanent(format!(
            "node {name} belongs to another machine: this agent's identity was copied, as with a cloned disk; {NEW_IDENTITY}"
        )));
    }
    Ok(())
}

/// Rejects an agent of another boot while the node was heard a moment ago: no server restarts that fast, so it may be a clone.
fn check_boot(view: &ClusterView<'_>, node: NodeId, agent: &AgentIdentity) -> Result<(), Rejection> {
    let Some(status) = view.state.node(node).filter(|status| status.session.is_none()) else {
        return Ok(());
    };
    let other_boot = status.last_agent.as_ref().is_some_and(|last| last.boot != agent.boot);
    if status.ever_heard && view.now < status.heard + view.limits.node_late_after && other_boot {
        return Err(Rejection::temporary(format!(
            "node {} was connected {} ago from another boot of its server; an agent of this boot is accepted after {} of silence",
            view.node_name(node),
            view.now - status.heard,
            view.limits.node_late_after
        )));
    }
    Ok(())
}

/// Returns the message for an agent whose node was removed or never existed.
pub fn not_a_member(view: &ClusterView<'_>, node: NodeId) -> String {
    let Some(removed) = view.model.removed_node(node) else {
        return format!("node {node} is not part of this cluster; {NEW_IDENTITY}");
    };
    let (name, by, at) = (&removed.name, &removed.by, removed.at.utc());
    format!(
        "node {name} ({node}) was removed from this cluster by {by} at {at}. To add the server again, {JOIN_AGAIN}: it becomes a new node, which adopts or stops the replicas that still run there, and brings its volumes back"
    )
}

/// Returns enough of an id to tell two apart.
fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}
