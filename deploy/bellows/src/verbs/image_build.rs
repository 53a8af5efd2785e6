//! `bellows image build`.

use std::collections::BTreeMap;

use bellows_appfile::{BuildNetwork, BuildSecret, ImageBuild};
use clap::Args;

use super::image_load;
use crate::builds::{self, BuildTarget, BuilderFlag, NamedBuild};
use crate::cluster_images::cluster_images;
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;

const AFTER: &str = "\
The build runs on this machine, with buildah, podman or Docker. Their output goes to standard error. Layers that the cluster has are not \
sent again.

Examples:
  bellows image build -t web:1 .
  bellows image build -t web:1 -f docker/Dockerfile --target prod --build-arg VERSION=1 .
  bellows image build -t web:1 --secret id=npm,src=.npmrc .

JSON: as `bellows image load`";

/// Build an image from a Dockerfile and add it to the cluster
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ImageBuildArgs {
    /// Build context: a folder, or the URL of a Git repository
    #[arg(default_value = ".")]
    path: String,

    /// Name in the cluster; can be repeated
    #[arg(short, long = "tag", value_name = "NAME", required = true)]
    tags: Vec<String>,

    /// The Dockerfile; `-` reads standard input [default: PATH/Dockerfile]
    #[arg(short, long)]
    file: Option<String>,

    /// Value for an ARG instruction. Without a value, that of the environment variable
    #[arg(long = "build-arg", value_name = "NAME[=VALUE]")]
    build_args: Vec<String>,

    /// Stage to build [default: the last]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,

    /// Label of the image
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = pair)]
    labels: Vec<(String, String)>,

    /// Further context for FROM and COPY --from: a folder, or docker-image://IMAGE
    #[arg(long = "build-context", value_name = "NAME=SOURCE", value_parser = pair)]
    build_contexts: Vec<(String, String)>,

    /// Value for RUN --mount=type=secret: id=ID,src=FILE or id=ID,env=VARIABLE
    #[arg(long = "secret", value_name = "SECRET", value_parser = secret)]
    secrets: Vec<BuildSecret>,

    /// Agent or key for RUN --mount=type=ssh: default, or ID=PATH
    #[arg(long, value_name = "SOURCE")]
    ssh: Vec<String>,

    /// Run every instruction again
    #[arg(long)]
    no_cache: bool,

    /// Ask the registry for newer base images
    #[arg(long)]
    pull: bool,

    /// Network of RUN instructions: default, host or none
    #[arg(long, value_parser = network)]
    network: Option<BuildNetwork>,

    /// Entry in /etc/hosts of RUN instructions
    #[arg(long = "add-host", value_name = "HOST:ADDRESS")]
    added_hosts: Vec<String>,

    /// linux/amd64, linux/arm64, or both with a comma [default: those of the cluster's nodes and pools]
    #[arg(long = "platform", value_name = "PLATFORM", value_delimiter = ',', value_parser = BuildTarget::parse)]
    platforms: Vec<BuildTarget>,

    /// Hide the builder's progress
    #[arg(short, long)]
    quiet: bool,

    #[command(flatten)]
    builder: BuilderFlag,
}

pub async fn run(arguments: ImageBuildArgs, globals: &Globals) -> Result<(), Failure> {
    let builder = arguments.builder;
    let build = named_build(arguments)?;
    let mut connection = Connection::open(globals)?;
    // An unreachable cluster is reported before the build, which may take minutes.
    let cluster = cluster_images(&mut connection).await?;
    let uploads = builds::build_and_load(
        &[build],
        &cluster.architectures,
        builder,
        builds::BuildPurpose::Load,
        &connection,
        globals,
    )
    .await?;
    image_load::print(&uploads, false, globals)
}

fn named_build(arguments: ImageBuildArgs) -> Result<NamedBuild, Failure> {
    let mut build = ImageBuild {
        context: arguments.path,
        args: build_args(&arguments.build_args),
        target: arguments.target,
        labels: arguments.labels.into_iter().collect(),
        contexts: arguments.build_contexts.into_iter().collect(),
        secrets: arguments.secrets,
        no_cache: arguments.no_cache,
        pull: arguments.pull,
        network: arguments.network.unwrap_or_default(),
        ..ImageBuild::default()
    };
    let unreadable = |error| Failure::usage(format!("cannot read the Dockerfile: {error}"));
    match arguments.file.as_deref() {
        Some("-") => build.dockerfile_inline = Some(std::io::read_to_string(std::io::stdin()).map_err(unreadable)?),
        // As in Docker, the flag is relative to the working directory.
        Some(file) if !ImageBuild::is_remote(&build.context) => {
            build.dockerfile = Some(std::path::absolute(file).map_err(unreadable)?.display().to_string());
        }
        _ => build.dockerfile = arguments.file,
    }
    let mut flags = Vec::new();
    flags.extend(arguments.ssh.iter().map(|source| format!("--ssh={source}")));
    flags.extend(arguments.added_hosts.iter().map(|entry| format!("--add-host={entry}")));
    flags.extend(arguments.quiet.then(|| "--quiet".to_owned()));
    Ok(NamedBuild { build, names: arguments.tags, flags, targets: arguments.platforms, unchanged: None })
}

/// As in Docker, a name without a value and without a variable keeps the Dockerfile's default.
fn build_args(arguments: &[String]) -> BTreeMap<String, String> {
    let with_value = |text: &String| match text.split_once('=') {
        Some((name, value)) => Some((name.to_owned(), value.to_owned())),
        None => std::env::var_os(text).map(|value| (text.clone(), value.display().to_string())),
    };
    arguments.iter().filter_map(with_value).collect()
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn network(text: &str) -> Result<BuildNetwork, &'static str> {
    match text {
        "default" => Ok(BuildNetwork::Default),
        "host" => Ok(BuildNetwork::Host),
        "none" => Ok(BuildNetwork::None),
        _ => Err("expected default, host or none"),
    }
}

/// Without a source, the id is the name of a variable if that is set, and otherwise of a file.
fn secret(text: &str) -> Result<BuildSecret, &'static str> {
    const EXPECTED: &str = "expected id=ID,src=FILE or id=ID,env=VARIABLE";
    let fields: Option<BTreeMap<_, _>> = text.split(',').map(|field| field.split_once('=')).collect();
    let mut fields = fields.ok_or(EXPECTED)?;
    let id = fields.remove("id").filter(|id| !id.is_empty()).ok_or(EXPECTED)?;
    let source = fields.remove("src").or_else(|| fields.remove("source"));
    let from_variable = |name: &str| BuildSecret { id: id.to_owned(), file: None, env: Some(name.to_owned()) };
    let from_file = |path: &str| BuildSecret { id: id.to_owned(), file: Some(path.to_owned()), env: None };
    match (fields.remove("type"), source, fields.remove("env")) {
        _ if !fields.is_empty() => Err(EXPECTED),
        (None | Some("env"), None, Some(name)) => Ok(from_variable(name)),
        (Some("env"), name, None) => Ok(from_variable(name.unwrap_or(id))),
        (None, None, None) if std::env::var_os(id).is_some() => Ok(from_variable(id)),
        (None | Some("file"), path, None) => Ok(from_file(path.unwrap_or(id))),
        _ => Err(EXPECTED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_written_as_for_docker() {
        for text in ["id=a,src=key", "type=file,source=key,id=a", "id=key"] {
            assert_eq!(secret(text).expect(text).file.as_deref(), Some("key"));
        }
        for text in ["id=a,env=PATH", "type=env,id=a,src=PATH", "id=PATH"] {
            assert_eq!(secret(text).expect(text).env.as_deref(), Some("PATH"));
        }
        for text in ["a", "src=key", "id=a,src=b,env=C", "id=a,mode=1", "id=a,type=ssh"] {
            assert!(secret(text).is_err(), "{text}");
        }
    }
}
