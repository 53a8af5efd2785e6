//! Lets services whose mounted folders lie within each other see the same files, as in Docker's one tree.
//!
//! The inner folder is a volume of its own. Each service with the outer folder gets a mount of that volume.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::bind_mounts::{
    bind_sources, binds, has_guarded_files, has_name, is_for_database, is_missing_or_empty, is_of_project, is_single,
    written_sources,
};
use super::draft::{AppDraft, paths_within};
use super::tree::Tree;
use super::values::is_set;

const CONFIGURATION_NAMES: &str = "etc conf conf.d config certs docker-entrypoint.d docker-entrypoint-initdb.d";
/// A web server reads these, also if its mount lacks `:ro`.
const SERVED_NAMES: &str = "media uploads upload static staticfiles public assets dist html storage";

/// A service's mount of a folder of the project.
struct FolderMount {
    mount: Tree,
    target: PathBuf,
    /// `None` if the service is built.
    image: Option<String>,
}

/// The mounted folders of a project.
struct ProjectFolders {
    root: PathBuf,
    mounts: BTreeMap<PathBuf, Vec<FolderMount>>,
    build_contexts: BTreeSet<PathBuf>,
}

/// Gives each service the mounts of the folders that others have within its own. The writers come first, because a
/// reader needs only the folders that are written.
pub fn add_implied_mounts(model: &mut Tree) {
    let folders = ProjectFolders::of(model);
    for is_for_readers in [false, true] {
        let written = written_folders(model);
        for service in model.children_at("services") {
            let (context, is_single) = (build_context(service), is_single(service));
            let image = service.scalar_at("image").map(str::to_owned);
            // Several replicas write only to the volume of an empty folder.
            let is_writable = |(source, mount): &(PathBuf, &Tree)| {
                !is_read_only(mount) && written.contains(source) && (is_single || is_missing_or_empty(source))
            };
            let writable: BTreeSet<PathBuf> = binds(service).filter(is_writable).map(|(source, _)| source).collect();
            folders.add_within(service, is_for_readers, |outer, inner, target| {
                let is_private = || folders.is_private_to_others(outer, inner, target, image.as_deref());
                if !is_for_readers {
                    return writable.contains(outer)
                        && !is_private()
                        && !has_guarded_files(inner, &target.to_string_lossy());
                }
                let is_built_in = context.as_deref() == Some(outer);
                // A volume ties several replicas to one node, so they get none unless they have one already.
                let may_mount = is_single || is_missing_or_empty(outer) || (written.contains(outer) && !is_built_in);
                may_mount && !writable.contains(outer) && written.contains(inner) && !(is_built_in && is_private())
            });
        }
    }
}

/// Returns the folders that are volumes with a writer.
fn written_folders(model: &Tree) -> BTreeSet<PathBuf> {
    let services = || model.fields_at("services").iter().map(|(_, service)| service);
    let empty =
        services().flat_map(binds).filter(|(source, mount)| !is_read_only(mount) && is_missing_or_empty(source));
    services().flat_map(written_sources).chain(empty.map(|(source, _)| source)).collect()
}

impl ProjectFolders {
    fn of(model: &Tree) -> Self {
        let mut folders = Self { root: model.file.folder.clone(), mounts: [].into(), build_contexts: [].into() };
        for (_, service) in model.fields_at("services") {
            folders.build_contexts.extend(build_context(service));
            let image = service.scalar_at("image").filter(|_| !service.has("build"));
            for (source, mount) in binds(service).filter(|(source, mount)| is_of_project(mount, source)) {
                let Some(target) = target_of(mount).filter(|_| !source.is_file()) else { continue };
                let found = FolderMount { mount: mount.clone(), target, image: image.map(str::to_owned) };
                folders.mounts.entry(source).or_default().push(found);
            }
        }
        folders
    }

    /// `is_wanted` gets the nearest folder that the service mounts around an inner one, that one, and its new path.
    fn add_within(&self, service: &mut Tree, read_only: bool, is_wanted: impl Fn(&Path, &Path, &Path) -> bool) {
        let own = binds(service).filter(|(source, mount)| is_of_project(mount, source));
        let own: BTreeMap<PathBuf, PathBuf> =
            own.filter_map(|(source, mount)| Some((source, target_of(mount)?))).collect();
        let mut taken: BTreeSet<PathBuf> = service.items_at("volumes").iter().filter_map(target_of).collect();
        let within = |outer: &PathBuf| {
            let outer = outer.clone();
            self.mounts.range(outer.clone()..).take_while(move |(inner, _)| inner.starts_with(&outer))
        };
        let inner_folders: BTreeMap<_, _> = own.keys().flat_map(within).collect();
        // The volume of a build context follows an image, and not the local folder.
        for (inner, mounts) in inner_folders.into_iter().filter(|(inner, _)| !self.build_contexts.contains(*inner)) {
            let Some((outer, at)) = inner.ancestors().find_map(|folder| own.get_key_value(folder)) else { continue };
            let target = at.join(inner.strip_prefix(outer).unwrap_or(inner));
            if outer != inner && is_wanted(outer, inner, &target) && taken.insert(target.clone()) {
                let mut mount = mounts[0].mount.clone();
                mount.insert("read_only", mount.holding(read_only));
                mount.insert("target", mount.holding(target.display().to_string()));
                service.push("volumes", mount);
            }
        }
    }

    /// Returns whether a folder among the code only has the configuration or the state of other programs.
    ///
    /// Sharing those would tie most services of a project to one node. This goes by the Compose file alone, so that a
    /// new local file changes no mount.
    fn is_private_to_others(&self, outer: &Path, inner: &Path, target: &Path, image: Option<&str>) -> bool {
        let is_private = |other: &FolderMount| {
            let is_other_program = other.image.as_deref().is_some_and(|theirs| Some(theirs) != image);
            let is_served = has_name(inner, SERVED_NAMES) || has_name(&other.target, SERVED_NAMES);
            let is_state = is_for_database(inner, &other.target.to_string_lossy())
                || (is_other_program && !is_read_only(&other.mount) && !is_served);
            let is_configuration = other.target.iter().any(|name| has_name(name, CONFIGURATION_NAMES));
            other.target != target && (is_state || is_configuration)
        };
        let has_code = self.root.starts_with(outer) || self.build_contexts.contains(outer);
        has_code && self.mounts.get(inner).into_iter().flatten().all(is_private)
    }
}

fn is_read_only(mount: &Tree) -> bool {
    matches!(is_set(mount, "read_only"), Ok(true))
}

fn target_of(mount: &Tree) -> Option<PathBuf> {
    super::mounts::target(mount).map(PathBuf::from)
}

fn build_context(service: &Tree) -> Option<PathBuf> {
    let build = service.get("build")?;
    build.get("context").unwrap_or(&build.holding(".")).path().ok()
}

/// Returns the folders whose writes the service misses in `source` despite its implied mounts, and what to say about each.
pub fn unseen_writes(draft: &AppDraft<'_>, mount: &Tree, source: &Path) -> Vec<(PathBuf, &'static str)> {
    let project = draft.project;
    let own: BTreeSet<_> = binds(draft.service).map(|(source, mount)| (source, target_of(mount))).collect();
    let is_own = |folder: &Path| own.iter().any(|(source, _)| source == folder);
    let is_volume = |folder: &&PathBuf| {
        is_missing_or_empty(folder) || (project.written_sources.contains(*folder) && folder.is_dir())
    };
    let of_inner = paths_within(&project.bind_sources, source).filter(is_volume).filter_map(|inner| {
        let place = target_of(mount)?.join(inner.strip_prefix(source).ok()?);
        let text = match is_own(inner) {
            true => {
                "lacks what is written through the service's other mount of that folder; use only that mount's path"
            }
            false => "lacks what other services write there, and they lack its writes; mount that folder here too, with `:ro` if this service only reads it",
        };
        (inner != source && !own.contains(&(inner.clone(), Some(place)))).then(|| (inner.clone(), text))
    });

    // A service that mounts this folder too writes into the volume of this folder.
    let services = project.model.fields_at("services").iter().map(|(_, service)| service);
    let writers = services.filter(|other| bind_sources(other).all(|own| own != source)).flat_map(written_sources);
    // Most single files in the project's folder are configuration.
    let is_read = |outer: &PathBuf| match source.is_file() {
        true => *outer != project.model.file.folder,
        false => is_read_only(mount),
    };
    let outer = writers.filter(|outer| source.starts_with(outer) && is_read(outer)).find(|outer| !is_own(outer));
    let text =
        "lacks what other services write through that folder around it; if it needs that, mount that folder instead";
    of_inner.chain(outer.map(|outer| (outer, text))).collect()
}
