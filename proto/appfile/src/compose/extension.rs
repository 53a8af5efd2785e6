//! Merges `x-bellows` into the app. Names in it mean the project's services, volumes and secrets, and else those of the tenant.

use super::draft::AppDraft;
use super::merge::{merge, wrap};
use super::mounts::named_volume;
use super::secrets::declared_secret;
use super::tree::{ComposeResult, EXTENSION, Tree};
use crate::ImageBuild;

pub fn apply(draft: &mut AppDraft<'_>) -> ComposeResult {
    let Some(mut fields) = draft.service.get(EXTENSION).cloned() else { return Ok(()) };
    fields.map()?;
    draft.findings.unsupported(
        &fields,
        "name project tenant",
        "is set for the whole project; use --project-name or --tenant",
    );
    fields.children_at("ports").into_iter().for_each(|port| wrap(port, "port"));
    resolve_paths(draft, &mut fields)?;
    resolve_secrets(draft, &mut fields)?;
    for dependency in fields.children_at("depends_on") {
        if draft.project.find("services", dependency.text()?).is_some() {
            *dependency = dependency.holding(draft.project.app_name(dependency.text()?));
        }
    }
    for volume in fields.children_at("volumes") {
        resolve_volume(draft, volume)?;
    }
    // A changed route keeps `loopback`, and a changed volume its name.
    for (list, id) in [("routes", "listen"), ("ports", "port"), ("volumes", "path"), ("volumes", "name")] {
        for item in fields.children_at(list).into_iter().filter(|item| item.has(id)) {
            if let Some(translated) = draft.app.items_at(list).iter().find(|other| other.get(id) == item.get(id)) {
                add_missing_fields(item, translated);
            }
        }
    }
    if fields.has("policy")
        && let Some(replicas) = draft.app.remove("replicas")
    {
        draft.findings.no_effect(&replicas, "the policy decides; set its `min`");
    }
    merge(&mut draft.app, &fields);
    Ok(())
}

fn add_missing_fields(item: &mut Tree, defaults: &Tree) {
    for (name, value) in defaults.fields() {
        if !item.has(name) {
            item.insert(name, value.clone());
        }
    }
}

/// Paths are written relative to the Compose file, but the app document is for the working folder.
fn resolve_paths(draft: &AppDraft<'_>, fields: &mut Tree) -> ComposeResult {
    let resolve = |path: &mut Tree| {
        if !ImageBuild::is_remote(path.text()?) {
            *path = path.holding(draft.project.shown(&path.path()?));
        }
        Ok(())
    };
    if let Some(build) = fields.field_mut("build") {
        wrap(build, "context");
        if !draft.app.has("build") {
            build.set_default("context", ".");
        }
        build.field_mut("context").into_iter().try_for_each(resolve)?;
        build.children_at("contexts").into_iter().try_for_each(resolve)?;
        build.children_at("secrets").into_iter().filter_map(|secret| secret.field_mut("file")).try_for_each(resolve)?;
    }
    fields.children_at("files").into_iter().filter_map(|file| file.field_mut("from")).try_for_each(resolve)
}

fn resolve_secrets(draft: &mut AppDraft<'_>, fields: &mut Tree) -> ComposeResult {
    let mut resolve = |name: &mut Tree| {
        if draft.project.find("secrets", name.text()?).is_some() {
            *name = name.holding(declared_secret(draft, name)?);
        }
        Ok(())
    };
    for secret in fields.children_at("secrets") {
        wrap(secret, "name");
        if !secret.has("env") {
            secret.set_default("file", secret.require("name")?.text()?.to_owned());
        }
        secret.field_mut("name").into_iter().try_for_each(&mut resolve)?;
    }
    fields
        .children_at("routes")
        .into_iter()
        .filter_map(|route| route.get_mut("tls.secret"))
        .try_for_each(&mut resolve)?;
    for source in fields.children_at("policy.metrics").into_iter().flat_map(Tree::children_mut) {
        source.children_mut().into_iter().filter_map(|option| option.field_mut("secret")).try_for_each(&mut resolve)?;
    }
    // A secret replaces the value that the variable has under Docker.
    for variable in fields.items_at("secrets").iter().filter_map(|secret| secret.scalar_at("env")) {
        draft.app.field_mut("env").and_then(|env| env.remove(variable));
    }
    Ok(())
}

/// A volume is created by its use, so also an undeclared one belongs to the project.
fn resolve_volume(draft: &mut AppDraft<'_>, volume: &mut Tree) -> ComposeResult {
    let Some(name) = volume.remove("name") else { return Ok(()) };
    if draft.project.find("volumes", name.text()?).is_some() {
        add_missing_fields(volume, &named_volume(draft, &name)?);
    } else if draft.app.items_at("volumes").iter().any(|translated| translated.get("name") == Some(&name)) {
        volume.insert("name", name);
    } else {
        volume.set_default("name", draft.project.scoped_name(name.text()?));
    }
    Ok(())
}
