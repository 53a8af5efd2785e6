//! Finds and loads the credential file.

use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bellows_client::{Credential, CredentialError};
use bellows_types::error_chain;

use super::contexts;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;

/// Written by `bellows controller` and `bellows dev`.
const SERVER_FILES: [&str; 2] = ["/var/lib/bellows/controller/credential.json", "/var/lib/bellows/dev/credential.json"];

/// Loads the file given by `--credential`, else the first default file that exists.
pub fn find(globals: &Globals) -> Result<(Credential, PathBuf), Failure> {
    let context = || globals.context.clone().or_else(contexts::current).map(|name| contexts::existing(&name));
    if let Some(path) = &globals.credential.clone().map(Ok).or_else(context).transpose()? {
        let credential = load(path).map_err(|error| not_loaded(path, &error))?;
        return Ok((credential, path.clone()));
    }
    let paths = default_paths();
    for path in &paths {
        match Credential::load(path) {
            Ok(credential) => return Ok((credential, path.clone())),
            Err(CredentialError::Read { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(not_loaded(path, &error)),
        }
    }
    Err(none_found(&paths))
}

/// Keeps what it has read from a pipe, as with `--credential <(pass bellows)`, because a command reads it twice.
fn load(path: &Path) -> Result<Credential, CredentialError> {
    static FROM_PIPE: OnceLock<Credential> = OnceLock::new();
    if path.is_file() {
        return Credential::load(path);
    }
    FROM_PIPE
        .get()
        .cloned()
        .map_or_else(|| Credential::load(path).map(|read| FROM_PIPE.get_or_init(|| read).clone()), Ok)
}

fn default_paths() -> Vec<PathBuf> {
    contexts::config_folder()
        .map(|folder| folder.join("credential.json"))
        .into_iter()
        .chain(SERVER_FILES.map(PathBuf::from))
        .collect()
}

fn not_loaded(path: &Path, error: &CredentialError) -> Failure {
    let (kind, hint) = match error {
        CredentialError::Read { source, .. } => match source.kind() {
            std::io::ErrorKind::NotFound => {
                (FailureKind::NotFound, "check the path; a controller prints the path of its credential when it starts")
            }
            std::io::ErrorKind::PermissionDenied => {
                (FailureKind::Failed, "run the command as the file's owner, or ask for a copy that you can read")
            }
            _ => (FailureKind::Failed, "check the path and the disk"),
        },
        CredentialError::Parse { .. } => (FailureKind::Usage, "use the file as the controller wrote it"),
    };
    Failure::new(kind, format!("cannot load the credential {}: {}", path.display(), error_chain(error))).hint(hint)
}

fn none_found(paths: &[PathBuf]) -> Failure {
    let paths: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
    Failure::new(FailureKind::NotFound, format!("no credential found at {}", paths.join(", ")))
        .hint("`bellows dev` starts a local cluster and writes a credential")
        .hint("for an existing cluster, pass the credential file with --credential or $BELLOWS_CREDENTIAL; the controller prints its path when it starts")
}

/// For a file with valid JSON whose address or keys are invalid.
pub fn invalid(path: &Path, error: &bellows_client::DialError) -> Failure {
    Failure::usage(format!("the credential {} is invalid: {}", path.display(), error_chain(error)))
        .hint("use the file as the controller wrote it")
}

/// Replaces the list of controllers in the file. Its other fields, its owner and its mode stay.
pub fn store_members(path: &Path, members: &[String]) -> io::Result<()> {
    let path = path.canonicalize()?;
    let mut fields: serde_json::Map<_, _> = serde_json::from_slice(&std::fs::read(&path)?)?;
    fields.insert("members".to_owned(), members.into());
    let (old, new) = (path.metadata()?, tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?);
    fchown(&new, Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    serde_json::to_writer_pretty(&new, &fields)?;
    new.as_file().sync_all()?;
    Ok(new.persist(&path).map(drop)?)
}
