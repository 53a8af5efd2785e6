//! `build`: how the command line builds an app's image. The controller never receives it.

use std::collections::BTreeMap;
use std::path::Path;

use bellows_types::Architecture;
use bellows_types::image_name::BUILT_PREFIX;
use serde_json::{Value, json};

use super::DeclaredApp;
use super::block_format::BlockFormat;
use super::collections::{TextMap, VARIABLES, list};
use super::print;
use super::scalars::{NOT_BLANK, boolean, keyword, non_empty_text};
use super::schema::each_required;
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

/// The inputs of an image build. The fields mean the same as in a Compose file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageBuild {
    /// A folder or a URL.
    pub context: String,
    /// Relative to the context.
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub args: BTreeMap<String, String>,
    pub target: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// Further contexts by name: folders, or URLs such as `docker-image://alpine:3`.
    pub contexts: BTreeMap<String, String>,
    pub secrets: Vec<BuildSecret>,
    /// Names in the builder's own storage, for `FROM` in other builds.
    pub tags: Vec<String>,
    /// Limits the build to these of the cluster's architectures. Empty: all of them.
    pub platforms: Vec<Architecture>,
    pub no_cache: bool,
    pub pull: bool,
    pub always: bool,
    pub network: BuildNetwork,
}

/// A value for `RUN --mount=type=secret`. Exactly one of `file` and `env` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildSecret {
    pub id: String,
    pub file: Option<String>,
    pub env: Option<String>,
}

/// The network of `RUN` instructions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BuildNetwork {
    #[default]
    Default,
    Host,
    None,
}

impl ImageBuild {
    /// Returns the image name of an app that has `build` and no `image`. No registry accepts a name that starts with `_`.
    pub fn default_image(tenant: &str, app: &str) -> String {
        format!("{BUILT_PREFIX}{tenant}/{app}")
    }

    /// Returns whether a context is a URL or a Git address, and not a folder.
    pub fn is_remote(context: &str) -> bool {
        context.contains("://") || context.starts_with("git@")
    }

    /// Turns paths that are relative to `folder` into paths that are relative to the working directory.
    pub(crate) fn resolve_paths(&mut self, folder: &Path) {
        let contexts = self.contexts.values_mut().chain([&mut self.context]).filter(|path| !Self::is_remote(path));
        for path in contexts.chain(self.secrets.iter_mut().filter_map(|secret| secret.file.as_mut())) {
            *path = folder.join(&*path).display().to_string();
        }
    }
}

pub fn add_fields(app: &mut BlockFormat<DeclaredApp>) {
    let folder = non_empty_text(NOT_BLANK).convert(only_context, |build| build.context.clone());
    let format = long_form().or_short(|value| !matches!(value, YamlValue::Map(_)), folder);
    app.field("build", format.optional(), |app| &mut app.build)
        .describe("Folder with a Dockerfile from which `bellows apply` builds the image, or the details of that build");
}

pub fn app_schema_rules() -> Value {
    json!({ "anyOf": each_required(&["image", "build"]) })
}

fn only_context(context: String) -> ImageBuild {
    ImageBuild { context, ..ImageBuild::default() }
}

fn long_form() -> ValueFormat<ImageBuild> {
    const DOCKERFILES: [&str; 2] = ["dockerfile", "dockerfile_inline"];
    const NETWORKS: [(&str, BuildNetwork); 3] =
        [("default", BuildNetwork::Default), ("host", BuildNetwork::Host), ("none", BuildNetwork::None)];
    const PLATFORMS: [(&str, Architecture); 2] =
        [("linux/amd64", Architecture::Amd64), ("linux/arm64", Architecture::Arm64)];
    let mut block = BlockFormat::<ImageBuild>::new("a folder");
    block
        .field("context", non_empty_text(NOT_BLANK), |build| &mut build.context)
        .default(".".to_owned())
        .describe("Folder that `COPY` reads, relative to the app file, or the URL of a Git repository [default: {}]");
    block
        .field("dockerfile", optional_text(), |build| &mut build.dockerfile)
        .describe("Path of the Dockerfile, relative to `context` [default: Dockerfile]");
    block
        .field("dockerfile_inline", optional_text(), |build| &mut build.dockerfile_inline)
        .describe("Text of the Dockerfile, instead of `dockerfile`");
    block.field("args", texts(VARIABLES), |build| &mut build.args).describe("Values for `ARG` instructions");
    block.field("target", optional_text(), |build| &mut build.target).describe("Stage to build [default: the last]");
    block.field("labels", texts(VARIABLES), |build| &mut build.labels).describe("Labels of the image");
    let contexts = TextMap { expected: "names and folders, for example `shared: ../shared`", ..VARIABLES };
    block
        .field("contexts", texts(contexts), |build| &mut build.contexts)
        .describe("Names for `FROM` and `COPY --from`: folders relative to the app file, or `docker-image://IMAGE`");
    block
        .field("secrets", list("a list, for example [{id: npm, file: .npmrc}]", secret()), |build| &mut build.secrets)
        .describe("Values for `RUN --mount=type=secret`, which are not stored in the image");
    block
        .field("tags", list("a list, for example [shop-base]", non_empty_text(NOT_BLANK)), |build| &mut build.tags)
        .describe("Names by which other builds can use the image in `FROM`");
    block
        .field("platforms", list("a list, for example [linux/amd64]", keyword(&PLATFORMS)), |build| {
            &mut build.platforms
        })
        .describe("Builds only for these of the cluster's platforms: `linux/amd64`, `linux/arm64` [default: all]");
    block
        .field("no_cache", boolean(), |build| &mut build.no_cache)
        .describe("Runs every instruction again in each build [default: false]");
    block
        .field("always", boolean(), |build| &mut build.always)
        .describe("Builds with every `apply`, also without `--build` [default: false]");
    block
        .field("pull", boolean(), |build| &mut build.pull)
        .describe("Asks the registry for newer base images in each build [default: false]");
    block
        .field("network", keyword(&NETWORKS), |build| &mut build.network)
        .describe("Network of `RUN` instructions [default: default]");
    block.final_rule(|_, block, problems| match block.count(&DOCKERFILES) {
        2 => block.reject(problems, "has both `dockerfile` and `dockerfile_inline`; remove one of them"),
        _ => Some(()),
    });
    block.print_style(print::LINES);
    block
        .build()
        .map_printed(|build, text| if *build == only_context(build.context.clone()) { String::new() } else { text })
        .with_schema(json!({ "not": { "required": DOCKERFILES } }))
        .named("Build", "How the image is built")
}

fn secret() -> ValueFormat<BuildSecret> {
    const SOURCES: [&str; 2] = ["file", "env"];
    let mut block = BlockFormat::<BuildSecret>::new("a secret, for example {id: npm, file: .npmrc}");
    block
        .field("id", non_empty_text(NOT_BLANK), |secret| &mut secret.id)
        .required("npm")
        .describe("The `id` by which the Dockerfile mounts it");
    block
        .field("file", optional_text(), |secret| &mut secret.file)
        .describe("File that has the value, relative to the app file");
    block
        .field("env", optional_text(), |secret| &mut secret.env)
        .describe("Environment variable of `bellows apply` that has the value");
    block.final_rule(|_, block, problems| match block.count(&SOURCES) {
        1 => Some(()),
        _ => block.reject(problems, "needs either `file` or `env`"),
    });
    block.build().with_schema(json!({ "oneOf": each_required(&SOURCES) })).named("BuildSecret", "A secret of a build")
}

fn optional_text() -> ValueFormat<Option<String>> {
    non_empty_text(NOT_BLANK).optional()
}

fn texts(map: TextMap) -> ValueFormat<BTreeMap<String, String>> {
    map.pairs().convert(BTreeMap::from_iter, |map| map.clone().into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutations::documents_with_builds;
    use crate::parse_declared;

    fn app(file: &str, text: &str) -> DeclaredApp {
        parse_declared(file, text, "acme").expect("it parses").remove(0)
    }

    #[test]
    fn the_default_image_is_named_after_tenant_and_app() {
        assert_eq!(app("-", "{name: web, build: .}").spec.image, "_built/acme/web");
        assert_eq!(app("-", "{name: web, tenant: other, build: .}").spec.image, "_built/other/web");
        assert_eq!(app("-", "{name: web, image: shop, build: .}").spec.image, "shop");
    }

    #[test]
    fn paths_are_relative_to_the_file() {
        let text = "{name: web, build: {context: src, dockerfile: Other, secrets: [{id: a, file: key}], \
                    contexts: {a: lib, b: /lib, c: 'docker-image://alpine'}}}";
        let build = app("shop/app.yaml", text).build.expect("it has a build");
        assert_eq!(build.context, "shop/src");
        assert_eq!(build.dockerfile.as_deref(), Some("Other"));
        assert_eq!(build.secrets[0].file.as_deref(), Some("shop/key"));
        assert_eq!(Vec::from_iter(build.contexts.values()), ["shop/lib", "/lib", "docker-image://alpine"]);
    }

    #[test]
    fn a_printed_build_means_the_same() {
        for document in documents_with_builds() {
            let declared = app("app.yaml", &document.to_string());
            assert_eq!(app("app.yaml", &declared.to_app_file()).build, declared.build);
        }
        let printed = app("-", "{name: web, build: src}").to_app_file();
        assert!(printed.starts_with("name: web\ntenant: acme\nbuild: src\n"), "{printed}");
    }
}
