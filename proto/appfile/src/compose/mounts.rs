//! `volumes`, `volumes_from` and `tmpfs`.

use std::path::Path;

use bellows_types::app::mounts::is_within;
use serde_json::json;

use super::bind_mounts::{self, BindTranslation};
use super::draft::{AppDraft, has_one_replica, is_job};
use super::findings::ComposeFindings;
use super::project::is_external;
use super::resources::size;
use super::tree::{ComposeResult, EXTENSION, Tree, resolve};
use super::values::{is_set, one_of};

/// Docker allows half of the machine's memory. Only the used part counts.
const TMPFS_SIZE: &str = "1Gi";
const DATABASE_IMAGES: [&str; 6] = ["postgres", "postgis", "mysql", "mariadb", "mongo", "elasticsearch"];

pub fn add_all(draft: &mut AppDraft<'_>) -> ComposeResult {
    draft.each("volumes", |draft, mount| add_mount(draft, mount, draft.name));
    draft.each("volumes_from", add_mounts_of_other);
    draft.each("tmpfs", |draft, item| {
        let (path, options) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
        let mut limit = None;
        for option in options.split_terminator(',') {
            match option.strip_prefix("size=") {
                Some(text) => limit = size(&item.holding(text))?,
                None => draft.findings.note(item, format!("the option {option} has no effect")),
            }
        }
        add_tmpfs(draft, item, &container_path(path), limit);
        Ok(())
    });
    Ok(())
}

pub fn container_path(written: &str) -> String {
    resolve(Path::new("/"), Path::new(written)).display().to_string()
}

fn target(mount: &Tree) -> Option<String> {
    mount.scalar_at("target").map(container_path)
}

fn add_mounts_of_other(draft: &mut AppDraft<'_>, item: &Tree) -> ComposeResult {
    let (name, mode) = item.text()?.split_once(':').unwrap_or((item.text()?, "rw"));
    // An unknown service is reported as a dependency.
    let Some(other) = draft.project.find("services", name) else { return Ok(()) };
    one_of(&item.holding(mode), &["ro", "rw"])?;
    if other.has("volumes_from") || !other.has("volumes") {
        return item.refuse(format!("only the `volumes` of {name} can be used; list the volume in both services"));
    }
    let own: Vec<_> = draft.service.items_at("volumes").iter().map(target).collect();
    for mut mount in other.items_at("volumes").iter().filter(|mount| !own.contains(&target(mount))).cloned() {
        if mode == "ro" {
            mount.insert("read_only", item.holding(true));
        }
        add_mount(draft, &mount, name)?;
    }
    Ok(())
}

/// `owner` is the service that declares the mount.
fn add_mount(draft: &mut AppDraft<'_>, mount: &Tree, owner: &str) -> ComposeResult {
    mount.check_keys("type source target read_only consistency bind volume tmpfs")?;
    mount.read("bind", |options| options.check_keys("propagation create_host_path selinux recursive"))?;
    mount.read("volume", |options| options.check_keys("nocopy subpath labels"))?;
    mount.read("tmpfs", |options| options.check_keys("size mode"))?;
    for key in ["consistency", "bind.propagation", "bind.selinux", "bind.recursive", "volume.labels", "tmpfs.mode"] {
        mount
            .get(key)
            .into_iter()
            .for_each(|option| draft.findings.note(option, format!("the option {key} has no effect")));
    }
    draft.findings.unsupported(mount, "volume.subpath", "only whole volumes are mounted; use one for each folder");
    let path = container_path(mount.require("target")?.text()?);
    let volume = match (one_of(mount.require("type")?, &["volume", "bind", "tmpfs"])?, mount.get("source")) {
        ("tmpfs", _) => {
            add_tmpfs(draft, mount, &path, mount.read("tmpfs.size", size)?.flatten());
            None
        }
        ("bind", _) => add_bind_mount(draft, mount, &path)?,
        (_, Some(source)) => Some(named_volume(draft, source)?),
        (_, None) => anonymous_volume(draft, mount, owner, &path)?,
    };
    let Some(mut volume) = volume else { return Ok(()) };
    volume.set_default("path", path);
    if is_set(mount, "read_only")? {
        volume.set_default("read_only", true);
    }
    if is_set(mount, "volume.nocopy")? {
        volume.set_default("copy", false);
    }
    draft.app.push("volumes", volume);
    Ok(())
}

fn add_tmpfs(draft: &mut AppDraft<'_>, place: &Tree, path: &str, size: Option<String>) {
    let size = size.unwrap_or_else(|| TMPFS_SIZE.to_owned());
    match path {
        "/dev/shm" => draft.app.insert("shm_size", place.holding(size)),
        _ => draft.app.push("tmpfs", place.holding(json!({ "path": path, "size": size }))),
    }
}

/// Returns the volume if the mount becomes one.
fn add_bind_mount(draft: &mut AppDraft<'_>, mount: &Tree, path: &str) -> ComposeResult<Option<Tree>> {
    let source = mount.require("source")?.path()?;
    let shown = draft.project.shown(&source);
    let is_writable = !is_set(mount, "read_only")?;
    let translation = bind_mounts::classify(draft, mount, &source, path)?;
    if !matches!(translation, BindTranslation::NodeFolder)
        && let Some(inner) = bind_mounts::foreign_volume_within(draft, &source)
    {
        let inner = draft.project.shown(&inner);
        draft.findings.note(mount, format!("lacks what other services write to {inner}; mount that folder here too"));
    }
    match translation {
        BindTranslation::LeftOut(reason) => draft.findings.note(mount, format!("has no effect: {reason}")),
        BindTranslation::Copy { bytes } => {
            if is_writable {
                draft.findings.note(
                    mount,
                    format!("{shown} is copied and is read-only; add `:ro`, or use a named volume for data"),
                );
            }
            draft.copied_bytes += bytes;
            draft.app.push("files", mount.holding(json!({ "path": path, "from": shown })));
        }
        BindTranslation::ImageLayer => {
            draft.findings.note(mount, format!("{shown} is large, so it is built into the image, which needs buildah, podman or Docker; writes to it are not kept"));
            super::build::add_layer(draft, mount, &source, path);
        }
        BindTranslation::NodeFolder => {
            let source = source.display().to_string();
            let flag = if is_writable { "--allow-writable-host-folder" } else { "--allow-host-folder" };
            draft
                .findings
                .note(mount, format!("is a folder of the replica's node, and needs the setting {flag} {source}"));
            draft.app.push(
                "host_folders",
                mount.holding(json!({ "source": source, "path": path, "writable": is_writable })),
            );
        }
        BindTranslation::Volume { name } => {
            draft.objects.claim(&format!("volume {name}"), &shown, mount)?;
            draft.findings.note(mount, format!("the data is kept in the volume {name}, not in {shown}"));
            draft.objects.data_folders.push(source);
            // A bind mount hides the image's files.
            return Ok(Some(mount.holding(json!({ "name": name, "copy": false }))));
        }
    }
    Ok(None)
}

pub fn named_volume(draft: &mut AppDraft<'_>, source: &Tree) -> ComposeResult<Tree> {
    const NO_DRIVERS: &str =
        "volumes have no drivers; remove it, or mount the storage on the nodes and name its absolute path";
    let key = source.text()?;
    let declaration = draft.project.declared("volumes", key, source)?;
    let is_local = declaration.scalar_at("driver") == Some("local");
    draft.findings.unsupported(declaration, if is_local { "driver_opts" } else { "driver driver_opts" }, NO_DRIVERS);
    let name = draft.project.object_name(key, declaration)?;
    draft.objects.claim(&format!("volume {name}"), key, source)?;
    if is_external(declaration)? {
        draft
            .findings
            .note(declaration, format!("is the cluster's volume {name}, not Docker's; it starts empty if it is new"));
    }
    let mut volume = source.holding(json!({ "name": name }));
    declaration.read(EXTENSION, |extension| extension.check_keys("size shared"))?;
    declaration.fields_at(EXTENSION).iter().for_each(|(field, value)| volume.insert(field, value.clone()));
    Ok(volume)
}

fn anonymous_volume(draft: &mut AppDraft<'_>, mount: &Tree, owner: &str, path: &str) -> ComposeResult<Option<Tree>> {
    // These volumes only keep a bind mount from hiding installed packages. A real one would hide those of the next build.
    let is_for_packages =
        ["/node_modules", "/vendor", "/.venv", "/venv", "/.next"].iter().any(|name| path.ends_with(name));
    let is_hidden =
        draft.app.items_at("files").iter().filter_map(|file| file.scalar_at("path")).any(|copy| is_within(path, copy));
    if is_for_packages && draft.app.has("build") && !is_hidden {
        draft.findings.note(mount, "has no effect: the packages of the built image are used");
        return Ok(None);
    }
    let name = draft.project.scoped_name(&format!("{owner}{path}"));
    draft.objects.claim(&format!("volume {name}"), &format!("{path} of {owner}"), mount)?;
    draft.findings.note(mount, format!("is the volume {name}, the same for all replicas"));
    Ok(Some(mount.holding(json!({ "name": name }))))
}

/// Docker gives these images an anonymous volume, which Compose keeps when it replaces the container.
pub fn note_database_without_volume(AppDraft { app, findings, .. }: &mut AppDraft<'_>) -> ComposeResult {
    let Some(image) = app.get("image") else { return Ok(()) };
    let name = image.text()?.rsplit('/').next().and_then(|name| name.split([':', '@']).next());
    let has_storage = ["volumes", "host_folders", "tmpfs"].iter().any(|field| app.has(field));
    if name.is_some_and(|name| DATABASE_IMAGES.contains(&name)) && !has_storage && !is_job(app) {
        findings.note(image, "this database loses its data with its replica; add a named volume");
    }
    Ok(())
}

/// Data in a node's folder would stay behind if a replica moved. An empty volume keeps all users of such folders on one node.
pub fn keep_with_node_folders(apps: &mut [Tree], inactive: &[Tree], volume: &str, findings: &mut ComposeFindings) {
    let folders = apps.iter().chain(inactive).flat_map(|app| app.items_at("host_folders"));
    let writable = folders.filter(|folder| folder.scalar_at("writable") == Some("true"));
    let written: Vec<String> = writable.filter_map(|folder| folder.scalar_at("source")).map(str::to_owned).collect();
    let has_data = |source: &str| written.iter().any(|other| is_within(source, other) || is_within(other, source));
    for app in apps.iter_mut().filter(|app| !app.has("constraints")) {
        let found = app.items_at("host_folders").iter().find(|folder| folder.scalar_at("source").is_some_and(has_data));
        let Some(folder) = found.cloned() else { continue };
        findings.note(&folder, format!("keeps the service on the node of the empty volume {volume}; to choose the node, set `deploy.placement.constraints`"));
        let mount =
            json!({ "name": volume, "path": "/.node-folders", "size": "16Mi", "shared": true, "read_only": true });
        app.push("volumes", folder.holding(mount));
    }
}

/// Marks the volumes that several replicas use.
///
/// A single replica that writes to one is stopped before its successor starts, as under Docker: two databases would damage the files.
pub fn share_volumes(apps: &mut [Tree], inactive: &[Tree], findings: &mut ComposeFindings) {
    let all: Vec<Tree> = apps.iter().chain(inactive).flat_map(|app| app.items_at("volumes")).cloned().collect();
    for app in apps {
        let is_single = has_one_replica(app);
        let is_true = |mount: &Tree, field| mount.scalar_at(field) == Some("true");
        let mut may_overlap = app.items_at("host_folders").iter().any(|folder| is_true(folder, "writable"));
        for volume in app.children_at("volumes") {
            let uses: Vec<&Tree> = all.iter().filter(|other| other.get("name") == volume.get("name")).collect();
            if !is_single || uses.len() > 1 {
                volume.set_default("shared", true);
            }
            if let Some(size) = uses.iter().find_map(|other| other.scalar_at("size")) {
                volume.set_default("size", size);
            }
            may_overlap |= is_true(volume, "shared") && !is_true(volume, "read_only");
        }
        if may_overlap && is_single && !is_job(app) && !app.has("strategy") {
            findings.note(app, "writes to shared storage, so a rollout stops it first; if two can run at once, set `deploy.update_config.order: start-first`");
            app.set_default("strategy", "recreate");
        }
    }
}
