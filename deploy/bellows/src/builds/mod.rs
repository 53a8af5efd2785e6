//! Builds images with buildah, podman or Docker, and adds them to the cluster.
//!
//! | module | content |
//! | --- | --- |
//! | `apps` | which builds `bellows apply` needs |
//! | `packed_files` | the images for large mounts, which need no builder |
//! | `inputs` | the files and arguments of one build |
//! | `dockerfile` | the other images and the features that a Dockerfile needs |
//! | `targets` | the architectures to build for |
//! | `builder` | the command lines of the three programs |
//! | `registries` | makes buildah and podman find base images as Docker does |
//! | `exported_layers` | leaves unchanged layers out of an export |
//! | `process` | runs a builder, and stops it after a signal |

pub mod apps;
mod builder;
mod dockerfile;
mod exported_layers;
mod inputs;
mod packed_files;
mod process;
mod registries;
mod targets;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use bellows_appfile::ImageBuild;
use bellows_image::{Error as ImageError, ImageSelector, Store};
use bellows_types::Architecture;
use tempfile::TempDir;

use crate::connection::{Connection, UPLOAD_TIMEOUT};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::verbs::image_load::{self, Upload};
use builder::Builder;
pub use builder::BuilderFlag;
use dockerfile::DockerfileNeeds;
use exported_layers::ExportedLayers;
use process::BuilderRunner;
pub use targets::BuildTarget;

/// A build, and the names that its image gets in the cluster.
#[derive(Debug)]
pub struct NamedBuild {
    pub build: ImageBuild,
    /// Empty if only another build needs the image.
    pub names: Vec<String>,
    /// Further flags that all three builders accept, each as one word.
    pub flags: Vec<String>,
    /// Empty: those of the cluster.
    pub targets: Vec<BuildTarget>,
    /// The digest that all names have, if `apply` has neither `--build` nor `--pull`. That result is not stored again,
    /// because storing an image lets it replace the one that a rollback has restored.
    pub unchanged: Option<String>,
}

impl NamedBuild {
    fn title(&self) -> String {
        if self.names.is_empty() { &self.build.tags } else { &self.names }.join(", ")
    }
}

/// One run of the builder.
struct BuildStep {
    /// Position of the build in the list.
    build: usize,
    target: BuildTarget,
}

/// Returns all builds for one architecture before those for the next, because a base image's name means its latest build.
/// This machine's architecture comes last, so that the builder's storage keeps it under those names.
fn steps(builds: &[NamedBuild], cluster: &BTreeSet<Architecture>) -> Result<Vec<BuildStep>, Failure> {
    let mut steps = Vec::new();
    for (build, named) in builds.iter().enumerate() {
        let targets = BuildTarget::select(&named.targets, &named.build.platforms, cluster);
        let targets = targets.map_err(|failure| cannot_build(named, failure))?;
        steps.extend(targets.into_iter().map(|target| BuildStep { build, target }));
    }
    steps.sort_by_key(|step| (step.target.architecture == Architecture::CURRENT, step.target.architecture));
    Ok(steps)
}

fn cannot_build(build: &NamedBuild, failure: Failure) -> Failure {
    failure.context(&format!("cannot build {}", build.title()))
}

/// What happens with built images.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BuildPurpose {
    Load,
    /// A dry run needs their sizes, and sends nothing.
    Measure,
}

/// Returns one upload for each build with names.
///
/// All inputs are checked first, because builds take long. Images are sent last, so that a failed build changes no name in the cluster.
pub async fn build_and_load(
    builds: &[NamedBuild],
    cluster: &BTreeSet<Architecture>,
    choice: BuilderFlag,
    purpose: BuildPurpose,
    connection: &Connection,
    globals: &Globals,
) -> Result<Vec<Upload>, Failure> {
    let steps = steps(builds, cluster)?;
    let connection = connection.clone();
    let mut runner = BuilderRunner::new()?;
    let folder = temporary_folder()?;
    let features: Vec<_> = builds.iter().map(|named| DockerfileNeeds::of(&named.build).feature).collect();
    let builder = Builder::find(choice, features.iter().flatten().min(), folder.path())?;
    let mut commands = Vec::new();
    for (index, BuildStep { build, target }) in steps.iter().enumerate() {
        let id_file = folder.path().join(format!("{index}.id"));
        let dockerfile = folder.path().join(format!("{index}.Dockerfile"));
        let command = builder.build_command(&builds[*build], target, &dockerfile, &id_file);
        commands.push((command.map_err(|failure| cannot_build(&builds[*build], failure))?, id_file));
    }

    let mut results = vec![Vec::new(); builds.len()];
    for (BuildStep { build, target }, (command, id_file)) in steps.into_iter().zip(commands) {
        let platform = target.platform.as_ref().map(|platform| format!(" for {platform}")).unwrap_or_default();
        output::message!("building {}{platform} with {}", builds[build].title(), builder.name());
        runner.run(command).await.map_err(|failure| {
            target.with_hint(builder.with_hint(cannot_build(&builds[build], failure), features[build]))
        })?;
        let id = fs::read_to_string(&id_file).map_err(file_error("read the image's id from", &id_file))?;
        results[build].push((target, id));
    }

    let mut loader = BuiltImageLoader { builder, runner, purpose, connection, globals };
    loader.connection.set_response_timeout(UPLOAD_TIMEOUT);
    let mut uploads = Vec::new();
    for (build, ids) in builds.iter().zip(results).filter(|(build, _)| !build.names.is_empty()) {
        let upload = loader.load(ids, build).await;
        uploads.push(upload.map_err(|failure| failure.context(&format!("cannot load {}", build.names.join(", "))))?);
    }
    drop(folder);
    loader.runner.exit_on_next_signal();
    Ok(uploads)
}

struct BuiltImageLoader<'g> {
    builder: Builder,
    runner: BuilderRunner,
    purpose: BuildPurpose,
    connection: Connection,
    globals: &'g Globals,
}

impl BuiltImageLoader<'_> {
    /// Sends the results of one build, and names them as one image.
    async fn load(&mut self, mut ids: Vec<(BuildTarget, String)>, build: &NamedBuild) -> Result<Upload, Failure> {
        // The image's digest is that of its first architecture.
        ids.sort_by_key(|(target, _)| target.architecture);
        let mut parts = Vec::new();
        for (target, id) in &ids {
            parts.push(self.send(id.trim(), target, &build.names).await?);
        }
        let upload = parts.into_iter().reduce(Upload::merged).expect("a build has at least one target");
        let is_unchanged = upload.image.others.is_empty() && build.unchanged == Some(upload.image.digest.to_string());
        if self.purpose == BuildPurpose::Load && !is_unchanged {
            let register = image_load::register(&mut self.connection, &upload.image, self.globals);
            self.runner.unless_interrupted(register).await??;
        }
        Ok(upload)
    }

    /// Exports the image without the layers of earlier exports. Exports all of it if one of those is needed after all.
    async fn send(&mut self, id: &str, target: &BuildTarget, names: &[String]) -> Result<Upload, Failure> {
        let mut layers = ExportedLayers::read(image_load::cache_folder("exported-layers"));
        loop {
            let folder = temporary_folder()?;
            self.export(id, folder.path(), &layers).await?;
            let send = send_export(folder.path(), target, names, self.purpose, &mut self.connection, self.globals);
            match self.runner.unless_interrupted(send).await? {
                Ok(upload) => return Ok(upload),
                Err(ExportError::Image(ImageError::MissingMember { .. })) if !layers.is_empty() => layers.clear(),
                Err(ExportError::Image(error)) => {
                    return Err(image_load::not_loaded(Path::new("the built image"), &error));
                }
                Err(ExportError::Other(failure)) => return Err(failure),
            }
        }
    }

    async fn export(&mut self, id: &str, folder: &Path, layers: &ExportedLayers) -> Result<(), Failure> {
        let path = folder.join(EXPORT);
        let command = self.builder.export_command(id, &path);
        if !self.builder.exports_layout() {
            return self.runner.run(command).await;
        }
        layers.add_placeholders(&path).map_err(file_error("create", &path))?;
        self.runner.run(command).await?;
        layers.complete_manifest(&path).map_err(file_error("read the exported image in", &path))
    }
}

/// Name of the layout or archive in its temporary folder.
const EXPORT: &str = "image";

enum ExportError {
    Image(ImageError),
    Other(Failure),
}

async fn send_export(
    folder: &Path,
    target: &BuildTarget,
    names: &[String],
    purpose: BuildPurpose,
    connection: &mut Connection,
    globals: &Globals,
) -> Result<Upload, ExportError> {
    let store = Store::open(folder.join("store")).map_err(ExportError::Image)?;
    let cache = image_load::layer_cache();
    let checked = store.prepare_upload(&folder.join(EXPORT), &ImageSelector::default(), cache.as_deref());
    let mut checked = checked.map_err(ExportError::Image)?;
    let mut image = checked.images.pop().expect("the default selector chooses one image");
    target.check_result(image.architecture).map_err(ExportError::Other)?;
    image.names = names.to_vec();
    if purpose == BuildPurpose::Measure {
        return Ok(Upload::unsent(image));
    }
    let blobs = image_load::missing_blobs(connection, &store, &image).await.map_err(ExportError::Other)?;
    checked.provide(&blobs).map_err(ExportError::Image)?;
    image_load::upload(connection, &store, image, &blobs, globals).await.map_err(ExportError::Other)
}

/// Other users cannot read it, because it holds the image.
fn temporary_folder() -> Result<TempDir, Failure> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let folder = tempfile::Builder::new().prefix("bellows-build-").permissions(private).tempdir();
    folder.map_err(|error| image_load::no_temporary_folder(&error))
}

fn file_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| Failure::failed(format!("cannot {action} {}: {error}", path.display()))
}
