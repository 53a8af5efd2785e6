//! Chooses the agent that reads the metrics of each app, and takes in its readings.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::MetricPolicy;
use bellows_types::metric_reading::MetricReading;
use bellows_types::{AppId, Millis, NodeId, SessionId};

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::model::command::NodeState;
use crate::model::{App, object_key};
use crate::placement::filters::meets_constraints;

use crate::state::metrics::{AssignedReader, MetricAssignment};

/// The cause of a failure may be the node's own network.
const TRY_OTHER_NODE_AFTER: Millis = Millis(15_000);
/// The first agent that finds a new leader must not get all apps.
const MAX_APPS_BEFORE_ALL_REPORT: usize = 100;

/// What changes for each session.
type ReaderChanges = BTreeMap<(NodeId, SessionId), (Vec<MetricAssignment>, Vec<AppId>)>;

/// The connected agents that can read metrics. Those that take replicas come first, then those with the fewest apps.
type ReaderOrder = BTreeSet<(bool, usize, NodeId, SessionId)>;

/// Runs at each tick.
pub fn assign(ctx: &mut LeaderContext<'_>) {
    let mut apps = std::mem::take(&mut ctx.state.metric_readers.outdated);
    let view = ctx.view();
    let unsuited = view.state.metric_readers.assigned.iter().filter(|(_, reader)| !is_working(&view, reader));
    apps.extend(unsuited.map(|(app, _)| *app));
    let (mut order, mut changes) = (None, ReaderChanges::new());
    for app in apps {
        reassign(ctx, app, &mut order, &mut changes);
    }
    let effects = changes.into_iter().map(|((node, session), (apps, stopped))| Effect::ReadMetrics {
        node,
        session,
        apps,
        stopped,
    });
    ctx.effects.extend(effects);
}

fn reassign(ctx: &mut LeaderContext<'_>, app: AppId, order: &mut Option<ReaderOrder>, changes: &mut ReaderChanges) {
    let earlier = ctx.state.metric_readers.assigned.remove(&app);
    let view = ctx.view();
    let declared = view.model.apps.get(&app);
    let version = earlier.as_ref().map_or(0, |reader| reader.assignment.version);
    let wanted = declared.and_then(|declared| Some((declared, assignment_of(&view, declared, version)?)));
    let chosen = wanted.as_ref().and_then(|(declared, _)| match &earlier {
        Some(reader)
            if is_working(&view, reader)
                && (is_suited(&view, declared, reader.node) || waits_for_pool(&view, declared)) =>
        {
            Some((reader.node, reader.session))
        }
        _ => choose(
            &view,
            declared,
            earlier.as_ref().map(|reader| reader.node),
            order.get_or_insert_with(|| reader_order(&view)),
        ),
    });
    let stays = earlier.as_ref().is_some_and(|reader| chosen == Some((reader.node, reader.session)));
    if let Some(reader) = earlier.as_ref().filter(|reader| !stays && is_connected(&view, reader)) {
        changes.entry((reader.node, reader.session)).or_default().1.push(app);
    }
    let Some(mut assignment) = wanted.map(|(_, assignment)| assignment) else { return };
    let readers = &mut ctx.state.metric_readers;
    let Some((node, session)) = chosen else {
        readers.outdated.insert(app);
        return;
    };
    if !stays || earlier.is_some_and(|reader| reader.assignment != assignment) {
        readers.last_version += 1;
        assignment.version = readers.last_version;
        changes.entry((node, session)).or_default().0.push(assignment.clone());
    }
    readers.assigned.insert(app, AssignedReader { node, session, since: ctx.now, assignment });
}

/// Returns `None` if no agent has anything to read for the app.
fn assignment_of(view: &ClusterView<'_>, declared: &App, version: u64) -> Option<MetricAssignment> {
    let spec = &declared.current.spec;
    let metrics: Vec<MetricPolicy> = spec.metrics().iter().filter(|metric| !metric.is_pushed()).cloned().collect();
    let newest =
        |name: &str| Some((name.to_owned(), view.model.newest_secret(&object_key(&spec.tenant, name))?.clone()));
    (!metrics.is_empty()).then(|| MetricAssignment {
        app: declared.id,
        version,
        tenant: spec.tenant.clone(),
        name: spec.name.clone(),
        project: spec.template.project.clone(),
        egress: spec.template.network.egress,
        egress_to: spec.template.network.egress_to.clone(),
        secrets: metrics.iter().flat_map(MetricPolicy::secrets).filter_map(newest).collect(),
        metrics,
    })
}

fn is_connected(view: &ClusterView<'_>, reader: &AssignedReader) -> bool {
    view.state.node(reader.node).and_then(|status| status.live_session()).is_some_and(|live| live.id == reader.session)
}

fn is_working(view: &ClusterView<'_>, reader: &AssignedReader) -> bool {
    let scaling = view.state.apps.get(&reader.assignment.app).and_then(|status| status.scaling.as_ref());
    let observed = reader.assignment.metrics.iter().filter_map(|metric| scaling?.metrics.get(&metric.name));
    let failing_since = observed.filter_map(|metric| metric.failing_since).min();
    is_connected(view, reader)
        && failing_since.is_none_or(|since| view.now < since.max(reader.since) + TRY_OTHER_NODE_AFTER)
}

/// Constraints may keep an app away from nodes that must not get its secrets, or that cannot reach its sources.
fn is_suited(view: &ClusterView<'_>, declared: &App, node: NodeId) -> bool {
    meets_constraints(view, node, &declared.current.spec)
}

/// Returns whether only a server that a pool has yet to add meets the constraints. Without a reading, none would be added.
fn waits_for_pool(view: &ClusterView<'_>, declared: &App) -> bool {
    view.state.pools.pools.iter().any(|pool| pool.spec.suits(&declared.current.spec))
        && !view.may_miss_replicas()
        && view.state.nodes().all(|(node, _)| view.is_gone(node) || !is_suited(view, declared, node))
}

fn reader_order(view: &ClusterView<'_>) -> ReaderOrder {
    let mut apps: BTreeMap<NodeId, usize> = BTreeMap::new();
    view.state.metric_readers.assigned.values().for_each(|reader| *apps.entry(reader.node).or_default() += 1);
    let able = view.state.nodes().filter(|(_, status)| status.facts.has_ingress);
    able.filter_map(|(node, status)| {
        let is_leaving = view.model.nodes.get(&node)?.state != NodeState::Active;
        Some((is_leaving, apps.get(&node).copied().unwrap_or(0), node, status.live_session()?.id))
    })
    .collect()
}

/// After a failure, the nodes are tried in the order of their ids, so that each gets its turn.
fn choose(
    view: &ClusterView<'_>,
    declared: &App,
    failed: Option<NodeId>,
    order: &mut ReaderOrder,
) -> Option<(NodeId, SessionId)> {
    let most = if view.may_miss_replicas() { MAX_APPS_BEFORE_ALL_REPORT } else { usize::MAX };
    let takes_any = waits_for_pool(view, declared);
    let mut suited =
        order.iter().filter(|(_, apps, node, _)| *apps < most && (takes_any || is_suited(view, declared, *node)));
    let entry = match failed.filter(|node| view.is_connected(*node)) {
        Some(failed) => suited.min_by_key(|(_, _, node, _)| (*node <= failed, *node)),
        None => suited.next(),
    };
    let (is_leaving, apps, node, session) = *entry?;
    order.remove(&(is_leaving, apps, node, session));
    order.insert((is_leaving, apps + 1, node, session));
    Some((node, session))
}

/// Takes in readings. The autoscaler decides in the same step.
pub fn reported(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, readings: Vec<MetricReading>) {
    for MetricReading { app, version, name, result } in readings {
        let reader = ctx.state.metric_readers.assigned.get(&app);
        let reader = reader.filter(|one| (one.node, one.session, one.assignment.version) == (node, session, version));
        let Some(read) = reader.and_then(|one| one.assignment.metrics.iter().find(|metric| metric.name == name)) else {
            continue;
        };
        let scaling = ctx.state.apps.get_mut(&app).and_then(|status| status.scaling.as_mut());
        // The assignment follows a changed source only at the next tick.
        let observed =
            scaling.and_then(|scaling| scaling.metrics.get_mut(&name)).filter(|one| one.source == read.source);
        let Some(observed) = observed else { continue };
        observed.failing_since = result.is_err().then(|| observed.failing_since.unwrap_or(ctx.now));
        observed.latest = Some((ctx.now, result));
        ctx.state.to_scale.insert(app);
    }
}
