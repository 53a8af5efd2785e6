//! Checks the apps of a request against their earlier revisions and against other apps: kinds, projects, aliases and dependencies.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppId, AppSpec};

use crate::model::Model;
use crate::model::command::Refusal;
use crate::request::AppRequest;

/// The apps of one tenant by name, as they will be after the request.
type TenantApps<'a> = BTreeMap<&'a str, &'a AppSpec>;

/// Checks what a file may not change in an existing app.
pub(super) fn check_identity(spec: &AppSpec, current: Option<&AppSpec>) -> Result<(), Refusal> {
    let name = &spec.name;
    let owner = current.and_then(|current| current.template.project.as_ref());
    let problem = if spec.run_options().is_some() {
        "spec.run: only the controller sets it; declare a job instead".to_owned()
    } else if let Some(project) = owner.filter(|_| owner != spec.template.project.as_ref()) {
        format!(
            "spec.project: app {name} belongs to project {project}; name that project, choose another name, or remove the app first"
        )
    } else if current.is_some_and(|current| current.job().is_some() != spec.job().is_some()) {
        format!(
            "spec.kind: an app cannot change between service and job; run `bellows rm {name}` first, or choose another name"
        )
    } else {
        return Ok(());
    };
    Err(Refusal::BadSpec(problem))
}

/// Returns the apps that are in a project of the request, but neither in the request nor in `kept`.
pub(super) fn pruned(model: &Model, apps: &[AppRequest], kept: &BTreeSet<String>) -> Result<BTreeSet<AppId>, Refusal> {
    if apps.is_empty() {
        return Err(Refusal::BadSpec(
            "prune: no app is declared, so nothing is removed; use `bellows rm` for the last apps".to_owned(),
        ));
    }
    let specs = || apps.iter().map(|app| &app.spec);
    if let Some(spec) = specs().find(|spec| spec.template.project.is_none()) {
        return Err(Refusal::BadSpec(format!(
            "prune: it works within a project, and app {} has none; add `project: NAME` to each app",
            spec.name
        )));
    }
    let projects: BTreeSet<_> = specs().map(|spec| (&spec.tenant, &spec.template.project)).collect();
    let declared: BTreeSet<_> = specs().map(|spec| (&spec.tenant, &spec.name)).collect();
    let is_pruned = |spec: &AppSpec| {
        projects.contains(&(&spec.tenant, &spec.template.project))
            && !declared.contains(&(&spec.tenant, &spec.name))
            && !kept.contains(&spec.name)
    };
    Ok(model.declared_apps().filter(|app| is_pruned(&app.current.spec)).map(|app| app.id).collect())
}

pub(super) fn check(model: &Model, specs: &[&AppSpec], removed: &BTreeSet<AppId>) -> Result<(), Refusal> {
    let mut by_tenant: BTreeMap<&str, Vec<&AppSpec>> = BTreeMap::new();
    specs.iter().for_each(|spec| by_tenant.entry(&spec.tenant).or_default().push(spec));
    for (tenant, requested) in by_tenant {
        if requested.iter().all(|spec| spec.aliases.is_empty() && spec.release.depends_on.is_empty()) {
            continue;
        }
        let known = model.apps_of(tenant).filter(|app| !removed.contains(&app.id)).map(|app| &*app.current.spec);
        let all: TenantApps<'_> = known.chain(requested.iter().copied()).map(|spec| (&*spec.name, spec)).collect();
        let found = taken_alias(&all, &requested).or_else(|| unsound_dependency(&all, &requested));
        if let Some((spec, problem)) = found {
            return Err(Refusal::BadSpec(problem).of_app(spec, specs.len()));
        }
    }
    Ok(())
}

fn taken_alias<'a>(all: &TenantApps<'a>, requested: &[&'a AppSpec]) -> Option<(&'a AppSpec, String)> {
    let mut owners: BTreeMap<_, BTreeSet<&String>> = BTreeMap::new();
    for spec in all.values() {
        for name in spec.aliases.iter().chain([&spec.name]) {
            owners.entry((&spec.template.project, name)).or_default().insert(&spec.name);
        }
    }
    requested.iter().find_map(|spec| {
        spec.aliases.iter().find_map(|alias| {
            let other = owners.get(&(&spec.template.project, alias))?.iter().find(|owner| ***owner != spec.name)?;
            Some((
                *spec,
                format!("spec.aliases: {alias} is a name of app {other}; choose another one, or another `project`"),
            ))
        })
    })
}

/// Finds a dependency that does not exist, or that leads back to its app. Visits each app once.
fn unsound_dependency<'a>(all: &TenantApps<'a>, requested: &[&'a AppSpec]) -> Option<(&'a AppSpec, String)> {
    let mut entered = BTreeSet::new();
    let mut finished = BTreeSet::new();
    for spec in requested {
        if let Some(name) = spec.release.depends_on.iter().find(|name| !all.contains_key(name.as_str())) {
            return Some((
                spec,
                format!("spec.depends_on: there is no app {name}; apply it first, or in the same command"),
            ));
        }
        entered.insert(spec.name.as_str());
        let mut path = vec![(spec.name.as_str(), spec.release.depends_on.iter())];
        while let Some((name, rest)) = path.last_mut() {
            match rest.next().map(String::as_str) {
                None => {
                    finished.insert(*name);
                    path.pop();
                }
                Some(next) if finished.contains(next) || !all.contains_key(next) => {}
                Some(next) if entered.insert(next) => path.push((next, all[next].release.depends_on.iter())),
                Some(next) => {
                    let names: Vec<&str> = path.iter().map(|(name, _)| *name).chain([next]).collect();
                    return Some((
                        spec,
                        format!(
                            "spec.depends_on: apps would wait for each other ({}); remove one of these",
                            names.join(" -> ")
                        ),
                    ));
                }
            }
        }
    }
    None
}
