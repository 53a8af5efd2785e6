//! Converts the core's view to the messages of the operator API.

use bellows_core::effect::Event;
use bellows_core::ids::{AppId, NodeId, ReplicaId};
use bellows_core::input::Termination;
use bellows_core::model::TerminatedReplica;
use bellows_core::model::grant::Grant;
use bellows_core::state::app::AppStatus;
use bellows_core::state::node::Liveness;
use bellows_core::step::Core;
use bellows_core::view::View;
use bellows_core::view::rows::{AppRow, NodeRow, ReplicaRow};
use bellows_core::view::standby::StandbyRow;
use bellows_proto::{operator as wire, types};
use bellows_types::reason::Reason;

/// The driver's own values for `/metrics`.
#[derive(Debug)]
pub(crate) struct Gauges {
    pub(crate) leading: bool,
    /// False on a follower, and on a new leader until the nodes have reported.
    pub(crate) knows_replicas: bool,
    pub(crate) apps: usize,
    pub(crate) sessions: usize,
    pub(crate) term: u64,
    pub(crate) applied: u64,
    pub(crate) proposals: usize,
}

/// Returns declared apps, and removed ones whose replicas are still stopping.
pub(super) fn app_ids(core: &Core, grant: &Grant) -> Vec<AppId> {
    let seen = core.state().into_iter().flat_map(|cluster_state| &cluster_state.apps);
    let removing = seen
        .filter(|(id, seen)| !core.model().apps.contains_key(id) && seen.counts.alive() > 0 && seen.run_of.is_none());
    let removing = removing.map(|(id, _)| *id).filter(|id| core.view().may_read(grant, *id));
    core.view().readable_ids(grant).into_iter().chain(removing).collect()
}

pub(super) fn app(core: &Core, id: AppId) -> Option<wire::App> {
    match core.view().app(id) {
        Some(row) => Some(app_to_wire(core, row)),
        None => seen(core, id).map(|seen| removing_to_wire(id, seen)),
    }
}

fn app_to_wire(core: &Core, row: AppRow) -> wire::App {
    let known = core.model().apps.get(&row.id);
    // Replicas that are being retired are parked: they return to rotation when demand rises.
    let parked = seen(core, row.id).map_or(0, |seen| seen.counts.retiring);
    let policy = row.policy_text().unwrap_or_default();
    let unplaced = row.unplaced.as_ref();
    let unplaced_reason = unplaced.map(|unplaced| Reason::new("unplaced", unplaced.text.clone()));
    wire::App {
        id: row.id.0,
        tenant: row.tenant,
        name: row.name,
        image: row.image,
        generation: row.generation.0,
        revision: row.revision.0,
        wanted: row.wanted,
        ready: row.ready,
        starting: row.starting,
        stopping: row.stopping.saturating_sub(parked),
        parked,
        unplaced: unplaced.map_or(0, |unplaced| unplaced.count),
        policy,
        reason: [row.errors, row.warning, row.volume, row.certificate, row.metric]
            .into_iter()
            .fold(unplaced_reason.or(row.release), both)
            .or(row.limited)
            .or(row.scaling)
            .as_ref()
            .map(Into::into),
        spec: known.map(|app| (&*app.current.spec).into()),
        used: Some(row.used.into()),
        unstable: row.unstable,
        standby: row.standby.is_used().then(|| standby_to_wire(row.standby)),
        start_ms: row.start_time.map(|time| time.0),
        ..Default::default()
    }
}

fn standby_to_wire(row: StandbyRow) -> wire::AppStandby {
    wire::AppStandby {
        declared: row.declared,
        ready: row.ready,
        preparing: row.preparing,
        reserved_bytes: row.reserved.0,
        saved_bytes: row.saved.0,
        wakes: row.wakes,
        wake_ms: row.wake_time.map(|time| time.0),
    }
}

/// Shows two problems, because one must not hide the other. A full or read-only volume may even be its cause.
fn both(first: Option<Reason>, second: Option<Reason>) -> Option<Reason> {
    match (first, second) {
        (Some(first), Some(second)) if !first.text.contains(&second.text) => {
            Some(Reason { text: format!("{}; {}", first.text, second.text), ..first })
        }
        (first, second) => first.or(second),
    }
}

fn removing_to_wire(id: AppId, seen: &AppStatus) -> wire::App {
    wire::App {
        id: id.0,
        name: seen.name.clone(),
        tenant: seen.tenant.clone(),
        stopping: seen.counts.alive(),
        removing: true,
        reason: Some((&Reason::new("removed", "the app was removed; its replicas are stopping")).into()),
        ..Default::default()
    }
}

fn seen(core: &Core, app: AppId) -> Option<&AppStatus> {
    core.state()?.apps.get(&app)
}

pub(super) fn replica(core: &Core, id: ReplicaId) -> Option<wire::Replica> {
    core.view().replica(id).map(replica_to_wire)
}

pub(super) fn ended_replica(core: &Core, app: AppId, id: ReplicaId) -> Option<wire::Replica> {
    let gone = seen(core, app)?.terminated.iter().find(|gone| gone.id == id)?;
    Some(ended_replica_to_wire(core, app, gone))
}

fn tenant_of(core: &Core, app: AppId) -> String {
    let declared = core.model().apps.get(&app).map(|app| &*app.current.spec.tenant);
    declared.or_else(|| core.view().target_of(app).tenant()).unwrap_or_default().to_owned()
}

fn replica_to_wire(row: ReplicaRow) -> wire::Replica {
    let standby = match row.state.as_str() {
        "preparing" => wire::replica::Standby::Preparing,
        "standby" => wire::replica::Standby::SwappedOut,
        "waking" => wire::replica::Standby::Waking,
        _ => wire::replica::Standby::Unspecified,
    };
    wire::Replica {
        standby: standby.into(),
        id: Some(row.id.into()),
        tenant: row.tenant,
        app: row.app_name,
        revision: row.revision.0,
        node: row.node_name,
        lifecycle: types::Lifecycle::from(row.lifecycle).into(),
        ready: row.ready,
        parked: row.parked,
        activity: Some(row.activity.into()),
        address: row.address,
        attempt: row.attempt,
        last_exit: row.last_exit.map(Into::into),
        running_ms: row.running_for.0,
        used: Some(row.used.into()),
        reason: Some(row.ending.as_ref().unwrap_or(&row.reason).into()),
        ended: None,
        unknown: matches!(row.state.as_str(), "unknown" | "lost"),
    }
}

fn ended_replica_to_wire(core: &Core, app: AppId, gone: &TerminatedReplica) -> wire::Replica {
    let ended = Termination { exit: gone.exit, reason: gone.why.clone(), requested: false, at: gone.at };
    wire::Replica {
        id: Some(gone.id.into()),
        tenant: tenant_of(core, app),
        app: core.view().app_name(app),
        revision: gone.revision.0,
        node: core.view().node_name(gone.node),
        lifecycle: types::Lifecycle::Ended.into(),
        reason: Some((&gone.placed).into()),
        ended: Some(ended.into()),
        ..Default::default()
    }
}

pub(super) fn node(core: &Core, id: NodeId) -> Option<wire::Node> {
    core.view().node(id).map(|row| node_to_wire(core.view(), row))
}

fn node_to_wire(view: View<'_>, row: NodeRow) -> wire::Node {
    let liveness = match row.liveness {
        Liveness::Up => wire::node::Liveness::Up,
        Liveness::Unknown => wire::node::Liveness::Unknown,
        Liveness::Lost => wire::node::Liveness::Down,
    };
    wire::Node {
        id: row.id.0,
        name: row.name,
        liveness: liveness.into(),
        replicas_with_volumes: if row.state == "draining" { view.replicas_with_volumes(row.id) } else { 0 },
        moving_services: view.cluster().map_or(0, |cluster| cluster.layers_leaving(row.id)),
        state: row.state,
        link_address: row.link_address,
        needs_upgrade: row.is_outdated,
        broken_links: Vec::new(),
        capacity: Some(row.capacity.into()),
        used: Some(row.used.into()),
        declared: Some(row.reserved.into()),
        load_permille: row.load.0,
        load_age_ms: row.age.map_or(0, |age| age.0),
        headroom: row
            .headroom
            .map(|(limit, replicas)| bellows_proto::types::Headroom { limited_by: limit.name().to_owned(), replicas }),
        pressure_permille: row.pressure.map(|pressure| pressure.0),
        replicas: row.replicas,
        labels: row.labels,
        version: row.version,
        architecture: row.architecture.map(|architecture| architecture.to_string()).unwrap_or_default(),
    }
}

pub(super) fn event_to_wire(core: &Core, event: &Event) -> wire::Event {
    let view = core.view();
    wire::Event {
        sequence: 0, // set by the history
        at_unix_ms: event.at.0,
        kind: <&str>::from(event.kind).to_owned(),
        app: event.app.map(|app| view.app_name(app)).unwrap_or_default(),
        tenant: event.app.map(|app| tenant_of(core, app)).unwrap_or_default(),
        replica: event.replica.map(Into::into),
        node: event.node.map(|node| view.node_name(node)).unwrap_or_default(),
        reason: Some((&event.reason).into()),
    }
}
