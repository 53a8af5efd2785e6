//! Provides the images of the apps that have `build`, before they are applied.

use std::path::Path;

use bellows_appfile::{DeclaredApp, ImageBuild};
use bellows_proto::operator::Image;
use bellows_proto::types::AppSpec;
use bellows_types::image_name::{NOT_BUILT, is_same_image};
use clap::Args;

use super::{BuilderFlag, NamedBuild, build_and_load, cluster_images};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::verbs::image_load;

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct BuildFlags {
    /// Build the image of every app that has `build`. Without it, only images that the cluster lacks are built
    #[arg(long)]
    build: bool,

    #[command(flatten)]
    builder: BuilderFlag,
}

/// The flags of `bellows apply` that affect builds.
pub struct AppBuildOptions {
    pub flags: BuildFlags,
    pub dry_run: bool,
    pub pull: bool,
}

/// Returns the specs. Each that names a built image has its digest, so the controller asks no registry for it.
pub async fn provide_images(
    apps: Vec<DeclaredApp>,
    options: AppBuildOptions,
    connection: &mut Connection,
    globals: &Globals,
) -> Result<Vec<AppSpec>, Failure> {
    let mut builds = distinct_builds(&apps)?;
    let mut specs: Vec<AppSpec> = apps.into_iter().map(|app| app.spec).collect();
    if builds.is_empty() {
        return Ok(specs);
    }
    let images = cluster_images(connection).await?;
    for named in &mut builds {
        for name in &named.names {
            match find(&images, name) {
                Some(image) if image.source.is_empty() => set_digest(&mut specs, name, &image.digest),
                // A pulled image follows the usual rules for tags.
                Some(_) => {}
                None => set_digest(&mut specs, name, NOT_BUILT),
            }
        }
        named.names.retain(|name| options.flags.build || named.build.always || find(&images, name).is_none());
        named.build.pull |= options.pull;
    }
    builds.retain(|named| !named.names.is_empty());
    if options.dry_run {
        for named in builds.iter().filter(|_| !globals.json()) {
            output::message!("note: {} would be built from {}", named.names.join(", "), named.build.context);
        }
    } else if !builds.is_empty() {
        let uploads = build_and_load(&builds, options.flags.builder, connection, globals).await;
        for upload in uploads.map_err(|failure| failure.hint("no app was changed"))? {
            output::message!("{}", image_load::text(&upload));
            let digest = upload.image.digest.to_string();
            upload.image.names.iter().for_each(|name| set_digest(&mut specs, name, &digest));
        }
    }
    Ok(specs)
}

/// Prefers what the controller prefers: a loaded image, then the same spelling.
fn find<'i>(images: &'i [Image], name: &str) -> Option<&'i Image> {
    let matching = images.iter().filter(|image| is_same_image(&image.name, name));
    matching.min_by_key(|image| (!image.source.is_empty(), image.name != name))
}

/// Includes apps without `build` that name the image.
fn set_digest(specs: &mut [AppSpec], image: &str, digest: &str) {
    for spec in specs.iter_mut().filter(|spec| is_same_image(&spec.image, image)) {
        digest.clone_into(&mut spec.image_digest);
    }
}

/// Merges equal builds. Keeps the order of the files, in which a base image can come before the images that use it.
fn distinct_builds(apps: &[DeclaredApp]) -> Result<Vec<NamedBuild>, Failure> {
    let mut builds: Vec<NamedBuild> = Vec::new();
    for DeclaredApp { spec, build } in apps {
        let Some(build) = build.clone().map(normalized) else { continue };
        let same_name = builds.iter().find(|known| known.names.iter().any(|name| is_same_image(name, &spec.image)));
        match same_name {
            Some(known) if known.build == build => {}
            Some(_) => return Err(conflict(spec)),
            None => match builds.iter_mut().find(|known| known.build == build) {
                Some(known) => known.names.push(spec.image.clone()),
                None => builds.push(NamedBuild { build, names: vec![spec.image.clone()], flags: Vec::new() }),
            },
        }
    }
    Ok(builds)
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
    fn one_image_cannot_have_two_builds() {
        let failure = names(&["{name: a, image: web, build: .}", "{name: b, image: web, build: src}"]);
        assert!(failure.expect_err("a conflict").message().contains("in different ways"));
    }
}
