//! Applies committed commands to the model. Depends only on the model and the command, so all members agree.

mod access;
mod acme;
mod apps;
mod migrate;
mod nodes;
mod operations;
mod pools;
mod restore;
mod revocations;
mod runs;
mod scaling;
mod stops;
mod volumes;

use std::collections::BTreeMap;

use super::command::{Change, Command, LEADER, NodeState, Outcome, Refusal};
use super::quota::UNMEASURED;
use super::runs::RunStep;
use super::{App, IdempotentReply, ImageRecord, Model, RegistrySettings, SealedSecret};
use crate::effect::{Event, EventKind};
use crate::ids::{AppId, LogIndex, NodeId};
use crate::limits::{MAX_IDEMPOTENCY_KEYS, MAX_RECORDED_TERMINATIONS, MAX_REMEMBERED_APP_OUTCOMES};
use bellows_types::ImageManifests;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;

pub(crate) use self::apps::check_replicas;
pub use super::name_match::nearest;

/// `CountRecord::by` of a count that policies decided.
pub const POLICIES: &str = "its policies";
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub outcome: Outcome,
    /// Who changed what. Computed here, so that every replay of the log gives the same audit.
    pub events: Vec<Event>,
}

/// Applies one command. The index has no influence on the result.
pub fn apply(model: &mut Model, _index: LogIndex, command: &Command) -> Applied {
    if let Some(outcome) = earlier_reply(model, command) {
        return Applied { outcome, events: Vec::new() };
    }
    // A rollback by the leader ends a failure, so no quota refuses it.
    let checked =
        if command.by == LEADER { Ok(()) } else { model.check_quotas(&command.change, command.at, UNMEASURED, &[]) };
    let mut application = Application { model, command, events: Vec::new() };
    let outcome = checked.and_then(|()| application.run(&command.change)).unwrap_or_else(Outcome::Refused);
    application.forget_saved_folders();
    let events = application.events;
    store_reply(model, command, &outcome);
    Applied { outcome, events }
}

fn earlier_reply(model: &Model, command: &Command) -> Option<Outcome> {
    let reply = model.reply_to(&command.key)?;
    match is_repeated(&reply.change, &command.change) {
        true => Some(reply.outcome.clone()),
        false => Some(Outcome::Refused(Refusal::KeyReused { key: command.key.clone() })),
    }
}

/// Deadlines, nodes and versions are chosen when the request arrives, so a repetition may have others.
fn is_repeated(first: &Change, again: &Change) -> bool {
    use NodeState::Draining;
    match (first, again) {
        (
            Change::SetNodeState { node: first, state: Draining { .. } },
            Change::SetNodeState { node: again, state: Draining { .. } },
        ) => first == again,
        (Change::ApplyApps { fingerprint: first, .. }, Change::ApplyApps { fingerprint: again, .. }) => first == again,
        (Change::StartOperation(first), Change::StartOperation(again)) => {
            first.work.kind() == again.work.kind() && first.work.conflicts_with(&again.work)
        }
        (Change::Run(first), Change::Run(again)) => match (&first.step, &again.step) {
            (RunStep::Start(first), RunStep::Start(again)) => first.declaration == again.declaration,
            _ => first == again,
        },
        _ => first == again,
    }
}

fn store_reply(model: &mut Model, command: &Command, outcome: &Outcome) {
    if command.key.is_empty() {
        return;
    }
    // The specs would be kept a thousand times.
    let change = match &command.change {
        Change::ApplyApps { fingerprint, .. } => Change::ApplyApps {
            apps: Vec::new(),
            new_volumes: BTreeMap::new(),
            removed: Default::default(),
            fingerprint: *fingerprint,
            secrets: Vec::new(),
            is_rollback: false,
        },
        other => other.clone(),
    };
    model.keys.push(IdempotentReply { key: command.key.clone(), change, outcome: outcome.clone() });
    forget_oldest(&mut model.keys, MAX_IDEMPOTENCY_KEYS);
    if matches!(outcome, Outcome::Apps { .. }) {
        forget_large_replies(&mut model.keys);
    }
}

fn forget_large_replies(replies: &mut Vec<IdempotentReply>) {
    let mut apps = 0;
    let fits = |reply: &&IdempotentReply| {
        let is_within = apps <= MAX_REMEMBERED_APP_OUTCOMES;
        apps += if let Outcome::Apps { changed } = &reply.outcome { changed.len() } else { 0 };
        is_within
    };
    let kept = replies.iter().rev().take_while(fits).count();
    forget_oldest(replies, kept);
}

struct Application<'a> {
    model: &'a mut Model,
    command: &'a Command,
    events: Vec<Event>,
}

impl Application<'_> {
    fn run(&mut self, change: &Change) -> Result<Outcome, Refusal> {
        match change {
            Change::ApplyApp { spec, digest, expected } => return self.apply_app(spec, *digest, *expected),
            Change::ScaleApp { tenant, name, replicas, expected } => {
                return self.scale_app(tenant, name, *replicas, *expected);
            }
            Change::RemoveApp { tenant, name, expected } => return self.remove_app(tenant, name, *expected),
            Change::JoinNode { name, machine, labels } => return self.join(name, machine, labels.clone()),
            Change::SetNodeState { node, state } => return self.set_node_state(*node, *state),
            Change::SetShutdown { node, at } => return Ok(self.set_shutdown(*node, *at)),
            Change::RemoveNode { node } => return self.remove_node(*node),
            Change::RemoveImage { name } => return self.remove_image(name),
            Change::FoundCluster { cluster, incarnation, rebalances } => self.found(cluster, *incarnation, *rebalances),
            Change::RecordWanted { wanted } => {
                wanted.iter().for_each(|(app, decision)| self.record_wanted(*app, decision));
            }
            Change::RecordMemory { peaks } => self.record_memory(peaks),
            Change::RecordEnded { ended } => {
                self.model.ended.extend(ended.iter().cloned());
                forget_oldest(&mut self.model.ended, MAX_RECORDED_TERMINATIONS);
            }
            Change::RecordGood { app, revision } => self.record_good(*app, *revision),
            Change::SetRollout { app, revision, phase } => self.set_rollout(*app, *revision, phase),
            Change::RegisterImage { name, digest, manifests, size, source } => {
                self.register_image(name, (digest, manifests), *size, source)
            }
            Change::SetRegistry { host, settings } => self.set_registry(host, settings),
            Change::CreateToken { hash, expires } => self.add_join_token(hash, *expires),
            Change::Access(change) => return self.change_access(change),
            Change::RecordPorts { nodes, ports } => self.record_ports(nodes, ports),
            Change::ChooseRange(range) => self.model.range = self.model.range.or(Some(*range)),
            Change::SetGroup { group, description } => self.set_group(group, description),
            Change::Reseal { old, new } => self.model.reseal(old, new),
            Change::SetSecret { key, value } => self.set_secret(key, value.clone()),
            Change::RaiseFeatureLevel(level) => self.raise_feature_level(*level),
            Change::KeepFiles(kept) => return self.keep_files(kept),
            Change::Retired(change) => self.apply_retired(change)?,
            Change::ApplyApps { apps, new_volumes, removed, secrets, is_rollback, .. } => {
                return self.apply_apps(apps, new_volumes, removed, secrets, *is_rollback);
            }
            Change::SkipIds { incarnation } => self.skip_ids(*incarnation),
            Change::AwaitNodes { added, removed } => self.await_nodes(added, removed),
            Change::RecordVolume { key, generation, node, size } => self.record_volume(key, *generation, *node, *size),
            Change::RemoveVolume { key } => self.remove_volume(key)?,
            Change::RecordBackup { volumes } => self.record_backup(volumes),
            Change::SetSuccessors(successors) => self.model.successors.clone_from(successors),
            Change::RemoveSecret { key } => {
                self.model.check_secret_removal(key).map(|()| self.set_secret(key, None))?
            }
            Change::ForgetReplaced(file) => drop(self.model.replaced.remove(file)),
            Change::StartOperation(start) => return self.start_operation(start),
            Change::AdvanceOperation(step) => self.advance_operation(step),
            Change::CancelOperation { id } => return self.cancel_operation(*id),
            Change::Adopt { revision, volumes } => return self.adopt(revision.as_ref(), volumes),
            Change::AdoptNode(node) => return self.adopt_node(node),
            Change::RejectNode(node) => self.reject_node(node),
            Change::Acme(change) => self.change_acme(change),
            Change::OverrideScale(request) => return self.override_scale(request),
            Change::SetMetric(update) => self.set_metric(update)?,
            Change::Pool(change) => return self.change_pool(change),
            Change::Run(change) => return self.change_run(change),
            Change::SetRebalancing(is_on) => self.set_rebalancing(*is_on),
            Change::Resume => self.model.observing = false,
        }
        Ok(Outcome::Done)
    }

    fn audit(&mut self, kind: EventKind, app: Option<AppId>, node: Option<NodeId>, code: &str, text: String) {
        let reason = Reason::new(code, format!("{text}, by {}", self.command.by));
        self.events.push(Event { at: self.command.at, kind, app, replica: None, node, reason });
    }

    /// A higher incarnation follows a restored copy. A repetition changes nothing.
    fn found(&mut self, cluster: &str, incarnation: u64, rebalances: bool) {
        self.model.rebalances |= rebalances && self.model.incarnation == 0;
        if incarnation > self.model.incarnation {
            self.model.incarnation = incarnation;
            self.model.cluster = cluster.to_owned();
        }
    }

    fn set_secret(&mut self, key: &str, value: Option<SealedSecret>) {
        let text = self.model.set_secret(key, value, self.command.at);
        self.audit(EventKind::ClusterChanged, None, None, "secret_changed", text);
    }

    fn set_rebalancing(&mut self, is_on: bool) {
        if std::mem::replace(&mut self.model.rebalances, is_on) != is_on {
            let text = format!("rebalancing is turned {}", if is_on { "on" } else { "off" });
            self.audit(EventKind::ClusterChanged, None, None, "cluster_changed", text);
        }
    }

    fn register_image(
        &mut self,
        name: &str,
        (digest, manifests): (&str, &ImageManifests),
        size: bellows_types::Bytes,
        source: &str,
    ) {
        let image = ImageRecord {
            digest: digest.to_owned(),
            manifests: manifests.clone(),
            size,
            source: source.to_owned(),
            at: self.command.at,
        };
        let text = format!("image {name} stored as {}", image.digest);
        self.isolate_owner(name);
        self.model.images.insert(name.to_owned(), image);
        self.model.release_restored_images(name);
        self.audit(EventKind::ImageChanged, None, None, "image_stored", text);
    }

    fn set_registry(&mut self, host: &str, settings: &RegistrySettings) {
        self.isolate_owner(host);
        match *settings == RegistrySettings::default() {
            true => self.model.registries.remove(host),
            false => self.model.registries.insert(host.to_owned(), settings.clone()),
        };
        self.audit(EventKind::ImageChanged, None, None, "registry_changed", format!("registry {host} changed"));
    }

    fn remove_image(&mut self, name: &str) -> Result<Outcome, Refusal> {
        let (owner, own_name) = self.model.split_owner(name);
        let image = self.model.images.get(name).ok_or_else(|| self.model.unknown_image(owner, own_name))?;
        let uses = |app: &&App| {
            let tenant = Some(&*app.current.spec.tenant);
            let has_own =
                || self.model.images.get(&super::owned_key(tenant, name)).is_some_and(|own| own.digest == image.digest);
            let needs_shared = || self.model.access.isolated(&app.current.spec.tenant).is_none() || !has_own();
            let spec = &app.current.spec;
            (spec.template.main.image_digest == image.digest || spec.packed_files().any(|own| own == image.digest))
                && (owner == tenant || owner.is_none() && needs_shared())
        };
        if let Some(app) = self.model.apps.values().find(uses) {
            return Err(Refusal::ImageInUse { name: own_name.to_owned(), app: app.current.spec.name.clone() });
        }
        self.model.images.remove(name);
        self.audit(EventKind::ImageChanged, None, None, "image_removed", format!("image {name} removed"));
        Ok(Outcome::Done)
    }
}

/// Used in tables and as reason code.
pub fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Active => "active",
        NodeState::Cordoned => "cordoned",
        NodeState::Draining { .. } => "draining",
    }
}

pub(super) fn forget_oldest<T>(list: &mut Vec<T>, most: usize) {
    list.drain(..list.len().saturating_sub(most));
}

/// Returns whether a join token is known and has not expired.
pub fn token_holds(model: &Model, hash: &str, now: Timestamp) -> bool {
    model.tokens.get(hash).is_some_and(|expires| *expires > now)
}
