//! Applies committed commands to the model. Depends only on the model and the command, so all members agree.

use std::collections::BTreeMap;

use super::command::{Change, Command, Decision, NodeState, Outcome, Refusal};
use super::{App, CountRecord, IdempotentReply, ImageRecord, Model, Node, RegistrySettings, RemovedNode, Revision};
use crate::effect::{Event, EventKind};
use crate::ids::{AppId, Generation, LogIndex, NodeId, RevisionNumber, SpecDigest};
use crate::limits::{MAX_IDEMPOTENCY_KEYS, MAX_RECORDED_TERMINATIONS, MAX_REMOVED_NODES, MAX_REPLICAS};
use bellows_types::app::{AppSpec, Autoscaling, Scale};
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;

pub use super::name_match::nearest;

/// `CountRecord::by` of a count that policies decided.
pub const POLICIES: &str = "its policies";
/// With the current and the previous one, ten revisions are kept.
const MAX_EARLIER_REVISIONS: usize = 8;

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
    let mut application = Application { model, command, events: Vec::new() };
    let outcome = application.run().unwrap_or_else(Outcome::Refused);
    let events = application.events;
    store_reply(model, command, &outcome);
    Applied { outcome, events }
}

fn earlier_reply(model: &Model, command: &Command) -> Option<Outcome> {
    if command.key.is_empty() {
        return None;
    }
    let reply = model.keys.iter().find(|reply| reply.key == command.key)?;
    match is_repeated(&reply.change, &command.change) {
        true => Some(reply.outcome.clone()),
        false => Some(Outcome::Refused(Refusal::KeyReused { key: command.key.clone() })),
    }
}

/// The deadline of a drain is computed when the request arrives, so a repetition has another one.
fn is_repeated(first: &Change, again: &Change) -> bool {
    use NodeState::Draining;
    match (first, again) {
        (
            Change::SetNodeState { node: first, state: Draining { .. } },
            Change::SetNodeState { node: again, state: Draining { .. } },
        ) => first == again,
        _ => first == again,
    }
}

fn store_reply(model: &mut Model, command: &Command, outcome: &Outcome) {
    if command.key.is_empty() {
        return;
    }
    let (key, change, outcome) = (command.key.clone(), command.change.clone(), outcome.clone());
    model.keys.push(IdempotentReply { key, change, outcome });
    forget_oldest(&mut model.keys, MAX_IDEMPOTENCY_KEYS);
}

struct Application<'a> {
    model: &'a mut Model,
    command: &'a Command,
    events: Vec<Event>,
}

impl Application<'_> {
    fn run(&mut self) -> Result<Outcome, Refusal> {
        match &self.command.change {
            Change::ApplyApp { spec, digest, expected } => return self.apply_app(spec, *digest, *expected),
            Change::ScaleApp { tenant, name, replicas, expected } => {
                return self.scale_app(tenant, name, *replicas, *expected);
            }
            Change::RemoveApp { tenant, name, expected } => return self.remove_app(tenant, name, *expected),
            Change::JoinNode { name, machine, labels } => return self.join(name, machine, labels.clone()),
            Change::SetNodeState { node, state } => return self.set_node_state(*node, *state),
            Change::RemoveNode { node } => return self.remove_node(*node),
            Change::RemoveImage { name } => return self.remove_image(name),
            Change::FoundCluster { cluster, incarnation } => self.found(cluster, *incarnation),
            Change::RecordWanted { wanted } => {
                wanted.iter().for_each(|(app, decision)| self.record_wanted(*app, decision));
            }
            Change::RecordEnded { ended } => {
                self.model.ended.extend(ended.iter().cloned());
                forget_oldest(&mut self.model.ended, MAX_RECORDED_TERMINATIONS);
            }
            Change::RecordGood { app, revision } => self.record_good(*app, *revision),
            Change::RollBack { app, revision } => self.roll_back(*app, *revision)?,
            Change::RegisterImage { name, digest, size, source } => {
                let image =
                    ImageRecord { digest: digest.clone(), size: *size, source: source.clone(), at: self.command.at };
                self.model.images.insert(name.clone(), image);
                self.audit(
                    EventKind::ImageChanged,
                    None,
                    None,
                    "image_stored",
                    format!("image {name} stored as {digest}"),
                );
            }
            Change::SetRegistry { host, settings } => self.set_registry(host, settings),
            Change::CreateToken { hash, expires } => {
                let now = self.command.at;
                self.model.tokens.retain(|_, until| *until > now);
                self.model.tokens.insert(hash.clone(), *expires);
            }
            Change::ChooseRange(range) => self.model.range = self.model.range.or(Some(*range)),
            Change::SetGroup { group, description } => {
                self.model.group.clone_from(group);
                self.audit(EventKind::ClusterChanged, None, None, "cluster_changed", description.clone());
            }
            Change::Reseal { old, new } => self.model.reseal(old, new),
            Change::SetSecret { key, value } => {
                let text = self.model.set_secret(key, value.clone(), self.command.at);
                self.audit(EventKind::ClusterChanged, None, None, "secret_changed", text);
            }
            Change::SetVolumes { volumes, description } => {
                for (key, volume) in volumes {
                    match volume {
                        Some(volume) => self.model.volumes.insert(key.clone(), *volume),
                        None => self.model.volumes.remove(key),
                    };
                }
                self.audit(EventKind::ClusterChanged, None, None, "volume_changed", description.clone());
            }
            Change::Resume => self.model.observing = false,
        }
        Ok(Outcome::Done)
    }

    fn audit(&mut self, kind: EventKind, app: Option<AppId>, node: Option<NodeId>, code: &str, text: String) {
        let reason = Reason::new(code, format!("{text}, by {}", self.command.by));
        self.events.push(Event { at: self.command.at, kind, app, replica: None, node, reason });
    }

    /// A higher incarnation follows a restored copy. A repetition changes nothing.
    fn found(&mut self, cluster: &str, incarnation: u64) {
        if incarnation > self.model.incarnation {
            self.model.incarnation = incarnation;
            self.model.cluster = cluster.to_owned();
        }
    }

    fn find_app(&self, tenant: &str, name: &str) -> Result<AppId, Refusal> {
        let key = (tenant.to_owned(), name.to_owned());
        self.model.app_names.get(&key).copied().ok_or_else(|| {
            let names = self.model.app_names.keys().filter(|(of, _)| of == tenant).map(|(_, name)| name);
            Refusal::UnknownApp { tenant: key.0.clone(), name: key.1.clone(), nearest: nearest(name, names) }
        })
    }

    fn apply_app(
        &mut self,
        spec: &AppSpec,
        digest: SpecDigest,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        if let Err(errors) = spec.validate() {
            let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
            return Err(Refusal::BadSpec(texts.join("\n")));
        }
        if let Some(conflict) = self.model.find_route_conflict(spec) {
            return Err(Refusal::BadSpec(conflict));
        }
        let key = (spec.tenant.clone(), spec.name.clone());
        match self.model.app_names.get(&key).copied() {
            None => self.create_app(spec, digest, expected),
            Some(id) => self.change_app(id, spec, digest, expected),
        }
    }

    fn create_app(
        &mut self,
        spec: &AppSpec,
        digest: SpecDigest,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        check_generation(&spec.name, Generation(0), expected)?;
        self.model.last_app.0 += 1;
        let id = self.model.last_app;
        let (wanted, generation) = (next_wanted(&spec.scale, 0), Generation(1));
        let current = self.revision(spec, digest, RevisionNumber(1));
        let counted = self.count_record(count_reason(&spec.scale, None, wanted));
        let (address, earlier) = (self.model.free_address(id), Vec::new());
        let app = App { id, generation, current, previous: None, last_good: None, wanted, counted, address, earlier };
        self.model.route_index.replace(id, None, Some(spec));
        self.model.apps.insert(id, app);
        self.model.app_names.insert((spec.tenant.clone(), spec.name.clone()), id);
        let text = format!("app {} declared with {wanted} wanted", spec.name);
        self.audit(EventKind::AppChanged, Some(id), None, "declared", text);
        Ok(Outcome::App { app: id, generation, changed: true })
    }

    fn revision(&self, spec: &AppSpec, digest: SpecDigest, number: RevisionNumber) -> Revision {
        let (spec, at, by) = (Box::new(spec.clone()), self.command.at, self.command.by.clone());
        Revision { number, runs_since: number, same_as: Vec::new(), proven: false, digest, spec, at, by }
    }

    fn change_app(
        &mut self,
        id: AppId,
        spec: &AppSpec,
        digest: SpecDigest,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        let app = self.app(id);
        check_generation(&spec.name, app.generation, expected)?;
        let wanted = next_wanted(&spec.scale, app.wanted);
        let same_spec = *app.current.spec == *spec;
        if same_spec && wanted == app.wanted {
            return Ok(Outcome::App { app: id, generation: app.generation, changed: false });
        }
        let same_program = app.current.spec.runs_same(spec);
        let number = RevisionNumber(app.current.number.0 + 1);
        let next = (!same_spec).then(|| app.inherit(self.revision(spec, digest, number)));
        let recounted = wanted != app.wanted || app.current.spec.scale != spec.scale;
        let counted = recounted.then(|| self.count_record(count_reason(&spec.scale, Some(app.wanted), wanted)));
        if let Some(next) = next {
            self.replace_revision(id, next);
        }
        let app = self.app_mut(id);
        app.generation.0 += 1;
        app.wanted = wanted;
        app.counted = counted.unwrap_or_else(|| app.counted.clone());
        let generation = app.generation;
        let text = format!("app {} is at revision {}, {wanted} wanted", spec.name, app.current.number);
        let code = if same_program { "changed" } else { "new_revision" };
        self.audit(EventKind::AppChanged, Some(id), None, code, text);
        Ok(Outcome::App { app: id, generation, changed: true })
    }

    fn replace_revision(&mut self, id: AppId, next: Revision) {
        let spec = next.spec.clone();
        let app = self.app_mut(id);
        if next.proven {
            app.last_good = Some(next.clone());
        }
        let before = std::mem::replace(&mut app.current, next);
        self.model.route_index.replace(id, Some(&before.spec), Some(&spec));
        let app = self.app_mut(id);
        app.earlier.extend(app.previous.replace(before));
        forget_oldest(&mut app.earlier, MAX_EARLIER_REVISIONS);
    }

    fn scale_app(
        &mut self,
        tenant: &str,
        name: &str,
        replicas: u32,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        let id = self.find_app(tenant, name)?;
        let app = self.app(id);
        let (before, generation) = (app.wanted, app.generation);
        check_generation(name, generation, expected)?;
        if let Scale::Auto(bounds) = &app.current.spec.scale {
            return Err(Refusal::ScaledByPolicy { name: name.to_owned(), min: bounds.min, max: bounds.max });
        }
        if replicas > MAX_REPLICAS {
            return Err(Refusal::BadSpec(format!("{replicas} replicas are too many; use at most {MAX_REPLICAS}")));
        }
        if replicas > 1 && app.current.spec.mounts.has_one_writer() {
            return Err(Refusal::BadSpec(format!(
                "app {name} has a volume with one writer; use 0 or 1 replicas, or set `shared: true` on the volume"
            )));
        }
        if before == replicas {
            return Ok(Outcome::App { app: id, generation, changed: false });
        }
        let counted = self.count_record(Reason::new("scaled", format!("scaled from {before} to {replicas}")));
        let generation = Generation(generation.0 + 1);
        let app = self.app_mut(id);
        (app.wanted, app.counted, app.generation) = (replicas, counted, generation);
        let text = format!("app {name} scaled from {before} to {replicas}");
        self.audit(EventKind::Scaled, Some(id), None, "declared", text);
        Ok(Outcome::App { app: id, generation, changed: true })
    }

    fn remove_app(&mut self, tenant: &str, name: &str, expected: Option<Generation>) -> Result<Outcome, Refusal> {
        let id = self.find_app(tenant, name)?;
        let generation = self.app(id).generation;
        check_generation(name, generation, expected)?;
        if let Some(app) = self.model.apps.remove(&id) {
            self.model.route_index.replace(id, Some(&app.current.spec), None);
        }
        self.model.app_names.remove(&(tenant.to_owned(), name.to_owned()));
        self.audit(EventKind::AppChanged, Some(id), None, "removed", format!("app {name} removed"));
        Ok(Outcome::App { app: id, generation: Generation(generation.0 + 1), changed: true })
    }

    /// Ignored if the app has a declared count by now.
    fn record_wanted(&mut self, app: AppId, decision: &Decision) {
        let Some(app) = self.model.apps.get_mut(&app) else {
            return;
        };
        if matches!(app.current.spec.scale, Scale::Auto(_)) {
            app.wanted = decision.replicas;
            app.counted = CountRecord { at: decision.at, by: POLICIES.to_owned(), why: decision.why.clone() };
        }
    }

    fn count_record(&self, why: Reason) -> CountRecord {
        CountRecord { at: self.command.at, by: self.command.by.clone(), why }
    }

    /// Ignored if another program was declared meanwhile.
    fn record_good(&mut self, id: AppId, revision: RevisionNumber) {
        if let Some(app) = self.model.apps.get_mut(&id).filter(|app| app.current.runs_like(revision)) {
            app.current.proven = true;
            app.last_good = Some(app.current.clone());
        }
    }

    fn roll_back(&mut self, id: AppId, revision: RevisionNumber) -> Result<(), Refusal> {
        let on_trial = self.model.apps.get(&id).filter(|app| app.current.number == revision);
        let Some(good) = on_trial.and_then(App::fallback).cloned() else {
            return Ok(());
        };
        let text = format!("revision {revision} did not work in time; back to revision {}", good.number);
        self.audit(EventKind::AppChanged, Some(id), None, "rolled_back", text);
        self.change_app(id, &good.spec, good.digest, None).map(drop)
    }

    fn join(&mut self, name: &str, machine: &str, labels: BTreeMap<String, String>) -> Result<Outcome, Refusal> {
        let known = self.model.node_names.get(name);
        if let Some(node) = known.and_then(|id| self.model.nodes.get_mut(id)) {
            if node.machine != machine {
                return Err(Refusal::NodeNameTaken { name: name.to_owned() });
            }
            node.labels = labels;
            return Ok(Outcome::Node { node: node.id });
        }
        self.model.last_node.0 += 1;
        let id = self.model.last_node;
        let (name, machine) = (name.to_owned(), machine.to_owned());
        let text = format!("node {name} joined");
        let node = Node { id, name, machine, labels, state: NodeState::Active, joined: self.command.at };
        self.model.node_names.insert(node.name.clone(), id);
        self.model.nodes.insert(id, node);
        self.audit(EventKind::NodeChanged, None, Some(id), "joined", text);
        Ok(Outcome::Node { node: id })
    }

    fn set_node_state(&mut self, id: NodeId, state: NodeState) -> Result<Outcome, Refusal> {
        let Some(node) = self.model.nodes.get_mut(&id) else {
            return Err(unknown_node(id));
        };
        let changed = node.state != state;
        node.state = state;
        let text = format!("node {} is now {}", node.name, state_name(state));
        if changed {
            self.audit(EventKind::NodeChanged, None, Some(id), state_name(state), text);
        }
        Ok(Outcome::Node { node: id })
    }

    fn remove_node(&mut self, id: NodeId) -> Result<Outcome, Refusal> {
        let Some(node) = self.model.nodes.remove(&id) else {
            return Err(unknown_node(id));
        };
        self.model.node_names.remove(&node.name);
        self.audit(EventKind::NodeChanged, None, Some(id), "removed", format!("node {} removed", node.name));
        let (at, by) = (self.command.at, self.command.by.clone());
        self.model.removed.push(RemovedNode { id, name: node.name, at, by });
        forget_oldest(&mut self.model.removed, MAX_REMOVED_NODES);
        Ok(Outcome::Node { node: id })
    }

    fn set_registry(&mut self, host: &str, settings: &RegistrySettings) {
        match *settings == RegistrySettings::default() {
            true => self.model.registries.remove(host),
            false => self.model.registries.insert(host.to_owned(), settings.clone()),
        };
        self.audit(EventKind::ImageChanged, None, None, "registry_changed", format!("registry {host} changed"));
    }

    fn remove_image(&mut self, name: &str) -> Result<Outcome, Refusal> {
        let Some(image) = self.model.images.get(name) else {
            let nearest = nearest(name, self.model.images.keys());
            return Err(Refusal::UnknownImage { name: name.to_owned(), nearest });
        };
        let uses = |app: &&App| app.current.spec.image_digest == image.digest;
        if let Some(app) = self.model.apps.values().find(uses) {
            return Err(Refusal::ImageInUse { name: name.to_owned(), app: app.current.spec.name.clone() });
        }
        self.model.images.remove(name);
        self.audit(EventKind::ImageChanged, None, None, "image_removed", format!("image {name} removed"));
        Ok(Outcome::Done)
    }

    fn app(&self, id: AppId) -> &App {
        self.model.apps.get(&id).expect("every id in app_names has its app")
    }

    fn app_mut(&mut self, id: AppId) -> &mut App {
        self.model.apps.get_mut(&id).expect("every id in app_names has its app")
    }
}

fn check_generation(name: &str, actual: Generation, expected: Option<Generation>) -> Result<(), Refusal> {
    match expected.filter(|expected| *expected != actual) {
        Some(expected) => Err(Refusal::WrongGeneration { name: name.to_owned(), expected, actual }),
        None => Ok(()),
    }
}

fn unknown_node(id: NodeId) -> Refusal {
    Refusal::UnknownNode { name: id.to_string(), nearest: None }
}

/// Used in tables and as reason code.
pub fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Active => "active",
        NodeState::Cordoned => "cordoned",
        NodeState::Draining { .. } => "draining",
    }
}

/// Returns why an app file leads to this count.
fn count_reason(scale: &Scale, before: Option<u32>, wanted: u32) -> Reason {
    match (scale, before) {
        (Scale::Fixed { .. }, None) => Reason::new("declared", format!("declared with {wanted}")),
        (Scale::Fixed { .. }, Some(before)) => {
            Reason::new("declared", format!("declared with {wanted}, {before} before"))
        }
        (Scale::Auto(Autoscaling { min, max, .. }), None) => {
            Reason::new("lower_bound", format!("policies decide between {min} and {max}, starting with {wanted}"))
        }
        (Scale::Auto(Autoscaling { min, max, .. }), Some(before)) => Reason::new(
            "bounds_changed",
            format!("policies decide between {min} and {max} from now on, {before} before"),
        ),
    }
}

pub(super) fn forget_oldest<T>(list: &mut Vec<T>, most: usize) {
    list.drain(..list.len().saturating_sub(most));
}

/// With policies the count stays, within the new bounds.
fn next_wanted(scale: &Scale, before: u32) -> u32 {
    match scale {
        Scale::Fixed { replicas } => *replicas,
        Scale::Auto(bounds) => before.clamp(bounds.min, bounds.max),
    }
}

/// Returns whether a join token is known and has not expired.
pub fn token_holds(model: &Model, hash: &str, now: Timestamp) -> bool {
    model.tokens.get(hash).is_some_and(|expires| *expires > now)
}
