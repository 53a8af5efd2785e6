//! Commands that declare, scale and remove apps.

use std::collections::{BTreeMap, BTreeSet};

use super::scaling::has_pushed_metric;
use super::{Application, POLICIES, forget_oldest};
use crate::effect::EventKind;
use crate::ids::{AppId, Generation, NodeId, RevisionNumber, SpecDigest};
use crate::limits::MAX_REPLICAS;
use crate::model::checks::{check_fields, check_generation};
use crate::model::command::{AppDeclaration, Decision, LEADER, Outcome, Refusal};
use crate::model::release::next_wanted;
use crate::model::rollout::RolloutPhase;
use crate::model::runs::AppRuns;
use crate::model::secrets::NewSecret;
use crate::model::{App, CountRecord, Revision};
use bellows_types::app::{AppSpec, Autoscaling, Scale};
use bellows_types::reason::Reason;

/// With the current and the previous one, ten revisions are kept.
const MAX_EARLIER_REVISIONS: usize = 8;
/// The reason code of a count that `bellows scale` has set.
const SCALED: &str = "scaled";

impl Application<'_> {
    /// Changes nothing before all checks have passed.
    pub(super) fn apply_apps(
        &mut self,
        apps: &[AppDeclaration],
        new_volumes: &BTreeMap<String, NodeId>,
        removed: &BTreeSet<AppId>,
        secrets: &[NewSecret],
        is_rollback: bool,
    ) -> Result<Outcome, Refusal> {
        self.model.check_apps(apps, new_volumes, removed, secrets)?;
        secrets.iter().for_each(|secret| self.set_secret(&secret.key, Some(secret.value.clone())));
        let mut outcomes: Vec<Outcome> = removed.iter().filter_map(|id| self.remove_by_id(*id)).collect();
        new_volumes.iter().for_each(|(key, node)| self.add_volume(key, *node));
        for app in apps {
            // Only operators apply apps together, so no new secret starts a stopped one. Nor does a rollback.
            outcomes.push(match self.declare(&app.spec, app.digest, None, is_rollback)? {
                Outcome::App { app, .. } if !is_rollback && self.end_stop(app) => {
                    self.outcome_of_stop(app, Some("started"))
                }
                outcome => outcome,
            });
        }
        secrets.iter().try_for_each(|secret| self.roll_out_secret(&secret.key))?;
        if outcomes.len() == 1 {
            return Ok(outcomes.remove(0));
        }
        let changed = outcomes.into_iter().filter_map(|outcome| match outcome {
            Outcome::App { app, generation, changed: true } => Some((app, generation)),
            _ => None,
        });
        Ok(Outcome::Apps { changed: changed.collect() })
    }

    pub(super) fn apply_app(
        &mut self,
        spec: &AppSpec,
        digest: SpecDigest,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        check_fields(spec)?;
        if let Some(conflict) = self.model.find_route_conflict(spec) {
            return Err(Refusal::BadSpec(conflict));
        }
        // A new version of a secret is declared in the name of its operator.
        self.declare(spec, digest, expected, self.command.by == LEADER)
    }

    fn declare(
        &mut self,
        spec: &AppSpec,
        digest: SpecDigest,
        expected: Option<Generation>,
        is_rollback: bool,
    ) -> Result<Outcome, Refusal> {
        let Some(id) = self.model.app_named(spec).map(|app| app.id) else {
            return self.create_app(spec, digest, expected);
        };
        let outcome = self.change_app(id, spec, digest, expected, is_rollback)?;
        if is_rollback {
            self.model.keep_restored_image(id);
        }
        Ok(outcome)
    }

    fn create_app(
        &mut self,
        spec: &AppSpec,
        digest: SpecDigest,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        check_generation(&spec.name, Generation(0), expected)?;
        self.model.last_app.0 += 1;
        let first = self.revision(spec, digest, RevisionNumber(1));
        Ok(self.insert_app(self.model.last_app, first, RevisionNumber(0)))
    }

    /// Its generation and its next revision continue after `skipped_revision`.
    pub(super) fn insert_app(&mut self, id: AppId, current: Revision, skipped_revision: RevisionNumber) -> Outcome {
        let spec = current.spec.clone();
        let wanted = next_wanted(&spec.scale, 0);
        let generation = Generation(u64::from(skipped_revision.0) + 1);
        let app = App {
            memory_peak: None,
            keeps_restored_image: false,
            id,
            generation,
            run: None,
            runs: AppRuns::of_first(&current),
            current,
            previous: None,
            last_good: None,
            wanted,
            counted: self.count_record(count_reason(&spec.scale, None, wanted)),
            address: self.model.take_address(id),
            earlier: Vec::new(),
            skipped_revision,
            scale_override: None,
            pushed: BTreeMap::new(),
            rollout: RolloutPhase::Testing,
        };
        self.model.replace_routes(id, None, Some(&spec));
        self.model.forget_removed_service(&spec);
        self.model.apps.insert(id, app);
        self.model.app_names.insert((spec.tenant.clone(), spec.name.clone()), id);
        let text = format!("app {} declared with {wanted} wanted", spec.name);
        self.audit(EventKind::AppChanged, Some(id), None, "declared", text);
        Outcome::App { app: id, generation, changed: true }
    }

    pub(super) fn revision(&self, spec: &AppSpec, digest: SpecDigest, number: RevisionNumber) -> Revision {
        let (spec, at, by) = (Box::new(spec.clone()), self.command.at, self.command.by.clone());
        Revision {
            number,
            runs_since: number,
            same_as: Vec::new(),
            proven: false,
            later_volumes: Vec::new(),
            is_rollback: false,
            digest,
            spec,
            at,
            by,
        }
    }

    pub(super) fn change_app(
        &mut self,
        id: AppId,
        spec: &AppSpec,
        digest: SpecDigest,
        expected: Option<Generation>,
        is_rollback: bool,
    ) -> Result<Outcome, Refusal> {
        let app = self.app(id);
        check_generation(&spec.name, app.generation, expected)?;
        Ok(self.release(id, spec, digest, app.next_revision(), is_rollback))
    }

    /// Gives an app this spec, under this number if it is another one.
    pub(super) fn release(
        &mut self,
        id: AppId,
        spec: &AppSpec,
        digest: SpecDigest,
        number: RevisionNumber,
        is_rollback: bool,
    ) -> Outcome {
        let app = self.app(id);
        if app.is_as_declared(spec) {
            return Outcome::App { app: id, generation: app.generation, changed: false };
        }
        let wanted = next_wanted(&spec.scale, app.wanted);
        let same_spec = *app.current.spec == *spec;
        let same_program = app.current.spec.runs_same(spec);
        let mut next = (!same_spec).then(|| app.inherit(self.revision(spec, digest, number)));
        if let Some(next) = next.as_mut().filter(|_| self.model.group.stores_new_data()) {
            next.proven = app.trusts_source(spec, is_rollback).unwrap_or(next.proven) || app.restarts_in_layer(spec);
            next.is_rollback = is_rollback;
        }
        let recounted = wanted != app.wanted || app.current.spec.scale != spec.scale;
        let counted = recounted.then(|| self.count_record(count_reason(&spec.scale, Some(app.wanted), wanted)));
        if let Some(next) = next {
            self.replace_revision(id, next, is_rollback);
        }
        let app = self.app_mut(id);
        app.generation.0 += 1;
        app.wanted = wanted;
        app.counted = counted.unwrap_or_else(|| app.counted.clone());
        let generation = app.generation;
        let text = format!("app {} is at revision {}, {wanted} wanted", spec.name, app.current.number);
        let code = if same_program { "changed" } else { "new_revision" };
        self.audit(EventKind::AppChanged, Some(id), None, code, text);
        Outcome::App { app: id, generation, changed: true }
    }

    fn replace_revision(&mut self, id: AppId, next: Revision, is_rollback: bool) {
        let spec = next.spec.clone();
        let with_job = (!is_rollback || spec.job().is_some()) && self.model.follows_project_job(&spec);
        let app = self.app_mut(id);
        app.prepare_runs_for(&next, with_job);
        // `stop_on_errors: false` also resumes a rollout that was stopped.
        let is_resumed = spec.release.ignores_errors && !app.current.spec.release.ignores_errors;
        if !app.current.spec.runs_same(&spec) || (is_resumed && app.rollout.keeps_previous()) {
            app.rollout = RolloutPhase::Testing;
        }
        if next.proven {
            app.last_good = Some(next.clone());
        }
        app.keeps_restored_image &= app.current.spec.template.main.image_digest == spec.template.main.image_digest;
        app.pushed.retain(|name, _| has_pushed_metric(&spec, name));
        app.scale_override
            .take_if(|old| matches!(spec.scale, Scale::Fixed { .. }) || check_replicas(&spec, old.replicas).is_err());
        let before = std::mem::replace(&mut app.current, next);
        self.model.replace_routes(id, Some(&before.spec), Some(&spec));
        let app = self.app_mut(id);
        app.forget_earlier_schedule();
        app.earlier.extend(app.previous.replace(before));
        forget_oldest(&mut app.earlier, MAX_EARLIER_REVISIONS);
    }

    pub(super) fn scale_app(
        &mut self,
        tenant: &str,
        name: &str,
        replicas: u32,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        let id = self.model.find_app(tenant, name)?.id;
        let app = self.app(id);
        let (before, generation) = (app.wanted, app.generation);
        check_generation(name, generation, expected)?;
        if let Scale::Auto(bounds) = &app.current.spec.scale {
            return Err(Refusal::ScaledByPolicy { name: name.to_owned(), min: bounds.min, max: bounds.max });
        }
        check_replicas(&app.current.spec, replicas)?;
        let started = (replicas > 0).then(|| self.start_app(id));
        if before == replicas {
            return Ok(started.unwrap_or(Outcome::App { app: id, generation, changed: false }));
        }
        let counted = self.count_record(Reason::new(SCALED, format!("scaled from {before} to {replicas}")));
        let generation = Generation(generation.0 + 1);
        let app = self.app_mut(id);
        (app.wanted, app.counted, app.generation) = (replicas, counted, generation);
        let text = format!("app {name} scaled from {before} to {replicas}");
        self.audit(EventKind::Scaled, Some(id), None, "declared", text);
        Ok(Outcome::App { app: id, generation, changed: true })
    }

    /// Returns `None` if the app is gone already.
    fn remove_by_id(&mut self, id: AppId) -> Option<Outcome> {
        let app = self.model.apps.remove(&id)?;
        self.model.replace_routes(id, Some(&app.current.spec), None);
        self.model.release_address(app.address);
        self.model.remember_removed_service(&app.current.spec);
        app.runs.active.iter().for_each(|run| drop(self.model.apps.remove(run)));
        let AppSpec { tenant, name, .. } = *app.current.spec;
        self.audit(EventKind::AppChanged, Some(id), None, "removed", format!("app {name} removed"));
        self.model.app_names.remove(&(tenant, name));
        Some(Outcome::App { app: id, generation: Generation(app.generation.0 + 1), changed: true })
    }

    pub(super) fn remove_app(
        &mut self,
        tenant: &str,
        name: &str,
        expected: Option<Generation>,
    ) -> Result<Outcome, Refusal> {
        let id = self.model.find_app(tenant, name)?.id;
        let generation = self.app(id).generation;
        check_generation(name, generation, expected)?;
        Ok(self.remove_by_id(id).expect("the app was just found"))
    }

    /// Ignored if the app has a declared count by now.
    pub(super) fn record_wanted(&mut self, app: AppId, decision: &Decision) {
        let Some(app) = self.model.apps.get_mut(&app) else {
            return;
        };
        if matches!(app.current.spec.scale, Scale::Auto(_)) {
            app.wanted = decision.replicas;
            app.counted = CountRecord { at: decision.at, by: POLICIES.to_owned(), why: decision.why.clone() };
        }
    }

    pub(super) fn count_record(&self, why: Reason) -> CountRecord {
        CountRecord { at: self.command.at, by: self.command.by.clone(), why }
    }

    /// Ignored if another program was declared meanwhile.
    pub(super) fn record_good(&mut self, id: AppId, revision: RevisionNumber) {
        let is_tested = |app: &&mut App| app.current.runs_like(revision) && !app.rollout.keeps_previous();
        if let Some(app) = self.model.apps.get_mut(&id).filter(is_tested) {
            app.rollout = RolloutPhase::Testing;
            app.current.proven = true;
            app.runs.waits = false;
            app.last_good = Some(app.current.clone());
        }
    }

    pub(super) fn set_rollout(&mut self, id: AppId, revision: RevisionNumber, phase: &RolloutPhase) {
        let Some(app) = self.model.apps.get_mut(&id) else { return };
        if !app.current.runs_like(revision) || app.fallback().is_none() || !app.rollout.leads_to(phase) {
            return;
        }
        app.rollout = phase.clone();
        let RolloutPhase::Canary { step, .. } = *phase else { return };
        let (number, steps) = (app.current.number, app.canary_steps());
        let text = match steps.get(step as usize) {
            Some(one) => format!(
                "revision {number} gets {} of the requests (step {} of {})",
                one.share.percent(),
                step + 1,
                steps.len()
            ),
            None => format!("revision {number} has passed its canary steps"),
        };
        self.audit(EventKind::Rollout, Some(id), None, "canary_step", text);
    }

    fn app(&self, id: AppId) -> &App {
        self.model.apps.get(&id).expect("every id in app_names has its app")
    }

    pub(super) fn app_mut(&mut self, id: AppId) -> &mut App {
        self.model.apps.get_mut(&id).expect("every id in app_names has its app")
    }
}

pub(crate) fn check_replicas(spec: &AppSpec, replicas: u32) -> Result<(), Refusal> {
    let name = &spec.name;
    if spec.job().is_some() {
        return Err(Refusal::BadSpec(format!(
            "app {name} is a job, which has no number of replicas; `bellows run {name}` runs it"
        )));
    }
    if replicas > MAX_REPLICAS {
        return Err(Refusal::BadSpec(format!("{replicas} replicas are too many; use at most {MAX_REPLICAS}")));
    }
    if replicas > 1 && spec.template.main.mounts.has_one_writer() {
        let remedy = match spec.template.main.mounts.has_any_source() {
            true => "mount the folders that it only reads with `:ro`",
            false => "keep its data in a database and remove the volume",
        };
        return Err(Refusal::BadSpec(format!(
            "app {name} has a volume with one writer; use 0 or 1 replicas, or {remedy}"
        )));
    }
    if replicas > 1 && may_be_only_writer(spec) {
        return Err(Refusal::BadSpec(format!(
            "app {name} is declared as a single replica that writes to stored data, and two databases would damage it; if several can write at once, set `replicas` in its file (`deploy.replicas` in Compose)"
        )));
    }
    Ok(())
}

/// The Compose translation sets `shared` when a second service only reads a volume, so in a project it does not prove that two writers are safe.
fn may_be_only_writer(spec: &AppSpec) -> bool {
    let writes =
        spec.volumes().iter().any(|volume| !volume.read_only) || spec.template.main.mounts.has_writable_host_folder();
    let is_single = matches!(spec.scale, Scale::Fixed { replicas: ..=1 });
    writes && is_single && spec.release.recreates && spec.template.project.is_some()
}

impl App {
    /// Returns its number of replicas if `bellows scale` has set that, and no file has changed it since.
    pub fn scaled_count(&self) -> Option<u32> {
        let scale @ Scale::Fixed { .. } = &self.current.spec.scale else { return None };
        // A revision that takes the number over replaces the reason by one with two equal numbers.
        let is_taken_over = self.counted.why == count_reason(scale, Some(self.wanted), self.wanted);
        (self.counted.why.code == SCALED || is_taken_over).then_some(self.wanted)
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
