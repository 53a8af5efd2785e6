//! Checks of requests that depend on the declared state. Admission runs them, and they run again when the entry is applied.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::{AppSpec, MetricPolicy};

use super::command::{AdoptedRevision, AppDeclaration, OperationStart, Refusal, UnknownNode};
use super::name_match::nearest;
use super::operations::{Operation, TransferSource, Work};
use super::secrets::{NewSecret, set_certificate_command};
use super::volumes::{VolumeRecord, key_in_command, shares_volume, volume_keys};
use super::{App, Model, object_key, split_key, with_tenant_flag};
use crate::ids::{AppId, Generation, NodeId, OperationId};

/// For each volume, the names of its apps with whether they share it.
type VolumeUsers<'a> = BTreeMap<String, BTreeMap<&'a String, bool>>;
/// The versions of the secrets that are stored together with apps, by key.
type NewVersions<'a> = BTreeMap<&'a str, u32>;

impl Model {
    /// Checks apps as a whole. `new_volumes` and `secrets` are created with them, and `removed` go first.
    pub fn check_apps(
        &self,
        apps: &[AppDeclaration],
        new_volumes: &BTreeMap<String, NodeId>,
        removed: &BTreeSet<AppId>,
        secrets: &[NewSecret],
    ) -> Result<(), Refusal> {
        if secrets.iter().zip(self.last_secret_version + 1..).any(|(secret, next)| secret.version != next) {
            let problem = "another secret was set at the same moment, so nothing was changed; apply again";
            return Err(Refusal::Conflict(problem.to_owned()));
        }
        let new_secrets: NewVersions<'_> = secrets.iter().map(|secret| (&*secret.key, secret.version)).collect();
        let mut users = VolumeUsers::new();
        if apps.iter().any(|app| !app.spec.volumes().is_empty()) {
            // The newest spec that mounts a volume says whether its app shares it.
            let staying = || self.declared_apps().filter(|app| !removed.contains(&app.id));
            let earlier = staying().filter_map(App::fallback).chain(staying().map(|app| &app.current));
            for spec in earlier.map(|revision| &revision.spec).chain(apps.iter().map(|app| &app.spec)) {
                for (key, mount) in volume_keys(spec).zip(spec.volumes()) {
                    users.entry(key).or_default().insert(&spec.name, mount.shared);
                }
            }
        }
        for AppDeclaration { spec, expected, .. } in apps {
            let known = self.app_named(spec);
            check_generation(&spec.name, known.map_or(Generation(0), |app| app.generation), *expected)?;
            let checked = check_fields(spec)
                .and_then(|()| self.check_secrets(spec, known, &new_secrets))
                .and_then(|()| self.check_metric_secrets(spec, known, &new_secrets))
                .and_then(|()| check_sharing(spec, known, &users))
                .and_then(|()| self.check_volumes(spec, known, new_volumes));
            checked.map_err(|refusal| refusal.of_app(spec, apps.len()))?;
        }
        let specs: Vec<&AppSpec> = apps.iter().map(|app| &*app.spec).collect();
        match self.find_route_conflict_among(&specs, removed) {
            Some((index, conflict)) => Err(Refusal::BadSpec(conflict).of_app(specs[index], apps.len())),
            None => Ok(()),
        }
    }

    /// An adopted app may name versions that the state lacks. They must not block other changes of it.
    fn check_secrets(&self, spec: &AppSpec, known: Option<&App>, new: &NewVersions<'_>) -> Result<(), Refusal> {
        let has = |version| known.is_some_and(|app| app.current.spec.secrets().any(|(_, old)| old == version));
        for (index, (mount, version)) in spec.secrets().enumerate().filter(|(_, (_, version))| !has(*version)) {
            let key = object_key(&spec.tenant, &mount.name);
            if self.secret_version(&key, version).is_none() && new.get(&*key) != Some(&version) {
                return Err(Refusal::BadSpec(format!(
                    "spec.secrets[{index}]: version {version} of secret {key} was removed; apply the app's file instead"
                )));
            }
        }
        let had = |name| {
            known.is_some_and(|app| {
                app.current.spec.traffic.routes.iter().any(|old| old.certificate_secret() == Some(name))
            })
        };
        for (index, route) in spec.traffic.routes.iter().enumerate() {
            let key = route.certificate_secret().filter(|name| !had(*name)).map(|name| object_key(&spec.tenant, name));
            if let Some(key) = key.filter(|key| !self.secrets.contains_key(key) && !new.contains_key(&**key)) {
                let command = set_certificate_command(&key);
                return Err(Refusal::BadSpec(format!(
                    "spec.routes[{index}].tls: there is no secret {key}; run {command}"
                )));
            }
        }
        Ok(())
    }

    fn check_metric_secrets(&self, spec: &AppSpec, known: Option<&App>, new: &NewVersions<'_>) -> Result<(), Refusal> {
        let had = |name: &str| {
            known.is_some_and(|app| {
                app.current.spec.metrics().iter().flat_map(MetricPolicy::secrets).any(|old| old == name)
            })
        };
        let exists = |key: String| self.secrets.contains_key(&key) || new.contains_key(&*key);
        for (index, metric) in spec.metrics().iter().enumerate() {
            if let Some(name) = metric.secrets().find(|name| !had(name) && !exists(object_key(&spec.tenant, name))) {
                let (key, name) = (object_key(&spec.tenant, name), with_tenant_flag(&spec.tenant, name));
                return Err(Refusal::BadSpec(format!(
                    "spec.policy.metrics[{index}]: there is no secret {key}; run `bellows secret set {name}`"
                )));
            }
        }
        Ok(())
    }

    /// Only a change of the list of volumes is checked, so that an app can be changed while its volumes are moved or missing.
    fn check_volumes(
        &self,
        spec: &AppSpec,
        known: Option<&App>,
        new_volumes: &BTreeMap<String, NodeId>,
    ) -> Result<(), Refusal> {
        let before: BTreeSet<String> = known.into_iter().flat_map(|app| volume_keys(&app.current.spec)).collect();
        let after: BTreeSet<String> = volume_keys(spec).collect();
        if before == after {
            return Ok(());
        }
        before.union(&after).try_for_each(|key| self.require_unlocked(key))?;
        let mut home = None;
        for (index, key) in volume_keys(spec).enumerate() {
            let invalid = |problem: String| Refusal::BadSpec(format!("volumes[{index}].name: {problem}"));
            let name = split_key(&key).1;
            let node = self.volumes.get(&key).map(|volume| volume.node).or_else(|| new_volumes.get(&key).copied());
            let node =
                node.ok_or_else(|| invalid(format!("volume {name} was removed meanwhile; apply the file again")))?;
            let home = *home.get_or_insert(node);
            if node != home {
                let (there, home, volume) = (self.node_name(node), self.node_name(home), key_in_command(&key));
                return Err(invalid(format!(
                    "volume {name} is on {there}, the app's others are on {home}; run `bellows volume move {volume} {home}`"
                )));
            }
        }
        Ok(())
    }

    pub fn require_unlocked(&self, key: &str) -> Result<(), Refusal> {
        self.operation_on(key).map_or(Ok(()), |running| Err(Refusal::Conflict(running.lock_message(self))))
    }

    pub fn check_volume_removal(&self, key: &str) -> Result<(), Refusal> {
        if !self.volumes.contains_key(key) {
            return Err(Refusal::unknown_volume(key));
        }
        self.require_unlocked(key)?;
        self.volume_users(key).next().map_or(Ok(()), |app| Err(in_use("volume", key, app)))
    }

    pub fn check_secret_removal(&self, key: &str) -> Result<(), Refusal> {
        if !self.secrets.contains_key(key) {
            return Err(Refusal::NotFound(format!("there is no secret {key}; `bellows secret ls` lists them")));
        }
        self.secret_users(key).next().map_or(Ok(()), |app| Err(in_use("secret", key, app)))
    }

    /// Returns a running operation that the request joins: a rollout releases the newest version, however often that changes.
    pub fn check_operation_start(&self, start: &OperationStart) -> Result<Option<&Operation>, Refusal> {
        if let Some(running) = self.conflicting_operation(&start.work) {
            return match start.work {
                Work::SecretRollout(_) | Work::Drain(_) => Ok(Some(running)),
                Work::Transfer(_) | Work::KeyRotation => Err(Refusal::Conflict(running.lock_message(self))),
            };
        }
        if start.parent.is_some_and(|parent| !self.operations.contains_key(&parent)) {
            return Err(Refusal::Conflict("the drain is over".to_owned()));
        }
        let Work::Transfer(transfer) = &start.work else { return Ok(None) };
        if !self.nodes.contains_key(&transfer.to) {
            return Err(Refusal::UnknownNode { name: self.node_name(transfer.to).into_owned(), nearest: None });
        }
        let is_gone = |key: &&String| self.volumes.get(*key).is_none_or(|volume| !volume.is_created());
        match transfer.volumes.keys().find(is_gone) {
            Some(key) if transfer.source == TransferSource::Nodes => Err(Refusal::unknown_volume(key)),
            _ => Ok(None),
        }
    }

    pub fn check_cancellation(&self, id: OperationId) -> Result<(), Refusal> {
        let operation = self.operation(id).ok_or_else(|| Refusal::unknown_operation(id))?;
        let problem = match operation.phase {
            phase if phase.has_ended() => format!("has finished: {}", phase.name()),
            _ if operation.committed => {
                "has replaced the data and finishes in a moment; `bellows orphan ls` lists the earlier data".to_owned()
            }
            _ => return Ok(()),
        };
        Err(Refusal::Conflict(format!("{} {problem}", operation.describe(self))))
    }

    pub fn check_adoption(
        &self,
        revision: Option<&AdoptedRevision>,
        volumes: &BTreeMap<String, VolumeRecord>,
    ) -> Result<(), Refusal> {
        let changed =
            || Refusal::Conflict("the cluster has changed meanwhile; run `bellows orphan ls` again".to_owned());
        for (key, volume) in volumes {
            self.require_unlocked(key)?;
            let is_outdated = self.volumes.get(key).is_some_and(|known| known.generation >= volume.generation);
            if is_outdated || !self.nodes.contains_key(&volume.node) {
                return Err(changed());
            }
        }
        let Some(AdoptedRevision { app, declaration, .. }) = revision else { return Ok(()) };
        let spec = &*declaration.spec;
        if self.app_named(spec).is_none() && self.has_given_out(*app) {
            return Err(Refusal::Conflict(format!(
                "the id {app} belongs to another app by now; remove this orphan, and apply its file"
            )));
        }
        for key in volume_keys(spec) {
            self.require_unlocked(&key)?;
            let conflicts =
                |other: &AppSpec| other.name != spec.name && !(shares_volume(spec, &key) && shares_volume(other, &key));
            if let Some(other) = self.volume_users(&key).find(|other| conflicts(&other.current.spec)) {
                return Err(in_use("volume", &key, other));
            }
        }
        check_fields(spec)?;
        self.find_route_conflict(spec).map_or(Ok(()), |conflict| Err(Refusal::Conflict(conflict)))
    }

    pub fn check_node_adoption(&self, UnknownNode { id, name, .. }: &UnknownNode) -> Result<(), Refusal> {
        if self.nodes.contains_key(id) || self.removed_node(*id).is_some() {
            return Err(Refusal::Conflict(format!("node {name} was adopted or removed meanwhile")));
        }
        match self.node_names.contains_key(name) {
            true => Err(Refusal::Conflict(format!(
                "another node has the name {name}. If that is an earlier identity of the same server, run `bellows node rm {name}` first"
            ))),
            false => Ok(()),
        }
    }

    pub fn find_app(&self, tenant: &str, name: &str) -> Result<&App, Refusal> {
        let key = (tenant.to_owned(), name.to_owned());
        self.app_names.get(&key).and_then(|id| self.apps.get(id)).ok_or_else(|| {
            let names = self.apps_of(tenant).map(|app| &app.current.spec.name);
            Refusal::UnknownApp { tenant: key.0.clone(), name: key.1.clone(), nearest: nearest(name, names) }
        })
    }
}

/// Only new and changed mounts are checked, so that the error names the app that causes the conflict.
fn check_sharing(spec: &AppSpec, known: Option<&App>, users: &VolumeUsers<'_>) -> Result<(), Refusal> {
    let before = known.map_or(&[][..], |app| app.current.spec.volumes());
    for (index, (key, mount)) in volume_keys(spec).zip(spec.volumes()).enumerate() {
        let is_new = !before.iter().any(|old| old.name == mount.name && old.shared == mount.shared);
        let mut others =
            users.get(&key).filter(|_| is_new).into_iter().flatten().filter(|(other, _)| ***other != spec.name);
        if let Some((other, _)) = others.find(|(_, shares)| !(**shares && mount.shared)) {
            return Err(Refusal::BadSpec(format!(
                "volumes[{index}].name: app {other} uses volume {}; choose another name, remove that app (`apply --prune` does so in a project), or apply it without the volume first, and wait until that rollout is complete. If both programs can use the files at once, set `shared: true` in both apps",
                mount.name
            )));
        }
    }
    Ok(())
}

pub fn check_fields(spec: &AppSpec) -> Result<(), Refusal> {
    spec.validate().map_err(|errors| {
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        Refusal::BadSpec(texts.join("\n"))
    })
}

pub fn check_generation(name: &str, actual: Generation, expected: Option<Generation>) -> Result<(), Refusal> {
    match expected.filter(|expected| *expected != actual) {
        Some(expected) => Err(Refusal::WrongGeneration { name: name.to_owned(), expected, actual }),
        None => Ok(()),
    }
}

fn in_use(kind: &str, key: &str, app: &App) -> Refusal {
    Refusal::Conflict(format!("app {} uses {kind} {key}; change or remove the app first", app.current.spec.name))
}
