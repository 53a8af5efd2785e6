//! Writes the state folder of a stopped controller: from a backup, or from its own log.

use std::io::Read;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use bellows_controller::recovery::{self, BackupSource, RecoveredData, RecoveryError};

use super::{RecoverArgs, RestoreArgs};
use crate::backup_file::{BackupInput, UnsealError};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::verbs::backup_folder;
use crate::{output, password, units};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub fn restore(arguments: RestoreArgs, globals: &Globals) -> Result<(), Failure> {
    let RestoreArgs { file, new_servers, passphrase_stdin, state, store, dry_run, .. } = arguments;
    let store = store.unwrap_or_else(|| state.join("images"));
    let passphrase = password::read("passphrase", passphrase_stdin)?;
    let check = |file: &Path| match restore_file(file, &passphrase, None, false) {
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::from_error(&error)),
    };
    let file = if file.is_dir() { backup_folder::checked_cluster_file(&file, check)? } else { file };
    let data = restore_file(&file, &passphrase, (!dry_run).then_some((&state, &store)), new_servers);
    if data.is_ok() && !dry_run && !globals.json() {
        output::message!(
            "note: users, tokens and settings are those of the backup. Users and tokens are refused until a node has reported the later \
             revocations. If no node is left, remove the nodes with `bellows node rm`, and revoke those credentials again. Without a user, the \
             dashboard needs no log-in; check `bellows settings ls`"
        );
    }
    print(&data.map_err(|error| Failure::from_error(&error))?, (!dry_run).then_some(&state), globals)?;
    if new_servers && !dry_run && !globals.json() {
        output::message!(
            "note: the nodes are removed. When all new ones have joined, run `bellows restore --volumes FOLDER`"
        );
    }
    Ok(())
}

fn restore_file(
    path: &Path,
    passphrase: &str,
    target: Option<(&Path, &Path)>,
    new_servers: bool,
) -> Result<RecoveredData, RecoveryError> {
    let open = || {
        let input = BackupInput::open(path).map_err(|source| RecoveryError::Open { path: path.to_owned(), source })?;
        match input.unseal(Some(passphrase)) {
            Ok(content) => Ok(content as Box<dyn Read>),
            Err(UnsealError::Passphrase) => Err(RecoveryError::Passphrase { path: path.to_owned() }),
            Err(UnsealError::Damaged(source)) => Err(RecoveryError::Damaged { path: path.to_owned(), source }),
        }
    };
    recovery::restore(&BackupSource { path, open: &open }, passphrase, target, new_servers)
}

pub fn recover(arguments: &RecoverArgs, globals: &Globals) -> Result<(), Failure> {
    let mut has_quorum = false;
    let data = recovery::recover(&arguments.state, |data| {
        let running = data.former_members.iter().filter(|address| accepts_connections(address)).count();
        has_quorum =
            !arguments.force && !arguments.dry_run && running > 0 && 2 * (running + 1) > data.former_members.len() + 1;
        !has_quorum && !arguments.dry_run
    });
    if has_quorum {
        return Err(Failure::failed("nothing was changed: enough controllers for a quorum accept connections").hint(
            "start this controller again, and use `bellows member replace` for lost ones; --force recovers anyway",
        ));
    }
    print(
        &data.map_err(|error| Failure::from_error(&error))?,
        (!arguments.dry_run).then_some(&arguments.state),
        globals,
    )
}

fn accepts_connections(address: &str) -> bool {
    address
        .to_socket_addrs()
        .into_iter()
        .flatten()
        .any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

fn print(data: &RecoveredData, written: Option<&Path>, globals: &Globals) -> Result<(), Failure> {
    let RecoveredData { cluster, apps, nodes, as_of_unix_ms, .. } = data;
    let (time, age) =
        (output::local_time(*as_of_unix_ms), units::show_ms(output::now_unix_ms().saturating_sub(*as_of_unix_ms)));
    let next = match written {
        Some(state) => format!(
            "Start `bellows controller --state {}`, then add controllers with `bellows token --controller`. `bellows orphan ls` lists the later apps, revisions, volumes and nodes.",
            state.display()
        ),
        None => "Nothing was changed.".to_owned(),
    };
    let text = format!(
        "Cluster {cluster}: {apps} apps and {nodes} nodes as of {time}, {age} ago. Later changes are missing, and overrides and pushed metrics of that time apply again.\n{next}"
    );
    output::result(globals, data, &text)
}
