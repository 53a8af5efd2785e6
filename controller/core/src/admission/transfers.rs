//! Admits moves, restores and removals of volumes. Everything that can be checked is checked before an app is stopped.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::Scale;
use bellows_types::volume::{HeldVolume, VolumeFileState};
use bellows_types::{AppSpec, Bytes, Millis, NodeId, Resources, Timestamp};

use super::nodes_for_volumes::{VolumePlanner, has_room};
use super::volume_groups::{apps_around, as_one_app};
use super::{OPERATION_TIME, start};
use crate::context::ClusterView;
use crate::model::command::{Change, NodeState, OperationStart, Refusal};
use crate::model::operations::{Transfer, TransferSource, Work};
use crate::model::volumes::{VolumeFile, VolumeRecord, key_in_command, restore_command};
use crate::model::{App, split_key, with_tenant_flag};
use crate::orphans::OrphanKind;
use crate::state::replica::OwnershipStatus;

/// A transfer gets the time that its whole size takes at 1 MiB/s.
const BYTES_PER_MILLISECOND: u64 = 1_024;

/// Moves a volume with the others of its apps. Returns `None` if all of them are on the requested node.
pub fn plan_move(view: &ClusterView<'_>, key: &str, node: Option<NodeId>) -> Result<Option<OperationStart>, Refusal> {
    let own = view.model.volumes.get(key).ok_or_else(|| Refusal::unknown_volume(key))?;
    let all = with_others_of_app(view, key);
    let moved: BTreeMap<_, _> = all
        .iter()
        .filter(|(_, record)| Some(record.node) != node)
        .map(|(key, record)| (key.clone(), *record))
        .collect();
    if moved.is_empty() {
        return Ok(None);
    }
    moved.iter().try_for_each(|(key, record)| check_source(view, key, record))?;
    let bytes = moved.values().fold(Bytes(0), |sum, record| sum + record.size);
    let is_taken = |node| all.values().any(|record| record.node == node);
    let mut planner = VolumePlanner::new(*view, Default::default());
    let to = match node {
        // The app is bound to that node already.
        Some(node) if is_taken(node) => {
            require_session(view, node).and_then(|()| planner.take_room(node, bytes)).map(|()| node)
        }
        _ => choose_target(view, key, bytes, node, |node| {
            is_taken(node).then(|| format!("{} has it now", view.node_name(node)))
        }),
    };
    let to = to.map_err(|problem| {
        Refusal::Conflict(format!("volume {key} cannot leave {}: {problem}", view.node_name(own.node)))
    })?;
    let next = |(key, record): (String, VolumeRecord)| {
        (key, VolumeRecord { id: record.id, node: to, size: record.size, ..VolumeRecord::default() })
    };
    Ok(Some(transfer(view, TransferSource::Nodes, to, moved.into_iter().map(next).collect())))
}

/// Refuses to replace one of several volumes of an app that runs or can wake. It would start with data from two moments.
pub(super) fn require_stopped_writers(view: &ClusterView<'_>, key: &str) -> Result<(), Refusal> {
    // No app runs while the node does not answer, or lacks the data.
    let is_reachable = view.model.volumes.get(key).is_some_and(|record| view.is_connected(record.node));
    if !is_reachable || view.recorded_file(key).is_none() {
        return Ok(());
    }
    let may_run = |app: &&App| {
        let most = view.bounds(app).map_or(view.wanted(app.id), |bounds| bounds.max);
        app.run.is_none() && !app.runs.stays_stopped() && most > 0
    };
    for spec in view.volume_users(key).filter(may_run).map(|app| &app.current.spec) {
        let written = spec.volumes().iter().filter(|mount| !mount.read_only).map(|mount| &*mount.name);
        let (own, others): (Vec<_>, Vec<_>) = written.partition(|name| *name == split_key(key).1);
        if own.is_empty() || others.is_empty() {
            continue;
        }
        let name = with_tenant_flag(&spec.tenant, &spec.name);
        let stop = match (&spec.template.project, &spec.scale) {
            (Some(project), _) => format!("bellows project stop {}", with_tenant_flag(&spec.tenant, project)),
            (None, Scale::Auto(_)) => format!("bellows scale {name} 0 --for 1h"),
            (None, Scale::Fixed { .. }) => format!("bellows scale {name} 0"),
        };
        return Err(Refusal::Conflict(format!(
            "app {} also writes to {}, and would start with data from two moments; run `{stop}`, change the volumes \
             that belong together, and start it again",
            spec.name,
            others.join(" and ")
        )));
    }
    Ok(())
}

/// A restore stays on the node of the app's volumes, unless that is gone.
pub(super) fn plan_restore(
    view: &ClusterView<'_>,
    key: &str,
    node: Option<NodeId>,
    size: Bytes,
    upload: u64,
    is_backup: bool,
) -> Result<OperationStart, Refusal> {
    check_replaceable(view, key)?;
    super::migrate::check_restore(view, key)?;
    // A fill may read from the running app.
    if is_backup {
        require_stopped_writers(view, key)?;
    }
    let own = view.model.volumes.get(key).copied().unwrap_or_default();
    let size = size.max(own.size);
    let refuse = |problem| Refusal::Conflict(format!("volume {key} cannot be restored: {problem}"));
    let to = match with_others_of_app(view, key).values().map(|record| record.node).find(|node| !view.is_gone(*node)) {
        Some(home) if node.is_some_and(|node| node != home) && view.is_connected(home) => {
            let (home, volume) = (view.node_name(home), key_in_command(key));
            Err(format!(
                "the app's volumes are on {home}, which is running; leave out --node, or run `bellows volume move {volume} NODE` first"
            ))
        }
        Some(home) if !view.is_connected(home) => {
            Err(format!("{} is silent, but not lost yet; retry in a few seconds", view.node_name(home)))
        }
        Some(home) => require_session(view, home)
            .and_then(|()| VolumePlanner::new(*view, Default::default()).take_room(home, size))
            .map(|()| home),
        None => choose_target(view, key, size, node, |_| None),
    };
    let to = to.map_err(refuse)?;
    let next = VolumeRecord { id: own.id, node: to, size, ..VolumeRecord::default() };
    Ok(transfer(view, TransferSource::Upload(upload), to, [(key.to_owned(), next)].into()))
}

/// Makes a file the volume's data under a new generation. Other volumes of its app that have left the node return with it, because
/// an app needs all its volumes on one node, and their data belongs together.
pub(super) fn plan_adoption(
    view: &ClusterView<'_>,
    node: NodeId,
    file: &HeldVolume,
) -> Result<OperationStart, Refusal> {
    let (own, name) = (&file.label.key, view.node_name(node));
    if !view.is_connected(node) {
        return Err(Refusal::Conflict(format!("{name} has that data and is not connected; start its agent")));
    }
    check_room_for_running_app(view, own, node)?;
    let (mut files, mut warnings) = (vec![file], Vec::new());
    for (key, record) in with_others_of_app(view, own).iter().filter(|(key, record)| *key != own && record.node != node)
    {
        let here = view
            .state
            .volumes
            .files(key)
            .filter(|(holder, held)| *holder == node && held.state != VolumeFileState::Staged);
        let newest = here.map(|(_, held)| held).max_by_key(|held| held.label.generation);
        files.extend(newest);
        warnings.push(match newest {
            Some(held) => format!("the app's volume {key} also returns to its data on {name}, generation {}", held.label.generation),
            None => format!("{name} has no data of the app's volume {key}; the app stays stopped until that has moved there from {}", view.node_name(record.node)),
        });
    }
    let mut volumes = BTreeMap::new();
    for HeldVolume { label, size, .. } in files {
        check_replaceable(view, &label.key)?;
        let id = view.model.volumes.get(&label.key).map_or(label.id, |record| record.id);
        let next =
            VolumeRecord { id, node, size: *size, adopted_from: Some(label.generation), ..VolumeRecord::default() };
        volumes.insert(label.key.clone(), next);
    }
    let mut start = transfer(view, TransferSource::File(file.label.generation), node, volumes);
    warnings.extend(start.warning.take());
    Ok(OperationStart { warning: (!warnings.is_empty()).then(|| warnings.join("; ")), ..start })
}

/// An app that is down anyway may wait for room on the node of its data.
fn check_room_for_running_app(view: &ClusterView<'_>, key: &str, node: NodeId) -> Result<(), Refusal> {
    let runs_elsewhere = |app| {
        view.replicas_on(app, node) == 0 && view.replicas_of(app).any(|(_, replica)| view.is_connected(replica.node))
    };
    let running = apps_around(view, key).into_iter().filter(|app| runs_elsewhere(app.id));
    let specs: Vec<&AppSpec> = running.map(|app| &*app.current.spec).collect();
    let Some(spec) = specs.first() else { return Ok(()) };
    if has_room(view, node, &as_one_app(view, &specs), Resources::default()) {
        return Ok(());
    }
    Err(Refusal::Conflict(format!(
        "{} has that data, but too little free CPU or memory for app {}; stop other replicas there, or raise the app's `priority`",
        view.node_name(node),
        spec.name
    )))
}

pub(super) fn drain(view: &ClusterView<'_>, node: NodeId, deadline: Timestamp) -> Result<OperationStart, Refusal> {
    let files = view
        .state
        .volumes
        .all_files()
        .filter(|(holder, file)| *holder == node && file.state == VolumeFileState::Active);
    if let Some(orphan) =
        files.filter_map(|(_, file)| view.orphaned_file(node, file)).find(|orphan| orphan.kind != OrphanKind::Replaced)
    {
        let (name, id) = (view.node_name(node), orphan.id);
        return Err(Refusal::Conflict(format!(
            "{name} has data that the cluster has not recorded and would not move; adopt or remove {id} first (`bellows orphan ls`)"
        )));
    }
    let mut unsaved = view.model.unsaved_volumes_on(node);
    unsaved.try_for_each(|key| view.require_saved_files(key))?;
    let mut time = OPERATION_TIME;
    for key in view.model.volumes_on(node) {
        time += transfer_time(view.model.volumes[key].size);
        if view.model.operation_on(key).is_none() {
            plan_move(view, key, None)?;
        }
    }
    let with = Some(Change::SetNodeState { node, state: NodeState::Draining { deadline } });
    Ok(OperationStart { deadline: view.now + time, with, ..start(view, Work::Drain(node)) })
}

/// The data of a removed node stays on its server.
pub(super) fn remove(view: &ClusterView<'_>, key: String) -> Result<Change, Refusal> {
    view.model.check_volume_removal(&key)?;
    let record = view.model.volumes[&key];
    if view.model.nodes.contains_key(&record.node) {
        require_connected(view, record.node)?;
        require_unused(view, &key, record.node)?;
    }
    Ok(Change::RemoveVolume { key })
}

pub(super) fn require_connected(view: &ClusterView<'_>, node: NodeId) -> Result<(), Refusal> {
    let name = view.node_name(node);
    match view.is_connected(node) {
        true => Ok(()),
        false => Err(Refusal::Conflict(format!(
            "{name} has the data and is not connected; start its agent, or run `bellows node rm {name}` if it is gone"
        ))),
    }
}

pub(super) fn require_unused(view: &ClusterView<'_>, key: &str, node: NodeId) -> Result<(), Refusal> {
    check_no_orphan_uses(view, key)?;
    view.volume_user_on(key, node).map_or(Ok(()), |replica| {
        Err(Refusal::Conflict(format!("replica {} still uses volume {key}; retry when it has stopped", replica.id)))
    })
}

pub(super) fn transfer(
    view: &ClusterView<'_>,
    source: TransferSource,
    to: NodeId,
    volumes: BTreeMap<String, VolumeRecord>,
) -> OperationStart {
    let unreachable = |key: &String| {
        view.model.volumes.get(key).filter(|record| record.is_created() && !view.is_connected(record.node))
    };
    let warning = volumes.keys().find_map(unreachable).map(|record| {
        format!(
            "{} is unreachable, so the old replica may still run and write there. When that node returns, its replica is stopped and its data is kept (`bellows orphan ls`)",
            view.node_name(record.node)
        )
    });
    let warning = warning.or_else(|| {
        let key = volumes.keys().find(|key| view.has_unreported_successor(key))?;
        Some(format!("volume {key} was moved or restored after the cluster's backup, and no node reports that data. A replica on an unreachable server may still write to it"))
    });
    let time = volumes.values().fold(Millis(0), |sum, record| sum + transfer_time(record.size));
    // Two copies with writes of their own only change places, so neither expires.
    let adopts_lasting_file = volumes.iter().any(|(key, record)| {
        let file = record.adopted_from.map(|generation| VolumeFile { key: key.clone(), node: to, generation });
        file.is_some_and(|file| !view.model.replaced.contains_key(&file))
    });
    let keep_replaced = warning.is_some() || adopts_lasting_file;
    let work = Work::Transfer(Transfer { source, to, volumes, keep_replaced });
    OperationStart { deadline: view.now + time, warning, ..start(view, work) }
}

fn transfer_time(size: Bytes) -> Millis {
    OPERATION_TIME + Millis(size.0 / BYTES_PER_MILLISECOND)
}

pub(crate) fn with_others_of_app(view: &ClusterView<'_>, key: &str) -> BTreeMap<String, VolumeRecord> {
    let keys: BTreeSet<String> =
        apps_around(view, key).into_iter().flat_map(|app| app.volume_keys()).chain([key.to_owned()]).collect();
    keys.into_iter().filter_map(|key| view.model.volumes.get(&key).map(|record| (key, *record))).collect()
}

fn choose_target(
    view: &ClusterView<'_>,
    key: &str,
    bytes: Bytes,
    requested: Option<NodeId>,
    veto: impl Fn(NodeId) -> Option<String>,
) -> Result<NodeId, String> {
    let specs: Vec<&AppSpec> = apps_around(view, key).into_iter().map(|app| &*app.current.spec).collect();
    let spec = &*as_one_app(view, &specs);
    let mut planner = VolumePlanner::new(*view, Default::default());
    match requested {
        Some(node) => require_session(view, node).and_then(|()| planner.take_node(node, spec, bytes)).map(|()| node),
        None => planner.choose(spec, bytes, |node| veto(node).or_else(|| require_session(view, node).err())),
    }
}

pub(super) fn require_session(view: &ClusterView<'_>, node: NodeId) -> Result<(), String> {
    view.is_connected(node).then_some(()).ok_or_else(|| format!("{} is not connected", view.node_name(node)))
}

fn check_source(view: &ClusterView<'_>, key: &str, record: &VolumeRecord) -> Result<(), Refusal> {
    check_replaceable(view, key)?;
    if let Some(problem) = view.lost_data(key, record).or_else(|| view.awaited_holder(key, record)) {
        return Err(Refusal::Conflict(problem));
    }
    let problem = match require_session(view, record.node) {
        Err(problem) if view.is_gone(record.node) => {
            format!("{problem}. If it is gone, run {}", restore_command(key))
        }
        Err(problem) => problem,
        Ok(()) if !record.is_created() || view.recorded_file(key).is_none() => {
            let stuck = |error| {
                format!(
                    "its node has not created it ({error}); free disk space there, or remove the app and the volume"
                )
            };
            view.state
                .volumes
                .error(key)
                .filter(|_| !record.is_created())
                .map_or_else(|| "it is not ready yet; retry in a moment".to_owned(), stuck)
        }
        Ok(()) => return Ok(()),
    };
    Err(Refusal::Conflict(format!("volume {key} cannot be moved: {problem}")))
}

pub(super) fn check_replaceable(view: &ClusterView<'_>, key: &str) -> Result<(), Refusal> {
    view.model.require_unlocked(key)?;
    view.require_saved_files(key)?;
    if view.model.incarnation > 1 && view.may_miss_replicas() {
        return Err(Refusal::Conflict(format!(
            "nodes that may have newer data of volume {key} have not reported yet; retry in a few seconds"
        )));
    }
    if let Some(problem) = view.unadopted_holder(key) {
        return Err(Refusal::Conflict(problem));
    }
    check_no_orphan_uses(view, key)
}

/// The leader never stops an orphan, so an operation would wait for it until its deadline.
fn check_no_orphan_uses(view: &ClusterView<'_>, key: &str) -> Result<(), Refusal> {
    let holders = view.state.volumes.active_files(key).map(|(node, _)| node).filter(|node| !view.is_gone(*node));
    let mut users = holders.flat_map(|node| view.volume_users_on(key, node));
    users.find(|replica| replica.ownership == OwnershipStatus::Orphan).map_or(Ok(()), |orphan| {
        let id = orphan.id;
        Err(Refusal::Conflict(format!("replica {id} uses volume {key} and belongs to no recorded revision; adopt or remove it first (`bellows orphan ls`)")))
    })
}
