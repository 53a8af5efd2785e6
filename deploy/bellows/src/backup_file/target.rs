//! Saves a backup under the name that the user has given, without losing what has that name.

use std::fs::{self, File, Metadata};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use bellows_image::files::sync_dir;
use bellows_proto::types::BlobChunk;
use bellows_types::backup::{BackupLabel, ExistingBackup};
use futures_util::TryStreamExt;
use serde_json::json;
use tempfile::{NamedTempFile, TempPath};
use tonic::Streaming;

use super::identify::{IdentifiedFile, has_other_passphrase, identify};
use super::{BackupInput, DownloadError, UnsealError, download, in_background};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::{output, units};

const OTHER_NAME: &str = "nothing was changed; choose another file name, or move that file away";

pub struct BackupTarget {
    /// As the user has written it.
    name: PathBuf,
    file: File,
    /// `None` for a pipe, a device or the standard output, which are written directly.
    replacement: Option<FileReplacement>,
    is_standard_output: bool,
    label: BackupLabel,
}

/// A file that gets its name when it is complete.
struct FileReplacement {
    temporary: TempPath,
    /// Symbolic links are resolved, so that they stay.
    path: PathBuf,
    label: BackupLabel,
    /// Opens an earlier backup.
    passphrase: Option<String>,
}

impl BackupTarget {
    /// Refuses a file that the backup must not replace, before any data is requested. Waits for the reader of a named pipe.
    pub async fn open(name: &Path, label: BackupLabel, passphrase: Option<&str>) -> Result<Self, Failure> {
        let name = if name == Path::new("-") { Path::new("/dev/stdout") } else { name };
        let (name, passphrase) = (name.to_owned(), passphrase.map(str::to_owned));
        in_background(move || Self::open_now(name, label, passphrase)).await
    }

    fn open_now(name: PathBuf, label: BackupLabel, passphrase: Option<String>) -> Result<Self, Failure> {
        let failed = not_writable(&name);
        let existing = match name.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !name.is_symlink() => None,
            found => Some(found.map_err(failed)?),
        };
        let standard_output = existing.as_ref().and_then(as_standard_output);
        let is_standard_output = standard_output.is_some();
        let direct = match existing.as_ref().map(Metadata::file_type) {
            _ if is_standard_output => standard_output,
            Some(kind) if kind.is_fifo() || kind.is_char_device() => {
                Some(File::options().write(true).open(&name).map_err(failed)?)
            }
            _ => None,
        };
        if let Some(file) = direct {
            if file.is_terminal() || existing.is_some_and(|found| found.is_file() && found.len() > 0) {
                return Err(failed(io::Error::other("it is a terminal, or a file that already has content")));
            }
            return Ok(Self { name, file, replacement: None, is_standard_output, label });
        }

        let path = if existing.is_some() { name.canonicalize() } else { std::path::absolute(&name) }.map_err(failed)?;
        must_keep(&path, &label, passphrase.as_deref())?;
        let (file, temporary) = NamedTempFile::new_in(path.parent().unwrap_or(&path)).map_err(failed)?.into_parts();
        let replacement = Some(FileReplacement { temporary, path, label: label.clone(), passphrase });
        Ok(Self { name, file, replacement, is_standard_output, label })
    }

    /// Downloads the backup, and prints its size. A new file can be read only by its owner.
    pub async fn save(
        self,
        chunks: Streaming<BlobChunk>,
        seal: Option<&str>,
        globals: &Globals,
    ) -> Result<(), Failure> {
        // The archive of a cluster has the names already.
        let label = if self.label.subject.volume.is_some() { self.label.to_frame() } else { Vec::new() };
        let written = download(chunks.map_ok(|chunk| chunk.data), self.file, label, seal).await;
        let written = written.map_err(|error| match error {
            DownloadError::Stream(failure) => failure,
            DownloadError::File(error) => not_writable(&self.name)(error),
        })?;
        let kept = match self.replacement {
            Some(replacement) => in_background(move || replacement.commit()).await?,
            None => None,
        };

        let name = self.name.to_string_lossy();
        let mut view = json!({ "file": name, "size_bytes": written.size_bytes });
        let mut text = format!("{name} written, {}", units::show_bytes(written.size_bytes));
        if let Some(kept) = kept {
            view["kept"] = kept.to_string_lossy().into();
            text += &format!("; the earlier file may have other data, and is kept as {}", kept.display());
        }
        if self.is_standard_output {
            output::message!("{}", if globals.json() { view.to_string() } else { text });
            return Ok(());
        }
        output::result(globals, &view, &text)
    }
}

impl FileReplacement {
    /// Returns the new name of the earlier file, if it was kept. It is examined again, because a download can take hours.
    fn commit(self) -> Result<Option<PathBuf>, Failure> {
        let failed = not_writable(&self.path);
        let is_kept = must_keep(&self.path, &self.label, self.passphrase.as_deref())?;
        let kept = is_kept.then(|| move_aside(&self.path)).transpose().map_err(failed)?;
        self.temporary.persist(&self.path).map_err(|failure| failed(failure.error))?;
        self.path.parent().map_or(Ok(()), sync_dir).map_err(failed)?;
        Ok(kept)
    }
}

/// Returns whether the file at `path` needs another name first. Refuses all but an empty file and a backup of the same kind.
fn must_keep(path: &Path, label: &BackupLabel, passphrase: Option<&str>) -> Result<bool, Failure> {
    let refuse = |what: &str| Failure::failed(format!("{} exists, and is {what}", path.display())).hint(OTHER_NAME);
    let unreadable = |error: io::Error| refuse(&format!("unreadable ({error})"));
    match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(unreadable(error)),
        Ok(found) if !found.is_file() => return Err(refuse("not a regular file")),
        Ok(found) if found.len() == 0 => return Ok(false),
        Ok(_) => {}
    }
    let input = BackupInput::open(path).map_err(unreadable)?;
    let is_sealed = input.is_sealed();
    let content = input.unseal(passphrase).map_err(|error| match error {
        UnsealError::Passphrase if passphrase.is_some() => refuse("sealed with another passphrase"),
        UnsealError::Passphrase => refuse("sealed with a passphrase"),
        UnsealError::Damaged(error) => unreadable(error),
    })?;
    let is_of_volume = label.subject.volume.is_some();
    let existing = match identify(content).map_err(unreadable)? {
        IdentifiedFile::Named(existing) => Some(existing),
        IdentifiedFile::UnnamedCluster if is_of_volume => return Err(refuse("a backup of a cluster")),
        IdentifiedFile::UnnamedVolume if !is_of_volume => return Err(refuse("a backup of a volume")),
        IdentifiedFile::UnnamedCluster | IdentifiedFile::UnnamedVolume => None,
        IdentifiedFile::NoBackup => return Err(refuse("not a backup")),
    };
    match label.decide_about(existing.as_ref()) {
        // The new passphrase may be mistyped.
        ExistingBackup::Replace if !is_sealed && passphrase.is_some_and(|own| has_other_passphrase(path, own)) => {
            Err(refuse("a backup with another passphrase"))
        }
        ExistingBackup::Replace => Ok(false),
        ExistingBackup::Keep => Ok(true),
        ExistingBackup::Refuse => {
            let subject = existing.map(|other| other.subject.describe_beside(&label.subject));
            Err(refuse(&format!("a backup of {}", subject.unwrap_or_default())))
        }
    }
}

/// Appends the time of the file's last change to its name, and a number if that name is taken.
fn move_aside(path: &Path) -> io::Result<PathBuf> {
    let changed = jiff::Timestamp::try_from(path.metadata()?.modified()?).map_err(io::Error::other)?;
    let mut name = path.as_os_str().to_owned();
    name.push(changed.strftime(".%Y-%m-%dT%H%M%SZ").to_string());
    let mut kept = PathBuf::from(&name);
    let mut number = 1;
    while kept.symlink_metadata().is_ok() {
        number += 1;
        kept = PathBuf::from(&name);
        kept.as_mut_os_string().push(format!(".{number}"));
    }
    fs::rename(path, &kept).map(|()| kept)
}

/// Returns the standard output if it is this file, as with `/dev/stdout`.
#[expect(clippy::disallowed_methods, reason = "the data is not text, and never goes to a terminal")]
fn as_standard_output(file: &Metadata) -> Option<File> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned().ok()?);
    output.metadata().is_ok_and(|own| (own.dev(), own.ino()) == (file.dev(), file.ino())).then_some(output)
}

fn not_writable(path: &Path) -> impl Fn(io::Error) -> Failure + Copy {
    move |error| Failure::failed(format!("cannot write {}: {error}", path.display())).hint("choose another file")
}
