//! Merges Compose files, and a service with the one that it extends. Short forms are expanded first, so that both sides have one shape.

use serde_json::json;

use super::tree::{ComposeResult, MergeTag, Tree, TreeValue};

/// Their items are `NAME=VALUE` or `NAME`.
const LISTS_OF_FIELDS: [&str; 8] = [
    "environment",
    "labels",
    "sysctls",
    "depends_on",
    "networks",
    "build.args",
    "build.labels",
    "build.additional_contexts",
];
/// Keys of Compose and of app files whose parts mean nothing alone.
const REPLACED: [&str; 7] = ["command", "entrypoint", "test", "before_release", "startup", "liveness", "readiness"];

pub fn expand_short_forms(service: &mut Tree) -> ComposeResult {
    if let Some(build) = service.get_mut("build") {
        wrap(build, "context");
    }
    for key in LISTS_OF_FIELDS {
        service.get_mut(key).map(list_to_fields).transpose()?;
    }
    for key in ["env_file", "label_file", "tmpfs"] {
        if let Some(value) = service.get_mut(key) {
            value.value = TreeValue::List(value.items().to_vec());
        }
    }
    for (key, field) in [
        ("env_file", "path"),
        ("label_file", "path"),
        ("secrets", "source"),
        ("configs", "source"),
        ("build.secrets", "source"),
    ] {
        service.children_at(key).into_iter().for_each(|item| wrap(item, field));
    }
    service.children_at("volumes").into_iter().try_for_each(expand_mount)
}

/// Makes a single value the only field of a mapping.
pub fn wrap(value: &mut Tree, field: &str) {
    if value.scalar().is_some() {
        value.value = TreeValue::Map(vec![(field.to_owned(), value.clone())]);
    }
}

fn list_to_fields(list: &mut Tree) -> ComposeResult {
    let TreeValue::List(items) = &list.value else { return list.map().map(drop) };
    let mut fields = list.empty_map();
    for item in items {
        let text = item.scalar().ok_or_else(|| item.expected("NAME or NAME=VALUE, in quotes if it has a colon"))?;
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        fields.insert(name, item.holding(value));
    }
    list.value = fields.value;
    Ok(())
}

fn expand_mount(mount: &mut Tree) -> ComposeResult {
    const OPTIONS: [&str; 14] = [
        "ro",
        "rw",
        "nocopy",
        "z",
        "Z",
        "cached",
        "delegated",
        "consistent",
        "shared",
        "slave",
        "private",
        "rshared",
        "rslave",
        "rprivate",
    ];
    let Some(text) = mount.scalar() else { return Ok(()) };
    let invalid = || mount.expected("SOURCE:/PATH or SOURCE:/PATH:ro");
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        ["", ..] => return Err(invalid()),
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] if !options.contains('/') => (Some(source), target, options),
        _ => return Err(invalid()),
    };
    let is_bind = source.is_some_and(|source| source.starts_with(['.', '/', '~']));
    let mut long =
        mount.holding(json!({ "type": if is_bind { "bind" } else { "volume" }, "source": source, "target": target }));
    for option in options.split_terminator(',') {
        match option {
            "ro" | "rw" => long.set_default("read_only", option == "ro"),
            "nocopy" => long.set_default("volume.nocopy", true),
            "z" | "Z" => long.set_default("bind.selinux", option),
            "cached" | "delegated" | "consistent" => long.set_default("consistency", option),
            _ if OPTIONS.contains(&option) => long.set_default("bind.propagation", option),
            _ => return Err(mount.unknown("option", option, &OPTIONS)),
        }
    }
    mount.value = long.value;
    Ok(())
}

/// Merges a later file into the earlier ones. Names of services are not keys, so a service may be called `test`.
pub fn merge_file(base: &mut Tree, later: &Tree) {
    merge_fields(base, later, &|_, section, later| merge_fields(section, later, &|_, one, later| merge(one, later)));
}

/// Merges two services, or an app and its `x-bellows`.
pub fn merge(base: &mut Tree, later: &Tree) {
    merge_fields(base, later, &|key, base, later| match (&mut base.value, &later.value) {
        _ if REPLACED.contains(&key) => *base = later.clone(),
        (TreeValue::List(items), TreeValue::List(added)) if key != "args" => merge_items(key, items, added),
        // A variable without a value is taken from the environment, so it replaces an earlier value.
        (_, TreeValue::Map(_)) if matches!(key, "environment" | "args") => {
            merge_fields(base, later, &|_, base, later| *base = later.clone());
        }
        _ => merge(base, later),
    });
}

fn merge_fields(base: &mut Tree, later: &Tree, merge_field: &dyn Fn(&str, &mut Tree, &Tree)) {
    match (&base.value, &later.value) {
        (_, TreeValue::Null) => {}
        (TreeValue::Map(_), TreeValue::Map(fields)) => {
            for (name, value) in fields {
                match base.field_mut(name) {
                    Some(old) if value.tag.is_none() && old.tag != Some(MergeTag::Reset) => {
                        merge_field(name, old, value)
                    }
                    _ => base.insert(name, value.clone()),
                }
            }
        }
        _ => *base = later.clone(),
    }
}

fn merge_items(key: &str, items: &mut Vec<Tree>, added: &[Tree]) {
    let earlier = items.len();
    for item in added {
        let id = identity(key, item);
        match items[..earlier].iter_mut().find(|old| **old == *item || id.is_some() && identity(key, old) == id) {
            Some(old) => *old = item.clone(),
            None => items.push(item.clone()),
        }
    }
}

/// Returns what two items of a list must not have in common.
fn identity<'t>(key: &str, item: &'t Tree) -> Option<&'t str> {
    let fields: &[&str] = match key {
        "volumes" | "secrets" | "configs" => &["target", "source", "path", "file"],
        "files" | "tmpfs" | "host_folders" => &["path"],
        "ports" => &["port"],
        "routes" => &["listen"],
        _ => &[],
    };
    let id = fields.iter().find_map(|field| item.scalar_at(field))?;
    Some(id.trim_start_matches("/run/secrets/").trim_end_matches('/'))
}

/// Removes the values with `!reset`. They stay until all files are merged, because each of them may have the key.
pub fn remove_resets(tree: &mut Tree) {
    match &mut tree.value {
        TreeValue::List(items) => items.retain(|item| item.tag != Some(MergeTag::Reset)),
        TreeValue::Map(fields) => fields.retain(|(_, value)| value.tag != Some(MergeTag::Reset)),
        _ => {}
    }
    tree.children_mut().into_iter().for_each(remove_resets);
}
