//! `Core`: takes one input at a time and returns everything that has to be done because of it.
//!
//! ```text
//!            BecameLeader                          SteppedDown
//! follower ----------------> leader (ClusterState) ----------------> follower
//!    | Committed, Restored      | all inputs
//!    v the model only           v the model, the cluster state, orders
//! ```

use serde::{Deserialize, Serialize};

use crate::admission::{AdmissionContext, AdmittedAction, AdmittedRequest, admit};
use crate::autoscale;
use crate::certificates;
use crate::context::LeaderContext;
use crate::effect::Effect;
use crate::events::inventory::{self, Hello};
use crate::events::{
    changes, liveness, memory, node_ports, revocations, run_timers, sessions, terminated, traffic, volumes,
};
use crate::ids::{Fence, LogIndex, Token};
use crate::input::{Input, Request, Requester};
use crate::limits::{Limits, incarnation_step};
use crate::model::Model;
use crate::model::apply::apply;
use crate::model::command::{Change, Command, Outcome, Refusal};
use crate::model::permitted::PermittedOptions;
use crate::model::volumes::VolumeRecord;
use crate::operations;
use crate::plan::{self, allowances, orders, prefetch};
use crate::pools;
use crate::routing;
use crate::rules::Rules;
use crate::state::cluster::ClusterState;
use crate::state::pools::PoolsStatus;
use crate::tenant_limits;
use bellows_types::pool::PoolSpec;
use bellows_types::time::Timestamp;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// Name that the first leader gives to a new cluster.
    pub cluster: String,
    pub limits: Limits,
    /// Breaks ties between equal nodes.
    pub seed: u64,
    /// See [`Leadership`]. 0: agents cannot tell this process from another one with the same fence.
    pub leadership_id: u64,
    /// The declared state comes from a copy, so other leaders may have continued it: a new incarnation starts before anything else.
    pub restored: bool,
    /// What apps may use while the cluster has stored no settings.
    pub permitted: PermittedOptions,
    /// In the order in which they are tried.
    #[serde(default)]
    pub pools: Vec<PoolSpec>,
    /// Of this controller's gRPC server and dashboard. A single controller is not in the stored group.
    #[serde(default)]
    pub own_ports: Vec<u16>,
    /// This controller's number in the group, which events name.
    #[serde(default)]
    pub member: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster: "bellows".to_owned(),
            limits: Limits::default(),
            seed: 0,
            leadership_id: 0,
            restored: false,
            permitted: PermittedOptions::default(),
            pools: Vec::new(),
            own_ports: Vec::new(),
            member: 1,
        }
    }
}

/// The decisions of one controller. No clock, randomness or I/O: the same inputs lead to the same state.
#[derive(Clone, Debug, Serialize)]
pub struct Core {
    config: Config,
    #[serde(skip)]
    rules: Rules,
    model: Model,
    applied: LogIndex,
    /// Present while this member leads.
    state: Option<ClusterState>,
    now: Timestamp,
}

impl Core {
    pub fn new(config: Config) -> Self {
        Self::with_rules(config, Rules::default())
    }

    pub fn with_rules(config: Config, rules: Rules) -> Self {
        Self { config, rules, model: Model::default(), applied: LogIndex(0), state: None, now: Timestamp(0) }
    }

    pub fn step(&mut self, now: Timestamp, input: Input) -> Vec<Effect> {
        self.step_all(now, [input])
    }

    /// Takes in all inputs, and then decides once. A plan takes time for each replica of its app, so a leader with many
    /// waiting reports would never catch up if it planned for each of them.
    pub fn step_all(&mut self, now: Timestamp, inputs: impl IntoIterator<Item = Input>) -> Vec<Effect> {
        // Ticks come far more often, so this process has not run meanwhile.
        let paused_since = Some(self.now).filter(|last| now >= *last + self.config.limits.node_late_after);
        self.now = self.now.max(now);
        let mut effects = Vec::new();
        if let Some(since) = paused_since {
            self.as_leader(&mut effects, |ctx| liveness::leader_behind(ctx, since));
        }
        inputs.into_iter().for_each(|input| self.take_in(input, &mut effects));
        let restored = self.config.restored;
        self.as_leader(&mut effects, |ctx| decide(ctx, restored));
        effects
    }

    fn take_in(&mut self, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Committed { index, token, command } => self.committed(index, token, &command, effects),
            Input::Restored { index, model } => self.restored(index, *model, effects),
            Input::BecameLeader { term } => self.became_leader(term, effects),
            Input::SteppedDown => self.state = None,
            Input::Request { token, by, key, request } => self.request(token, by, key, request, effects),
            Input::ProposalDropped { token, why } => effects.push(Effect::Unanswered { token, why }),
            Input::Connecting { node, session, .. } if self.state.is_none() || self.config.restored => {
                let why = "this controller is not the leader; connect to another one".to_owned();
                effects.push(Effect::CloseSession { node, session, why, retry: true });
            }
            other => self.as_leader(effects, |ctx| handle(ctx, other)),
        }
    }

    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Returns the index of the last applied command.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns whether this member leads a cluster that agents and clients may use.
    pub fn is_ready(&self) -> bool {
        self.model.incarnation > 0
            && !self.config.restored
            && self.view().cluster().is_some_and(|view| !view.waits_for_id_skip())
    }

    /// Returns `None` on a follower.
    pub fn state(&self) -> Option<&ClusterState> {
        self.state.as_ref()
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Does nothing on a follower.
    fn as_leader(&mut self, effects: &mut Vec<Effect>, run: impl FnOnce(&mut LeaderContext<'_>)) {
        let Some(state) = &mut self.state else { return };
        let Config { limits, seed, .. } = &self.config;
        let (now, rules, model) = (self.now, &self.rules, &self.model);
        run(&mut LeaderContext { now, limits, rules, seed: *seed, model, state, effects });
    }

    fn committed(&mut self, index: LogIndex, token: Option<Token>, command: &Command, effects: &mut Vec<Effect>) {
        if index <= self.applied {
            return;
        }
        self.applied = index;
        let previous = self.model.incarnation;
        let removed = removed_volume(&self.model, &command.change);
        let applied = apply(&mut self.model, index, command);
        effects.extend(applied.events.into_iter().map(Effect::Event));
        match previous != 0 && previous != self.model.incarnation {
            true => self.lead_new_incarnation(effects),
            false => self.as_leader(effects, |ctx| {
                let gone = removed.iter().filter(|(key, _)| !ctx.model.volumes.contains_key(key));
                gone.for_each(|(key, record)| volumes::removed(ctx, key, record));
                changes::committed(ctx, command, &applied.outcome);
            }),
        }
        if let Some(token) = token {
            effects.push(Effect::Reply { token, outcome: applied.outcome });
        }
    }

    fn restored(&mut self, index: LogIndex, model: Model, effects: &mut Vec<Effect>) {
        self.model = model;
        self.applied = index;
        self.as_leader(effects, changes::model_replaced);
    }

    fn became_leader(&mut self, term: u64, effects: &mut Vec<Effect>) {
        let fence = Fence { incarnation: self.model.incarnation, term };
        let mut state = ClusterState::new(fence, self.now, self.config.limits.measured_after);
        state.reports_due = self.now + self.config.limits.time_to_report(self.model.nodes.len());
        state.leadership_id = self.config.leadership_id;
        state.pools = PoolsStatus::new(&self.config.pools);
        self.state = Some(state);
        let cluster = self.config.cluster.clone();
        let Config { restored, member, .. } = self.config;
        self.as_leader(effects, |ctx| {
            match ctx.model.incarnation {
                0 => ctx.propose(Change::FoundCluster { cluster, incarnation: 1, rebalances: true }),
                copied if restored => {
                    let incarnation = copied + incarnation_step(ctx.state.leadership_id);
                    ctx.propose(Change::FoundCluster {
                        cluster: ctx.model.cluster.clone(),
                        incarnation,
                        rebalances: false,
                    });
                }
                _ => {}
            }
            changes::start_leading(ctx, member);
        });
    }

    /// Starts anew after the incarnation changed: the fence is another one, so every agent must connect again.
    fn lead_new_incarnation(&mut self, effects: &mut Vec<Effect>) {
        let Some(state) = self.state.take() else { return };
        self.config.restored = false;
        for (node, status) in state.nodes() {
            let waiting = status.rival.as_ref().and_then(|rival| rival.session);
            for session in status.session.as_ref().map(|open| open.id).into_iter().chain(waiting) {
                let why =
                    "the controller takes over the cluster with restored or copied state; connect again".to_owned();
                effects.push(Effect::CloseSession { node, session, why, retry: true });
            }
        }
        self.became_leader(state.fence.term, effects);
        if let Some(restarted) = &mut self.state {
            restarted.has_quorum = state.has_quorum;
        }
    }

    fn request(&mut self, token: Token, by: Requester, key: String, request: Request, effects: &mut Vec<Effect>) {
        let why = match &self.state {
            None => Some("this controller is not the leader; ask another one"),
            Some(state) if !state.has_quorum => {
                Some("no quorum: nothing was changed. Check the other controllers (`bellows member ls`), then retry")
            }
            Some(_) if self.model.incarnation > 0 && !self.is_ready() => {
                Some("the cluster was restored and is starting; retry in a moment")
            }
            Some(_) => None,
        };
        if let Some(why) = why {
            effects.push(Effect::Unanswered { token, why: why.to_owned() });
            return;
        }
        match self.preview(&by, &key, request) {
            Ok(admission) => self.as_leader(effects, |ctx| carry_out(ctx, token, by.name(), key, admission.action)),
            Err(refusal) => effects.push(Effect::Reply { token, outcome: Outcome::Refused(refusal) }),
        }
    }

    /// Returns what a request would do now. Changes nothing.
    pub fn preview(&self, requester: &Requester, key: &str, request: Request) -> Result<AdmittedRequest, Refusal> {
        let not_leading = || Refusal::Conflict("this controller has just lost its leadership; retry".to_owned());
        let view = self.view().cluster().ok_or_else(not_leading)?;
        let permitted = if self.model.group.version > 0 { &self.model.group.permitted } else { &self.config.permitted };
        admit(&AdmissionContext { view, permitted, own_ports: &self.config.own_ports, requester, key }, request)
    }
}

fn carry_out(ctx: &mut LeaderContext<'_>, token: Token, by: &str, key: String, action: AdmittedAction) {
    let outcome = match action {
        AdmittedAction::Answer(outcome) => outcome,
        AdmittedAction::Propose(mut changes) => {
            changes.iter().for_each(|change| plan::trial::before_change(ctx, change));
            let last = changes.pop().map(|change| Command { at: ctx.now, by: by.to_owned(), key, change });
            changes.into_iter().for_each(|change| ctx.propose_as(by, change));
            return ctx.effects.extend(last.map(|command| Effect::Propose { token: Some(token), command }));
        }
        AdmittedAction::StopReplicas(ids) => {
            let slots: Vec<_> = ids.into_iter().filter_map(|id| ctx.state.replicas.find(id)).collect();
            slots.into_iter().for_each(|slot| changes::discard(ctx, slot));
            Outcome::Done
        }
        AdmittedAction::KillReplica(id) => {
            plan::kill::kill(ctx, id, by);
            Outcome::Done
        }
        AdmittedAction::RestartReplica(id) => {
            plan::replacements::restart(ctx, id, by);
            Outcome::Done
        }
        AdmittedAction::NoteFolders(app, folders) => {
            let status = ctx.state.apps.entry(app).or_default();
            status.image_folders = folders;
            status.is_on_new_servers |= ctx.model.nodes.is_empty();
            Outcome::Done
        }
        AdmittedAction::ChangeLayer(task) => {
            ctx.start_task(task);
            Outcome::Done
        }
        AdmittedAction::DeleteFile(node, label, state) => {
            ctx.state.volumes.delete(node, label, state);
            Outcome::Done
        }
    };
    ctx.effects.push(Effect::Reply { token, outcome });
}

/// Returns the volume that a command is about to remove. Afterwards the model no longer says where its file is.
fn removed_volume(model: &Model, change: &Change) -> Option<(String, VolumeRecord)> {
    let Change::RemoveVolume { key } = change else { return None };
    Some((key.clone(), *model.volumes.get(key)?))
}

/// Takes in what only a leader receives.
fn handle(ctx: &mut LeaderContext<'_>, input: Input) {
    match input {
        Input::Tick => {
            ctx.state.to_plan.append(&mut ctx.state.to_plan_at_tick);
            autoscale::callers::update(ctx);
            autoscale::evaluate::mark_all(ctx);
            autoscale::readers::assign(ctx);
            autoscale::evaluate::record_counts(ctx);
            terminated::record(ctx);
            memory::record(ctx);
            node_ports::record(ctx);
            prefetch::plan(ctx);
            revocations::advance(ctx);
            plan::restore::record_awaited_nodes(ctx);
            routing::mark_unconfirmed(ctx);
            routing::refresh_fallbacks(ctx);
            plan::volumes::mark_waiting(ctx);
            plan::layers::sweep(ctx);
            routing::send_notices(ctx);
            ctx.state.tenant_limits.is_use_due = true;
            ctx.state.operations.due = true;
            ctx.state.certificates.due = true;
        }
        Input::Backlog { since } => liveness::leader_behind(ctx, since),
        Input::Quorum { heard } => {
            let regained = heard && !ctx.state.has_quorum;
            ctx.state.has_quorum = heard;
            if regained {
                ctx.plan_all();
            }
        }
        Input::Connecting { node, session, agent, obeyed } => sessions::connecting(ctx, node, session, agent, obeyed),
        Input::Alive { node, session, newcomer } => sessions::alive(ctx, node, session, newcomer),
        Input::Hello { node, session, facts, inventory, remembered } => {
            inventory::hello(ctx, node, session, Hello { facts: *facts, inventory, remembered });
        }
        Input::Report { node, session, report } => inventory::report(ctx, node, session, report),
        Input::Subscribe { node, session, apps, dropped } => traffic::subscribe(ctx, node, session, apps, dropped),
        Input::Traffic { node, session, report } => traffic::report(ctx, node, session, report),
        Input::Metrics { node, session, readings } => autoscale::readers::reported(ctx, node, session, readings),
        Input::Images { node, session, report } => prefetch::reported(ctx, node, session, report),
        Input::Revocations { node, session, version, revocations } => {
            revocations::reported(ctx, (node, session), version, revocations)
        }
        Input::Volumes { node, session, report } if sessions::is_live(ctx, node, session) => {
            volumes::reported(ctx, node, Some(report))
        }
        Input::Volumes { .. } => {}
        Input::ChallengesServed { node, version } => certificates::challenges_served(ctx, node, version),
        Input::TaskProgress { id, transferred } => {
            ctx.state.operations.of_task(id).into_iter().for_each(|progress| progress.transferred = transferred);
        }
        Input::TaskEnded { id, result } => {
            plan::volumes::task_ended(ctx, id, &result);
            plan::layer_moves::task_ended(ctx, id, &result);
            certificates::task_ended(ctx, id, &result);
            pools::task_ended(ctx, id, &result);
            operations::task_ended(ctx, id, result);
        }
        Input::Disconnected { node, session } => sessions::disconnected(ctx, node, session),
        // `Core::step` handles these.
        Input::Committed { .. }
        | Input::Restored { .. }
        | Input::BecameLeader { .. }
        | Input::SteppedDown
        | Input::ProposalDropped { .. }
        | Input::Request { .. } => {}
    }
}

/// Decides what follows from the new state, and sends it.
fn decide(ctx: &mut LeaderContext<'_>, restored: bool) {
    run_timers(ctx);
    // The operations of a restored state are outdated. The skip ends them.
    match ctx.view().waits_for_id_skip() {
        true => plan::restore::skip_ids(ctx),
        false if restored => {}
        false => {
            operations::advance_all(ctx);
            certificates::advance(ctx);
        }
    }
    autoscale::evaluate::evaluate_changed(ctx);
    plan::plan_changed_apps(ctx);
    if !restored {
        pools::advance(ctx);
    }
    tenant_limits::send(ctx);
    orders::send(ctx);
    routing::send_changes(ctx);
    allowances::send(ctx);
    // An agent keeps the capacity of an ended replica until the acknowledgement, so the orders and bookings come first.
    ctx.effects.sort_by_key(|effect| matches!(effect, Effect::Acknowledge { .. }));
}
