//! `bellows volume backup` and `bellows volume restore`.

use std::io;
use std::path::Path;

use bellows_proto::operator::{ObjectRequest, VolumeList, VolumeTarget};
use tokio::sync::oneshot;

use super::volume::{key_of, list, upload};
use crate::backup_file::{self, BackupInput, BackupTarget, UnsealError, in_background, split_label};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;

pub(super) async fn save(
    connection: &mut Connection,
    name: &str,
    file: &Path,
    globals: &Globals,
) -> Result<(), Failure> {
    // The controller has the message for a volume that does not exist.
    let listed = list(connection, &globals.tenant).await?.volumes;
    let volume = listed.iter().find(|volume| volume.name == name);
    let key = volume.map_or_else(|| format!("{}/{name}", globals.tenant), key_of);
    let label = backup_file::new_label(backup_file::subject(connection, Some(key)), volume.map_or(0, |one| one.id));
    let target = BackupTarget::open(file, label, None).await?;

    let request = ObjectRequest { tenant: globals.tenant.clone(), name: name.to_owned() };
    let chunks = connection.call(async |client| client.backup_volume(request.clone()).await).await?;
    target.save(chunks, None, globals).await
}

/// The backup of one volume, before its seal and its label are checked.
pub(super) struct VolumeSource<'a> {
    path: &'a Path,
    input: BackupInput,
}

impl<'a> VolumeSource<'a> {
    pub(super) fn open(path: &'a Path) -> Result<Self, Failure> {
        let unreadable = |error| Failure::not_found(format!("cannot read {}: {error}", path.display()));
        Ok(Self { path, input: BackupInput::open(path).map_err(unreadable)? })
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.input.is_sealed()
    }

    /// Uploads the backup if it is of the target, or of the volume that `from` names.
    pub(super) async fn restore(
        self,
        connection: &mut Connection,
        target: VolumeTarget,
        passphrase: Option<String>,
        from: Option<&str>,
    ) -> Result<VolumeList, Failure> {
        let Self { path, input } = self;
        let damaged = |error| UnsealError::Damaged(error).about(path);
        let open = move || split_label(input.unseal(passphrase.as_deref())?).map_err(UnsealError::Damaged);
        let (label, mut content) = in_background(open).await.map_err(|error| error.about(path))?;
        if let Some(label) = label {
            let subject = backup_file::subject(connection, Some(format!("{}/{}", target.tenant, target.name)));
            label.check_restore(&subject, from).map_err(|error| Failure::from_error(&error))?;
        }

        // Unlike a task, a thread does not keep the command from ending while it waits for a silent source.
        let (writer, reader) = tokio::net::unix::pipe::pipe()?;
        let mut writer = std::fs::File::from(writer.into_blocking_fd()?);
        let (report, copied) = oneshot::channel();
        // The pipe closes after the report, so that an error arrives before the upload ends.
        std::thread::Builder::new().spawn(move || report.send(io::copy(&mut content, &mut writer)))?;
        let unreadable = async {
            // The pipe breaks when the controller has answered.
            copied.await.ok()?.err().filter(|error| error.kind() != io::ErrorKind::BrokenPipe)
        };
        tokio::select! {
            biased;
            Some(error) = unreadable => Err(damaged(error)),
            uploaded = upload(connection, target, reader, damaged) => uploaded,
        }
    }
}
