//! Decides what a bind mount becomes. The project's folder is not on the nodes, so it cannot be mounted.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellows_types::app::files::is_placeholder;
use bellows_types::app::names::dashed;
use bellows_types::shell::shell_word;

use super::dockerfile::{context_folder, is_copied_to};
use super::draft::{AppDraft, paths_within};
use super::ignore_files::{self, GitState};
use super::tree::{ComposeResult, Tree};
use super::values::{boolean, is_set};
use crate::collections::MAX_ITEMS;

const IN_IMAGE: &str =
    "the built image's files are used, and what a replica writes there is lost when the replica stops";
const DATABASE_NAMES: &str = "db database pgdata";
const DATA_NAMES: &str = "data storage uploads upload media library backups backup logs acme.json";
const DATA_ENDINGS: &str = "db sqlite sqlite3";
/// Of PostgreSQL, MySQL, MongoDB, Redis, SQL Server, LevelDB and RocksDB, LMDB, Badger and Lucene.
const DATABASE_FILES: &str =
    "PG_VERSION ibdata1 WiredTiger dump.rdb appendonlydir master.mdf CURRENT data.mdb KEYREGISTRY write.lock";
const FILE_ENDINGS: &str =
    "conf cnf cfg config ini json yml yaml toml xml env sh sql py js php rb pem crt key txt html template properties";

pub enum BindTranslation {
    LeftOut(&'static str),
    Copy,
    NodeFolder,
    Volume {
        /// As if the top-level `volumes` declared it.
        key: String,
        files: VolumeFiles,
    },
}

/// How the files of a source get into its volume.
pub enum VolumeFiles {
    /// The source is a missing or empty folder for data.
    None,
    /// As `files` of the app. If the source is missing or empty now, the volume loses the files that it had.
    Copy,
    /// The built image has them.
    InImage,
}

pub fn classify(draft: &AppDraft<'_>, mount: &Tree, source: &Path, target: &str) -> ComposeResult<BindTranslation> {
    let is_in = |folders: &[&str]| folders.iter().any(|folder| source.starts_with(folder));
    if source.ends_with("docker.sock") || target.ends_with("/docker.sock") {
        mount.refuse("the nodes have no Docker socket; use `routes` in x-bellows instead of a proxy, or run this service outside the cluster")
    } else if is_of_project(mount, source) {
        of_project(draft, mount, source, target)
    } else if is_in(&["/etc/localtime", "/etc/timezone"]) {
        Ok(BindTranslation::LeftOut("replicas have the image's time zone; set the variable TZ"))
    } else if is_in(&["/dev/shm"]) {
        Ok(BindTranslation::LeftOut("each replica has its own /dev/shm; set `shm_size`"))
    } else if is_in(&["/dev", "/proc", "/sys"]) || source.parent().is_none() || has_ending(source, "sock") {
        mount.refuse("replicas get no devices, sockets or kernel files of the node; remove it, or run this service outside the cluster")
    } else if source.is_file() || has_ending(source, FILE_ENDINGS) {
        mount.refuse("only folders of the node can be mounted; name its folder, or copy the file with `configs`")
    } else {
        Ok(BindTranslation::NodeFolder)
    }
}

/// Any other source is a folder of the node.
pub fn is_of_project(mount: &Tree, source: &Path) -> bool {
    source.starts_with(&mount.file.folder) || mount.scalar_at("source").is_some_and(|written| !written.starts_with('/'))
}

fn of_project(draft: &AppDraft<'_>, mount: &Tree, source: &Path, target: &str) -> ComposeResult<BindTranslation> {
    let shown = draft.project.shown(source);
    if is_missing_or_empty(source) {
        return new_volume(draft, mount, source, target);
    }
    let working_folder = &draft.project.options.working_folder;
    let is_context = context_folder(&draft.app, working_folder).as_deref() == Some(source);
    let is_writable = !is_set(mount, "read_only")?;
    let key = volume_key(draft, mount, source)?;
    let is_kept = source.is_dir() && is_kept_in_volume(draft, source, &key);
    let volume_or = |files, other| {
        // Several replicas only read the volume, and need none for what their image has.
        let is_used = is_single(draft.service) || (!is_writable && !matches!(files, VolumeFiles::InImage));
        if is_kept && is_used { BindTranslation::Volume { key: key.clone(), files } } else { other }
    };
    // Such a mount only saves a build during development.
    if is_context && is_copied_to(&draft.app, working_folder, source, target) {
        if is_writable {
            refuse_built_database(draft, mount, source)?;
        }
        let translation = volume_or(VolumeFiles::InImage, BindTranslation::LeftOut(IN_IMAGE));
        if is_writable && matches!(translation, BindTranslation::LeftOut(_)) {
            return mount.refuse(
                "with `x-bellows` or several replicas, what the service writes there would be lost. Put the data into a \
                 named volume, and add `:ro` to this mount or remove it. A service that is no job and has one replica \
                 keeps it with `like_docker: {}` under `x-bellows`",
            );
        }
        return Ok(translation);
    }
    let fill = fill_advice(draft, source, &key);
    if paths_within(&draft.project.secret_files, source).next().is_some() {
        let obstacle = "contains the project's secrets, which would be stored without encryption";
        return mount.refuse(format!("{shown} {obstacle}; mount single files, COPY it in a `build`, or {fill}"));
    }
    // The files of a database belong together, so a later state of its source must not add any. Those that git tracks
    // only seed it.
    let translation = volume_or(VolumeFiles::Copy, BindTranslation::Copy);
    let may_follow = || match translation {
        BindTranslation::Volume { .. } if !is_for_database(source, target) => Ok(true),
        BindTranslation::Volume { .. } => {
            ignore_files::is_all_tracked(source).or_else(|error| refuse_unreadable(draft, mount, source, &error))
        }
        _ => Ok(false),
    };
    if is_writable
        && !is_data(source, target)
        && let Some(file) = database_files(source).next()
    {
        return mount.refuse(format!(
            "{shown} has the database {}, which a later `apply` could write over the service's; move it out of the \
             folder, and the service keeps its own. To start the service with it, {fill}",
            draft.project.shown(&file)
        ));
    }
    if is_writable && is_data(source, target) && (has_database(source) || !may_follow()?) {
        return mount.refuse(format!(
            "{shown} has data, which a later `apply` could overwrite; add `:ro` for a copy, or {fill}"
        ));
    }
    if is_writable && matches!(translation, BindTranslation::Volume { .. }) {
        refuse_files_of_root(draft, mount, source)?;
    }
    Ok(translation)
}

/// Under Docker, a web server cannot serve such a file. In a volume it belongs to the service's user.
fn refuse_files_of_root(draft: &AppDraft<'_>, mount: &Tree, source: &Path) -> ComposeResult {
    let Some(file) = file_of_root(source) else { return Ok(()) };
    let file = Path::new(".").join(draft.project.shown(&file)).display().to_string();
    mount.refuse(format!(
        "only root can read {file}, but in the volume it would belong to the service's user. Move it out of the folder, \
         add `:ro` to this mount, or run `chmod g+r {}` if the service may read it",
        shell_word(&file)
    ))
}

fn file_of_root(source: &Path) -> Option<PathBuf> {
    let is_private =
        |found: &walkdir::DirEntry| found.metadata().is_ok_and(|own| own.uid() == 0 && own.mode() & 0o044 == 0);
    // The folder is read again, with messages, when it is copied.
    let first = walkdir::WalkDir::new(source).into_iter().flatten().find(is_private);
    // Only a service that runs as root can use a folder that is private as a whole.
    first.filter(|found| found.depth() > 0).map(walkdir::DirEntry::into_path)
}

/// Returns whether a writable mount of the folder at `target` may be refused because of the files that it has.
pub fn has_guarded_files(source: &Path, target: &str) -> bool {
    !is_missing_or_empty(source)
        && (is_for_database(source, target) || has_database(source) || file_of_root(source).is_some())
}

fn refuse_built_database(draft: &AppDraft<'_>, mount: &Tree, context: &Path) -> ComposeResult {
    let patterns =
        ignore_files::of_docker(context).or_else(|error| refuse_unreadable(draft, mount, context, &error))?;
    let ignored = ignore_files::matcher(context, &patterns);
    let built_in = database_files(context).find(|file| !ignored.matched_path_or_any_parents(file, false).is_ignore());
    let Some(file) = built_in.map(|file| draft.project.shown(&file)) else { return Ok(()) };
    mount.refuse(format!(
        "{file} is a database, and each build would bring it to the service; list it in .dockerignore. If the service \
         needs its data, then copy it there with `bellows cp`"
    ))
}

/// Returns the files that another checkout, or a build, may lack although they were not deleted.
pub fn ignored_files(
    draft: &AppDraft<'_>,
    mount: &Tree,
    source: &Path,
    files: &VolumeFiles,
) -> ComposeResult<GitState> {
    let read = || {
        let of_build =
            if matches!(files, VolumeFiles::InImage) { ignore_files::of_docker(source)? } else { Vec::new() };
        let git = ignore_files::of_git(source)?;
        Ok(GitState { patterns: [of_build, git.patterns].concat(), ..git })
    };
    let git = read().or_else(|error| refuse_unreadable(draft, mount, source, &error))?;
    // Too many patterns make every deletion a conflict, which loses nothing.
    Ok(if git.patterns.len() > MAX_ITEMS {
        GitState { patterns: vec![ignore_files::ALL.to_owned()], ..git }
    } else {
        git
    })
}

fn refuse_unreadable<T>(draft: &AppDraft<'_>, mount: &Tree, source: &Path, error: &std::io::Error) -> ComposeResult<T> {
    mount.refuse(format!("cannot tell which files of {} are ignored: {error}", draft.project.shown(source)))
}

/// Services also get the volume if they only read, so that they see what another one writes.
/// An app mounts a volume once, so its second mount of a source is a copy.
fn is_kept_in_volume(draft: &AppDraft<'_>, source: &Path, key: &str) -> bool {
    let name = draft.project.scoped_name(key);
    draft.project.written_sources.contains(source)
        && draft.app.items_at("volumes").iter().all(|volume| volume.scalar_at("name") != Some(&name))
}

pub fn is_single(service: &Tree) -> bool {
    let counts = ["scale", "deploy.replicas", "x-bellows.replicas"].map(|key| service.scalar_at(key));
    counts.into_iter().all(|count| matches!(count, None | Some("0" | "1"))) && !service.has("x-bellows.policy")
}

/// Returns the sources that a service mounts without `:ro`, if it follows Docker.
pub fn written_sources(service: &Tree) -> impl Iterator<Item = PathBuf> {
    let follows_docker = is_single(service) && (!service.has("x-bellows") || service.has("x-bellows.like_docker"));
    let is_written = move |mount: &Tree| follows_docker && matches!(is_set(mount, "read_only"), Ok(false));
    binds(service).filter_map(move |(source, mount)| is_written(mount).then_some(source))
}

/// Returns `UID:GID` if the folder or a direct subfolder was given to another user, so that a service can write there.
pub fn chosen_owner(draft: &AppDraft<'_>, source: &Path) -> Option<String> {
    let usual = draft.project.model.file.folder.metadata().ok()?.uid();
    let entries = source.read_dir().ok()?.flatten().flat_map(|entry| entry.metadata());
    let folders = source.metadata().into_iter().chain(entries).filter(std::fs::Metadata::is_dir);
    let owners = folders.filter_map(|folder| u16::try_from(folder.uid()).ok().zip(u16::try_from(folder.gid()).ok()));
    let (user, group) = owners.filter(|(user, _)| ![0, usual].contains(&u32::from(*user))).min()?;
    Some(format!("{user}:{group}"))
}

/// A folder may be the volume `key` already. The advice names that volume, so that following it hides no data.
fn fill_advice(draft: &AppDraft<'_>, source: &Path, key: &str) -> String {
    if !source.is_dir() {
        return "move it into a folder of its own, and mount that folder".to_owned();
    }
    let key = dashed(key);
    let volume = draft.project.scoped_name(&key);
    let folder = Path::new(".").join(draft.project.shown(source));
    let folder = shell_word(&folder.display().to_string());
    format!(
        "mount a named volume {key}. If `bellows volume ls` shows {volume}, that has the service's data; otherwise \
         first run `bellows volume fill {volume} {folder}`"
    )
}

pub fn binds(service: &Tree) -> impl Iterator<Item = (PathBuf, &Tree)> {
    let binds = service.items_at("volumes").iter().filter(|mount| mount.scalar_at("type") == Some("bind"));
    binds.filter_map(|mount| Some((mount.get("source")?.path().ok()?, mount)))
}

pub fn bind_sources(service: &Tree) -> impl Iterator<Item = PathBuf> {
    binds(service).map(|(source, _)| source)
}

pub fn is_missing_or_empty(source: &Path) -> bool {
    let is_placeholder = |entry: std::fs::DirEntry| {
        entry.file_name().to_str().is_some_and(is_placeholder) || crate::file_sources::is_macos_metadata(&entry.path())
    };
    match source.read_dir() {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(is_placeholder)),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

fn new_volume(draft: &AppDraft<'_>, mount: &Tree, source: &Path, target: &str) -> ComposeResult<BindTranslation> {
    let shown = draft.project.shown(source);
    let is_file = |path: &Path| {
        has_ending(path, FILE_ENDINGS)
            || has_ending(path, DATA_ENDINGS)
            || path.ends_with("Caddyfile")
            || path.ends_with(".env")
    };
    if !source.exists()
        && (is_file(source)
            || is_file(Path::new(target))
            || mount.read("bind.create_host_path", boolean)? == Some(false))
    {
        return mount.refuse(format!("{shown} does not exist; create it, or correct the path"));
    }
    let key = volume_key(draft, mount, source)?;
    let follows = !is_data(source, target) && is_single(draft.service) && is_kept_in_volume(draft, source, &key);
    Ok(BindTranslation::Volume { key, files: if follows { VolumeFiles::Copy } else { VolumeFiles::None } })
}

/// The name must not depend on where the project is checked out.
fn volume_key(draft: &AppDraft<'_>, mount: &Tree, source: &Path) -> ComposeResult<String> {
    let relative =
        source.strip_prefix(&draft.project.model.file.folder).unwrap_or(Path::new(mount.require("source")?.text()?));
    Ok(format!("dir-{}", relative.display()))
}

fn has_ending(path: &Path, endings: &str) -> bool {
    path.extension().is_some_and(|ending| endings.split(' ').any(|known| ending == known))
}

/// Goes by names. Data that is missed becomes a read-only copy, or a volume that keeps each file that it replaces.
fn is_data(source: &Path, target: &str) -> bool {
    has_name(target, DATA_NAMES) || is_for_database(source, target)
}

pub fn is_for_database(source: &Path, target: &str) -> bool {
    let is_state = !source.is_file() && Path::new(target).parent() == Some(Path::new("/var/lib"));
    has_name(target, DATABASE_NAMES) || is_state || has_ending(source, DATA_ENDINGS)
}

pub fn has_name(path: impl AsRef<Path>, names: &str) -> bool {
    names.split(' ').any(|name| path.as_ref().ends_with(name))
}

/// Returns the files by which databases are known. Looks three levels deep, and not into folders of packages.
fn database_files(folder: &Path) -> impl Iterator<Item = PathBuf> {
    let is_searched = |found: &walkdir::DirEntry| {
        let name = found.file_name().to_string_lossy();
        found.depth() == 0 || !(name.starts_with('.') || ["node_modules", "vendor", "venv"].contains(&&*name))
    };
    // Deeper files with such an ending usually belong to plugins.
    let is_database = |found: &walkdir::DirEntry| {
        (found.depth() < 3 && has_ending(found.path(), DATA_ENDINGS) && found.file_name() != "Thumbs.db")
            || DATABASE_FILES.split(' ').any(|name| found.file_name() == name)
    };
    // The folder is read again, with messages, if it is copied.
    let all = walkdir::WalkDir::new(folder).min_depth(1).max_depth(3).into_iter().filter_entry(is_searched).flatten();
    all.filter(is_database).map(walkdir::DirEntry::into_path)
}

fn has_database(folder: &Path) -> bool {
    database_files(folder).next().is_some()
}
