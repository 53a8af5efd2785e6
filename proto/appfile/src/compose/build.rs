//! `image` and `build`.

use bellows_types::Architecture;
use serde_json::json;

use super::draft::AppDraft;
use super::findings::Consequence;
use super::process::{labels, variables};
use super::tree::{ComposeResult, Tree};
use super::values::boolean;
use crate::ImageBuild;

pub fn add_image(draft: &mut AppDraft<'_>) -> ComposeResult {
    let service = draft.service;
    // Workers often name the image that the web service builds.
    let builder = || draft.project.uses.builders.get(image_name(service)?)?.get("build");
    let Some(build) = service.get("build").or_else(builder) else {
        draft.convert("image", "image", Tree::text);
        let has_image =
            image_name(service).is_some() || service.has("x-bellows.image") || service.has("x-bellows.build");
        return if has_image { Ok(()) } else { service.refuse("needs `image` or `build`") };
    };
    let mut fields = build.empty_map();
    if let Some(image) = service.get("image") {
        let text = "is built, and named after the app; remove `build` to pull it instead";
        draft.findings.note_with(Consequence::Information, image, "", text);
    }
    for tag in service.get("image").into_iter().chain(build.items_at("tags")) {
        if !tag.text()?.is_empty() && !tag.text()?.contains('@') {
            fields.push("tags", tag.holding(tag.text()?.trim_end_matches(":latest")));
        }
    }
    fields.insert("context", context(draft, build.get("context").unwrap_or(&build.holding(".")))?);
    for (key, value) in build.fields().iter().filter(|(_, value)| !value.is_null() && value.scalar() != Some("")) {
        match key.as_str() {
            "dockerfile" | "dockerfile_inline" | "target" | "network" => {
                fields.insert(key, value.holding(value.text()?))
            }
            "no_cache" | "pull" => fields.insert(key, value.holding(boolean(value)?)),
            "args" => fields.insert(key, variables(value, value.empty_map())?),
            "labels" => fields.insert(key, labels(value, value.empty_map())?),
            "additional_contexts" => {
                let mut contexts = value.clone();
                for one in contexts.children_mut() {
                    *one = context(draft, one)?;
                }
                fields.insert("contexts", contexts);
            }
            _ => {}
        }
    }
    for item in build.items_at("platforms") {
        match Architecture::of_platform(item.text()?) {
            Some(architecture) => fields.push("platforms", item.holding(format!("linux/{architecture}"))),
            None => draft.findings.no_effect(item, "nodes are linux/amd64 or linux/arm64"),
        }
    }
    for item in build.items_at("secrets") {
        fields.push("secrets", secret(draft, item)?);
    }
    draft.app.insert("build", fields);
    Ok(())
}

pub fn image_name(service: &Tree) -> Option<&str> {
    service.scalar_at("image").map(|name| name.trim_end_matches(":latest")).filter(|name| !name.is_empty())
}

fn context(draft: &AppDraft<'_>, value: &Tree) -> ComposeResult<Tree> {
    match value.text()? {
        text if text.starts_with("service:") => {
            value.refuse("a service cannot be a context; use a stage of the Dockerfile")
        }
        text if ImageBuild::is_remote(text) => Ok(value.clone()),
        _ => Ok(value.holding(draft.project.shown(&value.path()?))),
    }
}

fn secret(draft: &mut AppDraft<'_>, item: &Tree) -> ComposeResult<Tree> {
    item.check_keys("source target uid gid mode")?;
    draft.findings.without_effect(item, "uid gid mode", "set it in the Dockerfile's --mount");
    let source = item.require("source")?.text()?;
    let declaration = draft.project.declared("secrets", source, item)?;
    let variable = declaration.read("environment", Tree::text)?;
    if let Some(name) = variable.filter(|name| !draft.project.options.environment.contains_key(*name)) {
        draft.findings.note(item, format!("a build takes {name} from the environment, not from .env; export it"));
    }
    let file = declaration.read("file", Tree::path)?.map(|path| draft.project.shown(&path));
    Ok(item.holding(json!({ "id": item.scalar_at("target").unwrap_or(source), "file": file, "env": variable })))
}
