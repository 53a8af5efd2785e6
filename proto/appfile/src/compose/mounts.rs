//! `volumes`, `volumes_from` and `tmpfs`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bellows_types::app::mounts::is_within;
use bellows_types::app::names::{dashed, shortened};
use bellows_types::shell::shell_word;
use serde_json::json;

use super::bind_mounts::{self, BindTranslation, VolumeFiles};
use super::draft::{AppDraft, has_one_replica, is_job, overlapping};
use super::findings::{ComposeFindings, Consequence};
use super::project::{ProjectModel, is_external};
use super::resources::size;
use super::tree::{ComposeResult, EXTENSION, Tree, resolve};
use super::values::{is_set, one_of};

/// Docker allows half of the machine's memory. Only the used part counts.
const TMPFS_SIZE: &str = "1Gi";
/// Lists an app's external volumes whose names begin with that of its project.
pub const EXTERNAL_VOLUMES_LABEL: &str = "external-volumes";
const OPTION_IGNORED: &str = "the option has no effect";

pub fn add_all(draft: &mut AppDraft<'_>) -> ComposeResult {
    draft.each("volumes", |draft, mount| add_mount(draft, mount, draft.name));
    draft.each("volumes_from", add_mounts_of_other);
    draft.each("tmpfs", |draft, item| {
        let (path, options) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
        let mut limit = None;
        for option in options.split_terminator(',') {
            match option.strip_prefix("size=") {
                Some(text) => limit = size(&item.holding(text))?,
                None => draft.findings.note_with(Consequence::NoEffect, item, option, OPTION_IGNORED),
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

pub fn target(mount: &Tree) -> Option<String> {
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
    let text = "gets the `volumes` of that service, but not the VOLUMEs of its image; list those in its `volumes`";
    draft.findings.note_with(Consequence::Data, item, "", text);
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
        if mount.has(key) {
            draft.findings.note_with(Consequence::NoEffect, mount, key, OPTION_IGNORED);
        }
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
    if !matches!(translation, BindTranslation::NodeFolder) {
        for (other, text) in super::nested_folders::unseen_writes(draft, mount, &source) {
            draft.findings.note_with(Consequence::Data, mount, &draft.project.shown(&other), text);
        }
    }
    let mut note = |detail: &str, text: &str| draft.findings.note_with(Consequence::Data, mount, detail, text);
    match translation {
        BindTranslation::LeftOut(reason) => note("", &format!("has no effect: {reason}")),
        BindTranslation::Copy => {
            if is_writable && source.is_dir() {
                note(&shown, "is copied and is read-only; add `:ro`, or use a named volume for data");
            } else if is_writable {
                note(&shown, "is copied and is read-only; add `:ro`, or to write to it, mount a folder that has it");
            }
            add_copy(draft, mount, &source, path);
        }
        BindTranslation::NodeFolder => {
            let source = source.display().to_string();
            let flag = if is_writable { "--allow-writable-host-folder" } else { "--allow-host-folder" };
            note(
                &format!("{flag} {}", shell_word(&source)),
                "is a folder of the replica's node, and needs this setting",
            );
            draft.app.push(
                "host_folders",
                mount.holding(json!({ "source": source, "path": path, "writable": is_writable })),
            );
        }
        BindTranslation::Volume { key, files } => {
            let mut volume = unnamed_volume(draft.project, mount, &key);
            let name = volume.scalar_at("name").unwrap_or_default();
            note(
                &format!("{shown} is {name}"),
                "what the service writes there is kept in a volume, not in the project's folder",
            );
            draft.objects.claim(&format!("volume {name}"), &shown, mount)?;
            add_volume_files(draft, mount, files, &mut volume, path)?;
            // A bind mount hides the image's files.
            volume.set_default("copy", false);
            return Ok(Some(volume));
        }
    }
    Ok(None)
}

fn add_copy(draft: &mut AppDraft<'_>, mount: &Tree, source: &Path, path: &str) {
    let mut file = mount.holding(json!({ "path": path, "from": draft.project.shown(source) }));
    // Every viewer of the app could read the passwords in it.
    let project = &draft.project.model.file.folder;
    if project.starts_with(source) && project.join(".env").is_file() {
        file.set_default("private", true);
    }
    draft.app.push("files", file);
}

fn add_volume_files(
    draft: &mut AppDraft<'_>,
    mount: &Tree,
    files: VolumeFiles,
    volume: &mut Tree,
    path: &str,
) -> ComposeResult {
    let source = mount.require("source")?.path()?;
    if let Some(owner) = bind_mounts::chosen_owner(draft, &source) {
        volume.set_default("owner", owner);
    }
    match files {
        VolumeFiles::None => return Ok(()),
        // Git deletes a folder with its last file.
        VolumeFiles::Copy if !source.exists() => {
            draft.app.push("files", mount.holding(json!({ "path": path, "entries": [] })));
        }
        VolumeFiles::Copy => add_copy(draft, mount, &source, path),
        VolumeFiles::InImage => {
            let text = "gets its files from the built image, so it lacks what .dockerignore lists, and only `apply --build` brings changes, which deletes the files outside volumes as under Docker; `bellows cp` adds other files";
            draft.findings.note_with(Consequence::Data, mount, &draft.project.shown(&source), text);
            volume.set_default("on_new_image", "update");
        }
    }
    let git = bind_mounts::ignored_files(draft, mount, &source, &files)?;
    if !git.patterns.is_empty() {
        volume.set_default("gitignore", git.patterns);
        volume.set_default("checkout", git.checkout);
    }
    if git.tracks_others {
        volume.set_default("tracked", true);
    }
    Ok(())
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
        // By its name, it would count as the project's own.
        if name.starts_with(&format!("{}-", draft.project.name)) {
            let path = format!("labels.{EXTERNAL_VOLUMES_LABEL}");
            let names = draft.app.scalar_at(&path).map_or_else(|| name.clone(), |others| format!("{others} {name}"));
            draft.app.set(&path, source.holding(names));
        }
        draft.objects.external_volumes.push(name.clone());
        let text = "is a volume of the cluster, not Docker's; `bellows volume fill` creates it";
        draft.findings.note_with(Consequence::Data, declaration, &name, text);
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
        draft.findings.no_effect(mount, "the packages of the built image are used");
        return Ok(None);
    }
    let volume = unnamed_volume(draft.project, mount, &format!("{owner}{path}"));
    let name = volume.scalar_at("name").unwrap_or_default();
    draft.objects.claim(&format!("volume {name}"), &format!("{path} of {owner}"), mount)?;
    let text = "is kept like a named volume, and is the same for all replicas";
    draft.findings.note_with(Consequence::Information, mount, name, text);
    Ok(Some(volume))
}

/// A top-level volume with the same name can set its size.
fn unnamed_volume(project: &ProjectModel<'_>, mount: &Tree, key: &str) -> Tree {
    let mut volume = mount.holding(json!({ "name": project.scoped_name(key) }));
    if let Some(&size) = project.volume_sizes.get(&dashed(key)) {
        volume.insert("size", size.clone());
    }
    volume
}

/// Docker gives each `VOLUME` of the image an anonymous volume, which Compose keeps when it replaces the container.
pub fn add_image_volumes(AppDraft { app, project, name, .. }: &mut AppDraft<'_>) -> ComposeResult {
    if !has_one_replica(app) || is_job(app) || app.has("image_volumes") {
        return Ok(());
    }
    let prefix = project.image_volume_prefix(name);
    let start = format!("{}-", dashed(name));
    let mut sizes = app.empty_map();
    for (key, &size) in project.volume_sizes.range(start.clone()..) {
        let Some(path) = key.strip_prefix(&start) else { break };
        sizes.insert(&shortened(format!("{prefix}--{path}")), size.clone());
    }
    app.set_default("image_volumes.prefix", prefix);
    if !sizes.fields().is_empty() {
        app.set("image_volumes.sizes", sizes);
    }
    Ok(())
}

/// Data in a node's folder would stay behind if a replica moved. An empty volume keeps all users of such folders on one node.
pub fn keep_with_node_folders(apps: &mut [Tree], inactive: &[Tree], volume: &str, findings: &mut ComposeFindings) {
    let folders = apps.iter().chain(inactive).flat_map(|app| app.items_at("host_folders"));
    let writable = folders.filter(|folder| folder.scalar_at("writable") == Some("true"));
    let written: BTreeSet<PathBuf> =
        writable.filter_map(|folder| folder.scalar_at("source")).map(PathBuf::from).collect();
    let has_data = |source: &str| overlapping(&written, Path::new(source)).next().is_some();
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
    let name_of = |volume: &Tree| volume.scalar_at("name").unwrap_or_default().to_owned();
    // The number of mounts of each volume, and the first size that they have.
    let mut uses = BTreeMap::<String, (usize, Option<String>)>::new();
    for volume in apps.iter().chain(inactive).flat_map(|app| app.items_at("volumes")) {
        let (count, size) = uses.entry(name_of(volume)).or_default();
        *count += 1;
        *size = size.take().or_else(|| volume.scalar_at("size").map(str::to_owned));
    }
    // Services with one program are like replicas of one service.
    let is_unmarked = |volume: &&Tree| !volume.has("shared") && volume.scalar_at("read_only") != Some("true");
    let mut writers = BTreeMap::<_, usize>::new();
    for app in apps.iter().filter(|app| !is_job(app)) {
        for volume in app.items_at("volumes").iter().filter(is_unmarked) {
            *writers.entry((name_of(volume), program_of(app))).or_default() += 1;
        }
    }
    for app in apps {
        let is_single = has_one_replica(app);
        let has_twin = |volume: &Tree| writers.get(&(name_of(volume), program_of(app))).is_some_and(|count| *count > 1);
        let unmarked = app.items_at("volumes").iter().filter(is_unmarked);
        let unmarked = unmarked.filter(|volume| (!is_single || has_twin(volume)) && !is_job(app));
        let paths: Vec<Tree> = unmarked.filter_map(|volume| volume.get("path").cloned()).collect();
        paths.into_iter().for_each(|path| app.push("assumed_shared", path));
        let is_true = |mount: &Tree, field| mount.scalar_at(field) == Some("true");
        let mut may_overlap = app.items_at("host_folders").iter().any(|folder| is_true(folder, "writable"));
        let mut is_assumed = false;
        for volume in app.children_at("volumes") {
            let (count, size) = &uses[&name_of(volume)];
            is_assumed |= *count > 1 && is_unmarked(&&*volume);
            if !is_single || *count > 1 {
                volume.set_default("shared", true);
            }
            if let Some(size) = size {
                volume.set_default("size", &**size);
            }
            may_overlap |= is_true(volume, "shared") && !is_true(volume, "read_only");
        }
        if may_overlap && is_single && !is_job(app) {
            stop_first(app, is_assumed, findings);
        }
    }
}

/// A mount of another service, such as one that makes backups, does not show that this one can run twice on its files.
fn stop_first(app: &mut Tree, is_sharing_assumed: bool, findings: &mut ComposeFindings) {
    let text = match app.scalar_at("strategy") {
        None => "writes to shared storage, so a rollout stops it first",
        Some("rolling") if is_sharing_assumed => "writes to a volume, so a rollout stops it first, whatever its order",
        Some(_) => return,
    };
    let text = format!("{text}. Two servers on one folder can lose data; see \"Sharing\" in docs/reference/data.md");
    findings.note_with(Consequence::Information, app, "", &text);
    app.set("strategy", app.holding("recreate"));
}

/// Returns the words of an app's image and command.
fn program_of(app: &Tree) -> Vec<String> {
    let parts = ["image", "command", "args"].into_iter().filter_map(|field| app.get(field));
    parts.flat_map(Tree::descendants).filter_map(Tree::scalar).map(str::to_owned).collect()
}

/// A size for a volume without a name has no effect if its key is misspelled.
pub fn note_unused_sizes<'t>(
    project: &ProjectModel<'_>,
    apps: impl Iterator<Item = &'t Tree>,
    findings: &mut ComposeFindings,
) {
    let mounts = apps.flat_map(|app| [app.get("volumes"), app.get("image_volumes")]).flatten();
    let used: BTreeSet<&str> = mounts.flat_map(Tree::descendants).map(|value| &*value.key).collect();
    for size in project.volume_sizes.values().filter(|size| !used.contains(&*size.key)) {
        findings.no_effect(size, "no service has this volume");
    }
}
