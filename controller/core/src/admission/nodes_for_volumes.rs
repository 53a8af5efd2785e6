//! Chooses nodes for volumes, and checks that they have room, before anything is stored or stopped.

use std::collections::BTreeMap;

use bellows_types::app::Scale;
use bellows_types::report::StandbyState;
use bellows_types::{AppSpec, Bytes, NodeId, Resources};

use crate::capacity::ledger::reserved_by;
use crate::context::ClusterView;
use crate::model::App;
use crate::model::command::Refusal;
use crate::model::operations::{OperationPhase, TransferSource};
use crate::model::volumes::{key_in_command, volume_keys};
use crate::orphans::Orphan;
use crate::placement::filters::{meets_constraints, unsuitable};
use crate::plan::bookings::size_with_rollback;
use crate::pools::servers::{PoolServerState, all_servers};
use crate::state::rejections::Filter;

/// Nodes whose problems an error names.
const MAX_NAMED: usize = 3;

/// Remembers what one request has already taken.
pub(super) struct VolumePlanner<'a> {
    view: ClusterView<'a>,
    /// Disk space that was granted, but that the nodes' reports do not show yet. Computed at its first use.
    promised: Option<BTreeMap<NodeId, Bytes>>,
    reserved: BTreeMap<NodeId, Resources>,
    new_volumes: BTreeMap<String, NodeId>,
}

impl<'a> VolumePlanner<'a> {
    /// `required` has the nodes of new volumes that get the files of a replica.
    pub(super) fn new(view: ClusterView<'a>, required: BTreeMap<String, NodeId>) -> Self {
        Self { view, promised: None, reserved: BTreeMap::new(), new_volumes: required }
    }

    pub(super) fn into_new_volumes(self) -> BTreeMap<String, NodeId> {
        self.new_volumes
    }

    /// Finds room for the app's new and enlarged volumes. Returns notices for the operator.
    pub(super) fn provide(&mut self, spec: &AppSpec) -> Result<Vec<String>, Refusal> {
        let view = self.view;
        let (mut new, mut new_bytes) = (Vec::new(), Bytes(0));
        for (index, (key, mount)) in volume_keys(spec).zip(spec.volumes()).enumerate() {
            let size = spec.volume_size(&mount.name);
            match view.model.volumes.get(&key) {
                Some(record) => {
                    let growth = size - record.size.max(view.wanted_size(&key));
                    let refuse = |problem| {
                        Refusal::Conflict(format!(
                            "volumes[{index}].size: volume {key} cannot grow to {size}: {problem}"
                        ))
                    };
                    self.take_room(record.node, growth).map_err(refuse)?;
                }
                None => {
                    check_name_is_free(&view, &key)
                        .map_err(|problem| Refusal::Conflict(format!("volumes[{index}].name: {problem}")))?;
                    new_bytes += size;
                    new.push(key);
                }
            }
        }
        if new.is_empty() {
            return Ok(Vec::new());
        }
        let required = new.iter().find_map(|key| self.new_volumes.get(key).copied());
        if let Some(node) = required {
            check_node_of_files(&view, spec, node)?;
        }
        let node = match view.model.volume_node(spec).or(required) {
            Some(home) => self.take_room(home, new_bytes).map(|()| home),
            None => self.choose(spec, new_bytes, |_| None).map_err(|problem| problem + &advice_on_pools(&view, spec)),
        };
        let node = node.map_err(|problem| {
            Refusal::Conflict(format!("volumes: no node can take {}: {problem}", new.join(" and ")))
        })?;
        let notices = unchecked_nodes(&view, &new[0]).into_iter().collect();
        self.new_volumes.extend(new.into_iter().map(|key| (key, node)));
        Ok(notices)
    }

    /// Takes the least loaded node that can run the app and hold its volumes. `veto` names further problems of a node.
    pub(super) fn choose(
        &mut self,
        spec: &AppSpec,
        bytes: Bytes,
        veto: impl Fn(NodeId) -> Option<String>,
    ) -> Result<NodeId, String> {
        let view = self.view;
        let taken = |node: &NodeId| self.reserved.get(node).map(|taken| taken.cpu).unwrap_or_default();
        let mut ranked: Vec<_> = view.state.nodes().map(|(node, status)| (taken(&node), status.load(), node)).collect();
        // A volume would keep a pool from deleting its server.
        let declared = match &spec.scale {
            Scale::Fixed { replicas } => *replicas,
            Scale::Auto(policy) => policy.min,
        };
        let lacks_room = |node, replicas: u32| !spec.resources().times(replicas).fits(&usable_room(&view, node, spec));
        ranked.sort_by_cached_key(|rank| {
            (lacks_room(rank.2, 1), lacks_room(rank.2, declared), view.model.pool_server_of(rank.2).is_some(), *rank)
        });
        let mut problems = Vec::new();
        for (.., node) in ranked {
            match veto(node).map_or_else(|| self.take_node(node, spec, bytes), Err) {
                Ok(()) => return Ok(node),
                Err(problem) => problems.push(problem),
            }
        }
        let others = problems.len().saturating_sub(MAX_NAMED);
        problems.truncate(MAX_NAMED);
        problems.extend((others > 0).then(|| format!("{others} more cannot either")));
        Err(if problems.is_empty() {
            "the cluster has no nodes; start one with `bellows agent`".to_owned()
        } else {
            problems.join("; ")
        })
    }

    pub(super) fn take_node(&mut self, node: NodeId, spec: &AppSpec, bytes: Bytes) -> Result<(), String> {
        let name = self.view.node_name(node);
        self.view.state.node(node).ok_or_else(|| format!("{name} was removed"))?;
        let reserved = self.reserved.get(&node).copied().unwrap_or_default();
        let problem = match unsuitable(&self.view, node, spec) {
            Some(Filter::Cordoned | Filter::Draining) => format!("takes no new replicas (`bellows uncordon {name}`)"),
            Some(Filter::DiskFull) => "has a full disk; free space there".to_owned(),
            Some(Filter::NotUp) => "is not connected".to_owned(),
            Some(Filter::Architecture(architecture)) => {
                format!("is {architecture}, which image {} lacks", spec.template.main.image)
            }
            Some(Filter::OutdatedAgent) => "has an outdated agent; upgrade this node".to_owned(),
            Some(_) => "does not meet the app's `constraints`".to_owned(),
            None if !has_room(&self.view, node, spec, reserved) => describe_lack(&self.view, node, spec),
            None => {
                self.take_room(node, bytes)?;
                self.reserved.insert(node, reserved + spec.resources());
                return Ok(());
            }
        };
        Err(format!("{name} {problem}"))
    }

    /// An agent without generations does not report its room. If that is too small, the volume shows the problem later.
    pub(super) fn take_room(&mut self, node: NodeId, bytes: Bytes) -> Result<(), String> {
        let (view, name) = (self.view, self.view.node_name(node));
        if bytes == Bytes(0) {
            return Ok(());
        }
        if !view.model.nodes.contains_key(&node) {
            return Err(format!("{name} was removed; first restore the volumes that `bellows volume ls` shows there"));
        }
        if !view.is_connected(node) {
            return Err(format!("{name} is not connected"));
        }
        // A volume from before its pool was marked as spot can still grow.
        let is_spot = view.pool_of(node).is_some_and(|pool| pool.is_spot);
        if is_spot && !view.model.nodes_with_data().any(|other| other == node) {
            return Err(format!("{name} is a spot server, which the cloud can delete at any time"));
        }
        let Some(disk) = view.state.volumes.disk(node) else { return Ok(()) };
        if let Some(problem) = &disk.problem {
            return Err(format!("{name}: {problem}"));
        }
        let promised = self.promised.get_or_insert_with(|| promised(&view)).entry(node).or_default();
        let room = disk.room - *promised;
        if room < bytes {
            return Err(format!(
                "it needs {bytes}, but the disk of {name} has space for {} MiB besides the part that stays free; delete data there, or choose another size or node",
                room.0 >> 20
            ));
        }
        *promised += bytes;
        Ok(())
    }
}

fn promised(view: &ClusterView<'_>) -> BTreeMap<NodeId, Bytes> {
    let growth = view.model.volumes.iter().map(|(key, record)| {
        let actual = view.recorded_file(key).map_or(record.size, |file| file.size);
        (record.node, view.wanted_size(key) - actual)
    });
    // A target allocates the space when the copy begins.
    let stopping = view.model.operations.values().filter(|running| running.phase <= OperationPhase::Stopping);
    let moves =
        stopping.filter_map(|running| running.transfer()).filter(|transfer| transfer.source == TransferSource::Nodes);
    let mut promised: BTreeMap<NodeId, Bytes> = BTreeMap::new();
    for (node, bytes) in
        growth.chain(moves.flat_map(|transfer| transfer.volumes.values().map(|next| (next.node, next.size))))
    {
        *promised.entry(node).or_default() += bytes;
    }
    promised
}

/// An empty volume must not take the place of data that the state has lost track of.
fn check_name_is_free(view: &ClusterView<'_>, key: &str) -> Result<(), String> {
    let volumes = &view.state.volumes;
    if let Some(running) = view.model.operation_on(key) {
        return Err(running.lock_message(view.model));
    }
    if volumes.deletions_of(key).any(|(file, _)| volumes.is_being_deleted(file)) {
        return Err(format!("the data of volume {key} is being deleted; retry in a moment"));
    }
    let orphans = volumes.files(key).filter_map(|(node, file)| Some((node, view.orphaned_file(node, file)?)));
    if let Some((node, Orphan { id, .. })) =
        orphans.filter(|(_, orphan)| orphan.expires.is_none()).max_by_key(|(_, orphan)| orphan.generation())
    {
        return Err(format!(
            "volume {key} is not recorded, but {} has data of it. Take that with `bellows orphan adopt {id}`, delete it with `bellows orphan rm {id}`, or choose another name",
            view.node_name(node)
        ));
    }
    match view.model.incarnation > 1 && view.may_miss_replicas() {
        true => Err(format!("nodes that may have data of volume {key} have not reported yet; retry in a few seconds")),
        false => Ok(()),
    }
}

/// A pool adds servers for replicas, and an app with a volume has none until the volume has a node.
fn advice_on_pools(view: &ClusterView<'_>, spec: &AppSpec) -> String {
    let servers = all_servers(view);
    let mut pools = view.state.pools.pools.iter().map(|pool| &pool.spec).zip(&servers);
    let advice = pools.find_map(|(pool, servers)| {
        let count = servers.iter().filter(|server| server.may_exist).count();
        match pool.suits(spec) && !pool.is_spot {
            true if servers.iter().any(|server| server.state == PoolServerState::Starting) => {
                Some(format!(". A server of pool {} is starting; apply again when `bellows nodes` shows it", pool.name))
            }
            true if count < pool.max as usize => Some(format!(
                ". Pool {} requests no server for a new volume: raise its `min` to {}, restart the controllers, and apply again",
                pool.name,
                count + 1
            )),
            _ => None,
        }
    });
    advice.unwrap_or_default()
}

/// After a restore, any node may have volumes that the backup lacks.
fn unchecked_nodes(view: &ClusterView<'_>, key: &str) -> Option<String> {
    let unreported = view.state.nodes().map(|(node, _)| node).filter(|node| view.state.volumes.disk(*node).is_none());
    let unknown = view.state.unknown_nodes.values().map(|node| node.name.clone());
    let names: Vec<String> =
        unreported.map(|node| view.node_name(node).into_owned()).chain(unknown).take(MAX_NAMED).collect();
    (view.model.incarnation > 1 && !names.is_empty()).then(|| {
        format!(
            "volume {key} starts empty. The cluster was restored once, and {} did not report volumes: earlier data there will show in `bellows orphan ls`",
            names.join(", ")
        )
    })
}

/// Returns the room on a node that an app gets by its priority, or because a pool adds servers for the replicas that are there.
/// A start for standby yields to any app.
fn obtainable_room(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Resources {
    let can_move = |other: &App| {
        let has_pool =
            view.state.pools.pools.iter().any(|pool| pool.spec.max > 0 && pool.spec.suits(&other.serving().spec));
        has_pool && view.model.rebalances && !other.has_volumes() && !view.is_single_server(other)
    };
    let own = view.model.app_named(spec).map(|app| app.id);
    let yields = |other: &App| {
        Some(other.id) != own && (view.priority(other.id) < view.model.priority_of(spec) || can_move(other))
    };
    let replicas = view.state.replicas_on(node).into_iter().map(|slot| view.state.replicas.at(slot));
    replicas
        .filter(|one| {
            let starts_for_standby = Some(one.app) != own && one.standby_state() == Some(StandbyState::Starting);
            starts_for_standby || view.model.apps.get(&one.app).is_some_and(yields)
        })
        .fold(Resources::default(), |sum, one| sum + one.resources)
}

/// Returns what other apps have booked on a node, except those that this one outranks.
fn kept_for_others(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Resources {
    let own = view.model.app_named(spec).map(|app| app.id);
    let others = view
        .state
        .bookings
        .on(node)
        .filter(|(_, one)| Some(one.app) != own && view.priority(one.app) >= view.model.priority_of(spec));
    others.fold(Resources::default(), |sum, (_, booking)| sum + booking.size)
}

/// Includes the room of the app's own replicas, if they stop before one with its first volume starts.
fn free_room(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Resources {
    let stops_first = spec.template.main.mounts.has_one_writer() && view.model.volume_node(spec).is_none();
    let own = view.model.app_named(spec).filter(|_| stops_first).map(|app| reserved_by(view, app.id, node));
    let unreserved = view.state.node(node).map(|status| status.facts.capacity - status.reserved);
    unreserved.unwrap_or_default() + own.unwrap_or_default()
}

/// Returns the free room on a node that is not kept for other apps.
fn usable_room(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> Resources {
    free_room(view, node, spec) - kept_for_others(view, node, spec)
}

/// An app that has volumes keeps the room for a rollback when they move.
fn size_to_fit(view: &ClusterView<'_>, spec: &AppSpec) -> Resources {
    let declared = view.model.app_named(spec).filter(|_| view.model.volume_node(spec).is_some());
    declared.map_or(spec.resources(), size_with_rollback)
}

/// Returns how many replicas must fit on a node that gets the app's volumes: those that have room beside them now, and at least one.
fn replicas_to_fit(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> u32 {
    let home = view.model.volume_node(spec).filter(|home| *home != node && view.is_connected(*home));
    let Some((app, home)) = view.model.app_named(spec).zip(home) else { return 1 };
    (view.state.bookings.replicas_of(app.id) + view.replicas_on(app.id, home)).min(view.needed(app.id)).max(1)
}

/// Returns whether the app's replicas fit on the node beside `reserved`, at once or when others have yielded.
pub(super) fn has_room(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec, reserved: Resources) -> bool {
    let kept = kept_for_others(view, node, spec);
    let needed = size_to_fit(view, spec).times(replicas_to_fit(view, node, spec));
    (needed + reserved + kept).fits(&(free_room(view, node, spec) + obtainable_room(view, node, spec)))
}

fn describe_lack(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> String {
    let need = match replicas_to_fit(view, node, spec) {
        1 if size_to_fit(view, spec) != spec.resources() => {
            "last good revision (wait until the new one works)".to_owned()
        }
        1 => "`resources`".to_owned(),
        replicas => format!("{replicas} replicas (scale it down first)"),
    };
    let kept = match usable_room(view, node, spec) == free_room(view, node, spec) {
        true => String::new(),
        false => {
            format!(
                ", beside the capacity that is reserved for other apps (see `bellows explain {}`)",
                view.node_name(node)
            )
        }
    };
    format!("has too little free CPU or memory for the app's {need}{kept}")
}

/// Refuses a spec that cannot run on the node whose replica fills one of its new volumes.
fn check_node_of_files(view: &ClusterView<'_>, spec: &AppSpec, node: NodeId) -> Result<(), Refusal> {
    let here = view.node_name(node);
    let problem = match view.model.volumes_of(spec).next().filter(|(_, record)| record.node != node) {
        Some((key, record)) => format!(
            "volume {key} is on {}; first run `bellows volume move {} {here}`",
            view.node_name(record.node),
            key_in_command(key)
        ),
        None if meets_constraints(view, node, spec) => return Ok(()),
        None => "that node does not meet the `constraints`; first apply the file without them, and run `bellows volume move`"
            .to_owned(),
    };
    Err(Refusal::Conflict(format!("volumes: a new volume gets the files of the replica on {here}, but {problem}")))
}
