//! Prepares the state directory of a stopped controller for a new incarnation with one member: from a backup, or from a survivor's own log.

mod archive;

use std::io;
use std::path::{Path, PathBuf};

pub(crate) use archive::write_archive;
use bellows_core::ids::LogIndex;
use bellows_core::limits::incarnation_step;
use bellows_core::model::Model;
use bellows_core::model::apply::apply;
use bellows_core::model::command::{Change, Command};
use bellows_core::model::group::MemberRecord;
use bellows_image::Store;
use bellows_image::files::{remove_if_exists, replace_file};
use bellows_member::{Committed, HardState, LogStorage, Persist, Snapshot};
use bellows_types::Timestamp;
use bellows_types::feature_level;
use prost::Message;

use crate::auth::key_fingerprint;
use crate::clock::Clock;
use crate::cluster_key::ClusterKey;
use crate::convert::{decode_command, decode_model, model_from_log, model_to_log};
use crate::error::{StartError, not_writable};
use crate::history::History;
use crate::identity::{self, AUTHORITY_PURPOSE, MemberIdentity};
use crate::origin::Origin;
use crate::state_dir::{CLUSTER_KEY, HISTORY, RAFT, StateDir, UNFINISHED};
use crate::storage::{DiskLog, StorageError};

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("cannot open the backup {path}")]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the backup {path} is damaged; use another copy")]
    Damaged {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("a newer version of Bellows wrote {path}; use that version")]
    Newer { path: PathBuf },
    #[error("the passphrase of {path} is wrong; use the one that was given to `bellows backup`")]
    Passphrase { path: PathBuf },
    #[error("{path} already has a controller's state; move it away, or choose an empty directory with --state")]
    NotEmpty { path: PathBuf },
    #[error(
        "{path} has no data of a cluster with several controllers; pass a controller's directory with --state, or use `bellows restore`"
    )]
    NoGroup { path: PathBuf },
    #[error("cannot read the state in {path} ({reason}); if a newer version of Bellows wrote it, use that version")]
    Unreadable { path: PathBuf, reason: String },
    #[error(transparent)]
    State(#[from] StartError),
    #[error(transparent)]
    Log(#[from] StorageError),
    #[error(transparent)]
    Store(#[from] bellows_image::Error),
}

/// A backup of the cluster, which a restore reads twice.
pub struct BackupSource<'a> {
    /// For messages.
    pub path: &'a Path,
    /// Returns the archive from its beginning, without a seal.
    pub open: &'a dyn Fn() -> Result<Box<dyn io::Read>, RecoveryError>,
}

/// What a backup or a survivor has.
#[derive(Debug, serde::Serialize)]
pub struct RecoveredData {
    pub cluster: String,
    pub apps: usize,
    pub nodes: usize,
    /// Changes after this time may be missing.
    pub as_of_unix_ms: u64,
    /// Addresses of the other voting members.
    pub former_members: Vec<String>,
}

impl RecoveredData {
    fn of(model: &Model, own: Option<u64>, as_of: Timestamp) -> Self {
        let others = model.group.members.iter().filter(|(id, member)| member.voter && Some(**id) != own);
        let former_members = others.map(|(_, member)| member.address.clone()).collect();
        Self {
            cluster: model.cluster.clone(),
            apps: model.apps.len(),
            nodes: model.nodes.len(),
            as_of_unix_ms: as_of.0,
            former_members,
        }
    }
}

/// Checks a backup completely. Only then, and only with a `target` (state directory and image store), it writes.
///
/// For `new_servers` it removes all nodes, so that their names are free and no volume waits for them.
pub fn restore(
    source: &BackupSource<'_>,
    passphrase: &str,
    target: Option<(&Path, &Path)>,
    new_servers: bool,
) -> Result<RecoveredData, RecoveryError> {
    let file = source.path;
    let (mut backup, created) = archive::verify(source, passphrase)?;
    let model = model_from_log(backup.snapshot.take().unwrap_or_default())
        .ok()
        .filter(|model| model.group.feature_level <= feature_level::LATEST);
    let mut model = model.ok_or_else(|| RecoveryError::Newer { path: file.to_owned() })?;
    let data = RecoveredData::of(&model, None, created);
    let Some((state, store)) = target else { return Ok(data) };
    let _lock = StateDir::open(state)?;
    if MemberIdentity::exists(state) && std::fs::read(state.join(UNFINISHED)).ok().as_deref() != Some(b"restore") {
        return Err(RecoveryError::NotEmpty { path: state.to_owned() });
    }
    begin(state, "restore")?;
    archive::unpack_blobs(source, &backup, &Store::open(store)?)?;
    restore_audit_log(file, backup.audit_records, &state.join(HISTORY))?;
    let key = ClusterKey::create(&state.join(CLUSTER_KEY), &backup.cluster_keys)?;
    let authority = key.seal(AUTHORITY_PURPOSE, backup.authority_pem.as_bytes());
    if new_servers {
        remove_nodes(&mut model, Clock::start().now());
    }
    raise_incarnation(&mut model);
    identity::save(state, model.group.last_member + 1, backup.group, &authority)?;
    let identity = MemberIdentity::open(state, &model.cluster, created)?;
    start_group(identity, model, &mut DiskLog::open(&state.join(RAFT))?, (0, backup.term))?;
    Ok(data)
}

fn restore_audit_log(file: &Path, records: Vec<Vec<u8>>, path: &Path) -> Result<(), RecoveryError> {
    // An interrupted restore may have written the records of another backup.
    remove_if_exists(path).map_err(not_writable(path))?;
    let history = History::open(path);
    let damaged = |error: prost::DecodeError| RecoveryError::Damaged { path: file.to_owned(), source: error.into() };
    history.restore_audit_records(records).map_err(damaged)?;
    Ok(history.save().map_err(not_writable(path))?)
}

/// Makes a survivor the only member, if `proceed` accepts its data. Uncommitted entries are kept: the lost members may have committed them.
pub fn recover(state: &Path, proceed: impl FnOnce(&RecoveredData) -> bool) -> Result<RecoveredData, RecoveryError> {
    if !MemberIdentity::exists(state) {
        return Err(RecoveryError::NoGroup { path: state.to_owned() });
    }
    let _lock = StateDir::open(state)?;
    let unreadable = |reason| RecoveryError::Unreadable { path: state.to_owned(), reason };
    let mut log = DiskLog::open(&state.join(RAFT))?;
    let stored = log.recover()?;
    let base = stored.snapshot.as_ref().map_or(0, |snapshot| snapshot.get_metadata().index);
    let mut model = stored
        .snapshot
        .map(|snapshot| decode_model(&snapshot.data))
        .transpose()
        .map_err(unreadable)?
        .unwrap_or_default();
    let mut as_of = None;
    for entry in stored.entries.iter().filter_map(Committed::of) {
        let command = decode_command(&entry.command).map_err(unreadable)?;
        as_of = Some(command.at);
        if entry.index > base {
            apply(&mut model, LogIndex(entry.index), &command);
        }
    }
    if model.group.version == 0 {
        return Err(RecoveryError::NoGroup { path: state.to_owned() });
    }
    let as_of = as_of.unwrap_or_else(|| Timestamp(History::open(&state.join(HISTORY)).last_event_unix_ms()));
    let identity = MemberIdentity::open(state, &model.cluster, as_of)?;
    let data = RecoveredData::of(&model, Some(identity.id), as_of);
    if proceed(&data) {
        begin(state, "member recover")?;
        let last = stored.entries.last().map_or(0, |entry| entry.index).max(base);
        raise_incarnation(&mut model);
        start_group(identity, model, &mut log, (last, stored.hard_state.term))?;
    }
    Ok(data)
}

fn remove_nodes(model: &mut Model, at: Timestamp) {
    for node in model.nodes.keys().copied().collect::<Vec<_>>() {
        let command = Command { at, by: "restore".to_owned(), key: String::new(), change: Change::RemoveNode { node } };
        apply(model, LogIndex(0), &command);
    }
}

/// Also skips the ids of members that joined later. The first leader skips all other ids.
fn raise_incarnation(model: &mut Model) {
    let step = incarnation_step(rand::random());
    model.incarnation += step;
    model.group.last_member += step;
}

/// Keeps a controller from starting until the command has finished.
fn begin(state: &Path, command: &str) -> Result<(), StartError> {
    replace_file(&state.join(UNFINISHED), command.as_bytes(), 0o600).map_err(not_writable(state))
}

/// Replaces the log, which ends at this index and term, by a snapshot of a new group.
fn start_group(
    mut identity: MemberIdentity,
    mut model: Model,
    log: &mut DiskLog,
    (index, term): (u64, u64),
) -> Result<(), RecoveryError> {
    identity.group = Clock::start().now().0.max(identity.group + 1);
    identity.save()?;
    let (id, group) = (identity.id, &mut model.group);
    // The controller corrects the address when it starts.
    let address = group.members.get(&id).or(group.members.values().next()).map(|member| member.address.clone());
    let own = MemberRecord {
        key: key_fingerprint(&identity.key),
        address: address.unwrap_or_default(),
        voter: true,
        ..MemberRecord::default()
    };
    (group.members, group.last_member) = ([(id, own)].into(), group.last_member.max(id));
    group.tokens.clear();
    let mut snapshot = Snapshot { data: model_to_log(&model).encode_to_vec().into(), ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term, metadata.mut_conf_state().voters) = (index + 1, term + 1, vec![id]);
    let hard_state = Some(HardState { term: term + 1, commit: index + 1, ..HardState::default() });
    log.persist(&Persist { install: Some(snapshot), hard_state, ..Persist::default() })?;
    let dir = identity.dir();
    Ok(Origin::new(dir).claim().and_then(|()| remove_if_exists(&dir.join(UNFINISHED))).map_err(not_writable(dir))?)
}
