//! Provides the images of the apps that have `build` or large `files`, before they are applied.

use std::collections::BTreeMap;
use std::path::Path;

use bellows_appfile::{DeclaredApp, ImageBuild};
use bellows_proto::operator::{Image, ImageToBuild, RegisterImageRequest};
use bellows_proto::types::AppSpec;
use bellows_types::image_name::{NOT_BUILT, short_name};
use clap::Args;

use super::dockerfile::DockerfileNeeds;
use super::{BuildPurpose, BuilderFlag, NamedBuild, build_and_load, packed_files};
use crate::cluster_images::{ClusterImages, cluster_images};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::verbs::image_load::{self, Upload};

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct BuildFlags {
    /// Build the image of every app that has `build`. Without it, only images that the cluster lacks are built
    #[arg(long)]
    build: bool,

    #[command(flatten)]
    builder: BuilderFlag,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ApplyMode {
    Apply,
    /// Also checks that the cluster would accept the built images.
    DryRun,
    /// Builds nothing.
    Diff,
}

pub struct AppsWithImages {
    /// Each that names a built image has its digest, so the controller asks no registry for it.
    pub specs: Vec<AppSpec>,
    /// What a dry run would have loaded.
    pub builds: Vec<ImageToBuild>,
}

/// The flags of `bellows apply` that affect builds.
pub struct AppBuildOptions {
    pub flags: BuildFlags,
    pub mode: ApplyMode,
    pub pull: bool,
}

/// Packs files after the builds, which take long: the cluster soon deletes packed files that no app uses.
pub async fn provide_images(
    mut apps: Vec<DeclaredApp>,
    options: AppBuildOptions,
    connection: &mut Connection,
    globals: &Globals,
) -> Result<AppsWithImages, Failure> {
    let mut builds = provide_builds(&mut apps, &options, connection, globals).await?;
    builds.extend(packed_files::provide(&mut apps, options.mode, connection, globals).await?);
    Ok(AppsWithImages { specs: apps.into_iter().map(|app| app.spec).collect(), builds })
}

/// Returns what a dry run would have loaded.
async fn provide_builds(
    apps: &mut [DeclaredApp],
    options: &AppBuildOptions,
    connection: &mut Connection,
    globals: &Globals,
) -> Result<Vec<ImageToBuild>, Failure> {
    let mut builds = distinct_builds(apps)?;
    if builds.is_empty() {
        return Ok(Vec::new());
    }
    let listed = cluster_images(connection).await?;
    let mut images = BTreeMap::<&str, Vec<&Image>>::new();
    listed.images.iter().for_each(|image| images.entry(short_name(&image.name)).or_default().push(image));
    // Prefers what the controller prefers: a loaded image, then the same spelling.
    let find = |name: &str| {
        images.get(short_name(name))?.iter().min_by_key(|image| (!image.source.is_empty(), image.name != name))
    };
    let mut digests = BTreeMap::new();
    for named in &mut builds {
        for name in &named.names {
            match find(name) {
                // A pulled image follows the usual rules for tags.
                Some(image) if !image.source.is_empty() => {}
                found => drop(
                    digests
                        .insert(short_name(name).to_owned(), found.map_or(NOT_BUILT, |image| &image.digest).to_owned()),
                ),
            }
        }
        named.names.retain(|name| options.flags.build || named.build.always || find(name).is_none());
        if !options.flags.build && !options.pull {
            let loaded = |name: &String| find(name).filter(|image| image.source.is_empty()).map(|image| &image.digest);
            let first = named.names.first().and_then(loaded);
            named.unchanged = first.filter(|_| named.names.iter().all(|name| loaded(name) == first)).cloned();
        }
    }
    let builds = with_bases_first(builds, options.pull);
    let mut planned = Vec::new();
    if options.mode != ApplyMode::Apply {
        for named in builds.iter().filter(|_| !globals.json()) {
            output::message!("note: {} would be built from {}", named.title(), named.build.context);
        }
        if options.mode == ApplyMode::DryRun && !builds.is_empty() {
            planned = plan_loads(&builds, apps, &listed, options.flags.builder, connection, globals).await?;
        }
    } else if !builds.is_empty() {
        let builder = options.flags.builder;
        let uploads =
            build_and_load(&builds, &listed.architectures, builder, BuildPurpose::Load, connection, globals).await;
        for upload in uploads.map_err(|failure| failure.hint("no app was changed"))? {
            output::message!("{}", image_load::text(&upload));
            digests.extend(
                upload.image.names.iter().map(|name| (short_name(name).to_owned(), upload.image.digest.to_string())),
            );
        }
    }
    // Also for apps without `build` that name the image.
    for DeclaredApp { spec, .. } in apps {
        if let Some(digest) = digests.get(short_name(&spec.image)) {
            spec.image_digest.clone_from(digest);
        }
    }
    Ok(planned)
}

/// Describes the images that `apply` would load. Only a disk quota needs their sizes, which only a build tells.
async fn plan_loads(
    builds: &[NamedBuild],
    apps: &[DeclaredApp],
    cluster: &ClusterImages,
    builder: BuilderFlag,
    connection: &Connection,
    globals: &Globals,
) -> Result<Vec<ImageToBuild>, Failure> {
    let with_folders = builds.iter().flat_map(|named| {
        let folders = DockerfileNeeds::of(&named.build).folders;
        named.names.iter().map(move |name| (name, folders.clone()))
    });
    let folders: BTreeMap<_, _> = with_folders.collect();
    let describe = |name: &String, image, size_bytes| ImageToBuild {
        image: Some(image),
        size_bytes,
        folders: folders.get(name).cloned().unwrap_or_default(),
    };
    let mut tenants = apps.iter().map(|app| &app.spec.tenant).chain([&globals.tenant]);
    if !tenants.any(|tenant| cluster.tenants_with_disk_quota.contains(tenant)) {
        let named = |name: &String| {
            let image =
                RegisterImageRequest { tenant: connection.named_tenant(), name: name.clone(), ..Default::default() };
            describe(name, image, 0)
        };
        return Ok(builds.iter().flat_map(|build| &build.names).map(named).collect());
    }
    let mut planned = Vec::new();
    for Upload { image, .. } in
        build_and_load(builds, &cluster.architectures, builder, BuildPurpose::Measure, connection, globals).await?
    {
        let size_bytes = image.all().map(|one| one.bytes).sum();
        let registered = |name: &String| describe(name, image_load::registration(connection, name, &image), size_bytes);
        planned.extend(image.names.iter().map(registered));
    }
    Ok(planned)
}

/// Merges equal builds, and keeps the order of the files.
fn distinct_builds(apps: &[DeclaredApp]) -> Result<Vec<NamedBuild>, Failure> {
    let mut builds: Vec<NamedBuild> = Vec::new();
    let mut by_inputs = BTreeMap::new();
    let mut by_name = BTreeMap::new();
    for DeclaredApp { spec, build, .. } in apps {
        let Some(mut build) = build.clone().map(normalized) else { continue };
        let tags = std::mem::take(&mut build.tags);
        let index = *by_inputs.entry(build.clone()).or_insert(builds.len());
        if index == builds.len() {
            builds.push(NamedBuild {
                build,
                names: Vec::new(),
                flags: Vec::new(),
                targets: Vec::new(),
                unchanged: None,
            });
        }
        let known = &mut builds[index];
        known.build.tags.extend(tags.into_iter().filter(|tag| !known.build.tags.contains(tag)).collect::<Vec<_>>());
        match by_name.insert(short_name(&spec.image), index) {
            None => known.names.push(spec.image.clone()),
            Some(earlier) if earlier == index => {}
            Some(_) => return Err(conflict(spec)),
        }
    }
    Ok(builds)
}

/// Returns the builds that have names, each after the builds whose images it uses. The builder's storage may lack those.
fn with_bases_first(builds: Vec<NamedBuild>, pull: bool) -> Vec<NamedBuild> {
    let mut by_name = BTreeMap::new();
    for (index, named) in builds.iter().enumerate() {
        by_name.extend(named.names.iter().chain(&named.build.tags).map(|name| (short_name(name).to_owned(), index)));
    }
    let wanted = (0..builds.len()).rev().filter(|index| !builds[*index].names.is_empty());
    let mut steps: Vec<(usize, Option<NamedBuild>)> = wanted.map(|index| (index, None)).collect();
    let mut unvisited: Vec<Option<NamedBuild>> = builds.into_iter().map(Some).collect();
    let mut ordered = Vec::new();
    // A step with a build means that its bases are done.
    while let Some((index, ready)) = steps.pop() {
        ordered.extend(ready);
        let Some(mut named) = unvisited[index].take() else { continue };
        let images = DockerfileNeeds::of(&named.build).images;
        let bases: Vec<usize> = images
            .iter()
            .filter_map(|image| by_name.get(short_name(image)).copied())
            .filter(|base| *base != index)
            .collect();
        // No registry has such a base.
        named.build.pull |= pull && bases.is_empty();
        steps.push((index, Some(named)));
        steps.extend(bases.into_iter().map(|base| (base, None)));
    }
    ordered
}

/// Gives one folder one spelling. A missing folder is reported only if the build runs.
fn normalized(mut build: ImageBuild) -> ImageBuild {
    if let Ok(folder) = Path::new(&build.context).canonicalize() {
        build.dockerfile.take_if(|name| name == "Dockerfile" && folder.join(name).is_file());
        build.context = folder.display().to_string();
    }
    build
}

fn conflict(AppSpec { name, image, .. }: &AppSpec) -> Failure {
    Failure::usage(format!(
        "app \"{name}\" and an earlier app build the image {image} in different ways; nothing was sent"
    ))
    .hint("give each build its own `image`, or remove `build` from one of the apps")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(documents: &[&str]) -> Result<Vec<String>, Failure> {
        let apps = bellows_appfile::parse_declared("-", &documents.join("\n---\n"), "t").expect("it parses");
        Ok(distinct_builds(&apps)?.iter().map(|named| named.names.join(" ")).collect())
    }

    #[test]
    fn equal_builds_are_merged() {
        let documents = [
            "{name: a, build: .}",
            "{name: b, build: {target: b}}",
            "{name: c, image: web, build: ./src/..}",
            "{name: d, image: 'web:latest', build: ./}",
            "{name: e, image: db}",
        ];
        assert_eq!(names(&documents).expect("no conflict"), ["_built/t/a web", "_built/t/b"]);
    }

    #[test]
    fn a_base_is_built_first_also_if_the_cluster_has_it() {
        let text = "{name: a, build: {dockerfile_inline: FROM base}}\n---\n{name: b, build: {dockerfile_inline: FROM x, tags: [base]}}\n---\n\
                    {name: c, build: {dockerfile_inline: FROM y}}";
        let mut builds =
            distinct_builds(&bellows_appfile::parse_declared("-", text, "t").expect("it parses")).expect("no conflict");
        builds[1..].iter_mut().for_each(|named| named.names.clear());
        let order: Vec<_> =
            with_bases_first(builds, true).iter().map(|named| (named.title(), named.build.pull)).collect();
        assert_eq!(order, [("base".to_owned(), true), ("_built/t/a".to_owned(), false)]);
    }

    #[test]
    fn one_image_cannot_have_two_builds() {
        let failure = names(&["{name: a, image: web, build: .}", "{name: b, image: web, build: src}"]);
        assert!(failure.expect_err("a conflict").message().contains("in different ways"));
    }
}
