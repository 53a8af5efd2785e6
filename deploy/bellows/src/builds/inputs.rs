//! Checks the files of a build, and turns its fields into arguments. Paths become absolute, and each value is joined to its flag,
//! so that no value is read as a flag.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};

use bellows_appfile::{BuildNetwork, BuildSecret, ImageBuild};
use bellows_types::Architecture;

use super::file_error;
use crate::failure::Failure;

pub fn flag(name: &str, value: impl AsRef<OsStr>) -> OsString {
    let mut word = OsString::from(format!("--{name}="));
    word.push(value);
    word
}

pub struct BuildFiles {
    /// An absolute path or a URL.
    pub context: PathBuf,
    /// Absolute, unless it is in a remote context.
    pub dockerfile: Option<PathBuf>,
}

impl BuildFiles {
    /// Writes an inline Dockerfile to `inline`.
    pub fn find(build: &ImageBuild, inline: &Path) -> Result<Self, Failure> {
        let context = context(&build.context)?;
        let dockerfile = match (&build.dockerfile_inline, &build.dockerfile) {
            (Some(text), _) => {
                fs::write(inline, text).map_err(file_error("write", inline))?;
                Some(inline.to_owned())
            }
            (None, name) if ImageBuild::is_remote(&build.context) => name.as_ref().map(PathBuf::from),
            (None, Some(name)) => Some(existing("the Dockerfile", &context.join(name))?),
            (None, None) => Some(default_dockerfile(&context)?),
        };
        Ok(Self { context, dockerfile })
    }

    /// Copies a local Dockerfile to `copy`. Buildah splits its path at commas, and preprocesses a file whose name ends with `.in`.
    pub fn plain_dockerfile<'p>(&'p self, copy: &'p Path, target: Architecture) -> Result<Option<&'p Path>, Failure> {
        match self.dockerfile.as_deref() {
            Some(path) if path.is_absolute() => {
                let copied = fs::read(path).and_then(|text| fs::write(copy, with_own_cache(&text, target)));
                copied.map_err(file_error("copy", path))?;
                Ok(Some(copy))
            }
            other => Ok(other),
        }
    }

    /// Returns the file that Docker would use.
    pub fn ignore_file(&self) -> Option<PathBuf> {
        let mut own = self.dockerfile.clone()?.into_os_string();
        own.push(".dockerignore");
        [own.into(), self.context.join(".dockerignore")].into_iter().find(|path| path.is_absolute() && path.is_file())
    }
}

/// Adds a step without effect after each `FROM scratch`, unless the build is for this machine. The cache of buildah 1.28 ignores the
/// platform there, and would return the image of the other architecture.
fn with_own_cache(dockerfile: &[u8], target: Architecture) -> Vec<u8> {
    let mut text = Vec::new();
    for line in dockerfile.split_inclusive(|byte| *byte == b'\n') {
        text.extend(line);
        let line = String::from_utf8_lossy(line);
        let mut words = line.split_whitespace().filter(|word| !word.starts_with("--"));
        let is_empty_base =
            words.next().is_some_and(|word| word.eq_ignore_ascii_case("FROM")) && words.next() == Some("scratch");
        if is_empty_base && line.ends_with('\n') && !line.trim_end().ends_with('\\') && target != Architecture::CURRENT
        {
            text.extend(format!("ARG BELLOWS_BUILD_FOR_{target}=1\n").bytes());
        }
    }
    text
}

fn context(context: &str) -> Result<PathBuf, Failure> {
    if ImageBuild::is_remote(context) {
        return Ok(context.into());
    }
    let path = Path::new(context);
    match path.canonicalize().map_err(|error| unreadable("the build context", path, &error))? {
        folder if folder.is_dir() => Ok(folder),
        _ => Err(Failure::usage(format!("the build context {context} is not a folder"))
            .hint("name the folder that has the Dockerfile")),
    }
}

fn default_dockerfile(context: &Path) -> Result<PathBuf, Failure> {
    bellows_appfile::dockerfile::DEFAULT_NAMES
        .iter()
        .map(|name| context.join(name))
        .find(|path| path.is_file())
        .ok_or_else(|| {
            Failure::usage(format!("there is no Dockerfile in {}", context.display()))
                .hint("name another file with `dockerfile` in the app file, or with -f of `bellows image build`")
        })
}

fn existing(what: &str, path: &Path) -> Result<PathBuf, Failure> {
    path.metadata().and_then(|_| std::path::absolute(path)).map_err(|error| unreadable(what, path, &error))
}

fn unreadable(what: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::usage(format!("cannot read {what} {}: {error}", path.display())).hint("check the path")
}

/// Returns the flags that are the same for all builders.
pub fn common_flags(build: &ImageBuild) -> Result<Vec<OsString>, Failure> {
    let mut flags = Vec::new();
    flags.extend(build.args.iter().map(|(name, value)| flag("build-arg", format!("{name}={value}"))));
    flags.extend(build.labels.iter().map(|(name, value)| flag("label", format!("{name}={value}"))));
    flags.extend(build.target.iter().map(|stage| flag("target", stage)));
    for (name, source) in &build.contexts {
        flags.push(flag("build-context", format!("{name}={}", context(source)?.display())));
    }
    for secret in &build.secrets {
        flags.push(secret_flag(secret)?);
    }
    flags.extend(build.no_cache.then(|| "--no-cache".into()));
    flags.extend(match build.network {
        BuildNetwork::Default => None,
        BuildNetwork::Host => Some(flag("network", "host")),
        BuildNetwork::None => Some(flag("network", "none")),
    });
    Ok(flags)
}

fn secret_flag(BuildSecret { id, file, env }: &BuildSecret) -> Result<OsString, Failure> {
    let variable = env.as_ref().unwrap_or(id);
    let source = match file {
        Some(file) => format!("src={}", existing("the secret", Path::new(file))?.display()),
        None if std::env::var_os(variable).is_some() => format!("env={variable}"),
        None => {
            return Err(Failure::usage(format!("the variable {variable} of the secret \"{id}\" is not set"))
                .hint("export it, or take the secret from a file"));
        }
    };
    // Builders split the value at commas, and buildah has no way to quote one.
    if [id, &source].iter().any(|part| part.contains([',', '"', '\n'])) {
        return Err(Failure::usage(format!(
            "the secret \"{id}\" has a comma, quote or line break in its id or source"
        ))
        .hint("rename it; builders cannot read these characters"));
    }
    Ok(flag("secret", format!("id={id},{source}")))
}
