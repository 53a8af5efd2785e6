//! Admits the adoption or removal of what nodes have and the declared state lacks.

use std::collections::BTreeMap;

use bellows_types::app::Scale;
use bellows_types::volume::{HeldLayer, HeldVolume, VolumeFileState};
use bellows_types::{AppSpec, NodeId};

use super::apps::{check_permitted, declaration};
use super::transfers::{plan_adoption, require_connected, require_stopped_writers, require_unused};
use super::{AdmissionContext, AdmittedAction, AdmittedRequest};
use crate::context::ClusterView;
use crate::model::callers;
use crate::model::command::{AdoptedRevision, Change, Refusal};
use crate::model::route_index::RouteOwners;
use crate::model::volumes::{VolumeRecord, restore_command, volume_keys};
use crate::orphans::{Orphan, OrphanKind, OrphanSubject};
use crate::own_layer::first_file;
use crate::state::replica::Replica;
use crate::task::Task;

pub(super) fn adopt(ctx: &AdmissionContext<'_>, orphan: &Orphan<'_>) -> Result<AdmittedRequest, Refusal> {
    let (view, id) = (&ctx.view, &orphan.id);
    match orphan.subject {
        OrphanSubject::Replicas { spec: None, .. } => Err(Refusal::Conflict(format!(
            "the agent that runs {id} has not sent its spec; run `bellows orphan rm {id}` and apply the app's file"
        ))),
        OrphanSubject::Replicas { spec: Some(spec), .. } if spec.run_options().is_some() => {
            Err(Refusal::Conflict(format!(
                "{id} is a run, which cannot be adopted; let it complete, or stop it with `bellows orphan rm {id}`"
            )))
        }
        OrphanSubject::Replicas { ref all, newest, spec: Some(spec) } => {
            let serving = all.iter().filter(|replica| replica.revision <= newest.revision).count();
            let mut admission = adopt_revision(ctx, newest, spec, serving)?;
            if view.model.app_named(spec).is_some_and(|known| known.id != newest.app) {
                let notice = "the cluster has another app with this name; it gets this spec, and new replicas replace the orphans";
                admission.notices.push(notice.to_owned());
            }
            Ok(admission)
        }
        OrphanSubject::File(node, file) => match as_record(view, node, file) {
            Some(record) => {
                let volumes = BTreeMap::from([(file.label.key.clone(), record)]);
                view.model.check_adoption(None, &volumes).map(|()| Change::Adopt { revision: None, volumes }.into())
            }
            None => {
                // On another node, the app's other volumes return too.
                if view.model.volumes.get(&file.label.key).is_some_and(|record| record.node == node) {
                    require_stopped_writers(view, &file.label.key)?;
                }
                plan_adoption(view, node, file).map(AdmittedRequest::from)
            }
        },
        OrphanSubject::Layer { node, file, used_as: Some(layer) } => {
            adopt_layer(view, node, HeldLayer { layer, ..file })
        }
        OrphanSubject::Layer { used_as: None, .. } => Err(Refusal::Conflict(format!(
            "no service has the image and settings with which {id} was written; apply the Compose file of that time, \
             with one replica and no `policy`, and check `bellows orphan ls` again"
        ))),
        OrphanSubject::Node(node) => {
            view.model.check_node_adoption(node).map(|()| Change::AdoptNode(node.clone()).into())
        }
    }
}

fn adopt_layer(view: &ClusterView<'_>, node: NodeId, file: HeldLayer) -> Result<AdmittedRequest, Refusal> {
    require_connected(view, node)?;
    // A replica may have a new file that its node has yet to report.
    let highest = first_file(view, file.layer, |_| true).map_or(0, |(own, _)| own.rank).max(HeldLayer::SET_ASIDE + 1);
    let layer = HeldLayer { rank: highest.saturating_add(1), ..file };
    let notice = "a service that runs is restarted with these files, and `bellows orphan ls` keeps its present ones";
    let action = AdmittedAction::ChangeLayer(Task::RankLayer { node, layer });
    Ok(AdmittedRequest { notices: vec![notice.to_owned()], ..action.into() })
}

/// The newest data of a volume keeps its generation, so the replica that uses it does not have to stop.
fn as_record(view: &ClusterView<'_>, node: NodeId, file: &HeldVolume) -> Option<VolumeRecord> {
    let (key, id, generation) = (&file.label.key, file.label.id, file.label.generation);
    let is_newest = file.state == VolumeFileState::Active
        && view.newest_generation(key).is_some_and(|(newest, _)| newest == generation)
        && view.model.volumes.get(key).is_none_or(|record| record.generation < generation);
    is_newest.then_some(VolumeRecord { id, generation, node, size: file.size, ..VolumeRecord::default() })
}

fn adopt_revision(
    ctx: &AdmissionContext<'_>,
    newest: &Replica,
    spec: &AppSpec,
    running: usize,
) -> Result<AdmittedRequest, Refusal> {
    let view = &ctx.view;
    check_permitted(ctx, spec)?;
    let mut spec = spec.clone();
    // `bellows scale` does not change the spec that agents have.
    if let (false, Scale::Fixed { replicas }) = (spec.template.main.mounts.has_one_writer(), &mut spec.scale) {
        *replicas = (*replicas).max(u32::try_from(running).unwrap_or(u32::MAX));
    }
    let in_use = |key: String| {
        as_record(view, newest.node, view.state.volumes.active_on(&key, newest.node)?).map(|record| (key, record))
    };
    let volumes = volume_keys(&spec).filter_map(in_use).collect();
    let mut notices = missing_parts(view, &spec);
    notices.extend(limit_callers(view, &mut spec));
    notices.extend(leave_routes_to_later_orphans(view, newest, &mut spec));
    notices.push(
        "it gets the routes and scaling rules that it had when its replicas started; if you have changed them since, apply your file again".to_owned(),
    );
    let revision =
        AdoptedRevision { app: newest.app, number: newest.revision, declaration: declaration(view, spec, None) };
    view.model.check_adoption(Some(&revision), &volumes)?;
    Ok(AdmittedRequest { notices, ..Change::Adopt { revision: Some(revision), volumes }.into() })
}

/// Keeps only the callers that the recorded app allows too, because an agent's spec may name one that was revoked since the replica
/// started. Returns a notice if that leaves any out.
fn limit_callers(view: &ClusterView<'_>, spec: &mut AppSpec) -> Option<String> {
    let recorded = view.model.app_named(spec).map_or(&[][..], |app| &app.current.spec.allow);
    let left_out = callers::limit(&mut spec.allow, recorded);
    (!left_out.is_empty()).then(|| {
        format!(
            "`allow: [{}]` is left out, because it may have been revoked since the replicas started; apply your file to allow requests from these apps again",
            left_out.join(", ")
        )
    })
}

/// Removes the routes that a later orphan of another app has. This app had given them up by then. Returns a notice for each.
fn leave_routes_to_later_orphans(view: &ClusterView<'_>, own: &Replica, spec: &mut AppSpec) -> Vec<String> {
    let mut later = RouteOwners::default();
    for orphan in view.orphans() {
        if let OrphanSubject::Replicas { newest, spec: Some(other), .. } = orphan.subject
            && newest.id > own.id
            && (&other.tenant, &other.name) != (&spec.tenant, &spec.name)
        {
            later.add(newest.id, other);
        }
    }
    let mut notices = Vec::new();
    while let Some((at, _)) = later.find_conflict(spec, |_| false) {
        let route = spec.traffic.routes.remove(at).describe();
        notices.push(format!("{route} is left out, because another orphan had it later"));
    }
    notices
}

/// Running replicas have their image and secrets, but new ones need them from the cluster.
fn missing_parts(view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
    let has_image = view.model.find_image(None, &spec.template.main.image_digest).is_some()
        || view.model.used_images().contains(&*spec.template.main.image_digest);
    let image = (!has_image).then(|| {
        format!(
            "the cluster lacks the image {}, so replicas start only on nodes that have it; load or pull it again",
            spec.template.main.image
        )
    });
    let files = view.model.lacks_packed_files(spec, &[]).map(|path| {
        format!("the cluster lacks the large files for {path}, so replicas start only on nodes that have them; apply its file again")
    });
    image.into_iter().chain(files).chain(view.model.lost_secrets(spec)).collect()
}

pub(super) fn remove(view: &ClusterView<'_>, orphan: &Orphan<'_>) -> Result<AdmittedRequest, Refusal> {
    match orphan.subject {
        OrphanSubject::Replicas { ref all, .. } => {
            Ok(AdmittedAction::StopReplicas(all.iter().map(|replica| replica.id).collect()).into())
        }
        OrphanSubject::File(_, file) if orphan.kind == OrphanKind::Move => undo_move(view, &file.label.key, &orphan.id),
        OrphanSubject::File(node, file) => {
            view.model.require_unlocked(&file.label.key)?;
            require_connected(view, node)?;
            require_other_data(view, &file.label.key, &orphan.id)?;
            if file.state == VolumeFileState::Active {
                require_unused(view, &file.label.key, node)?;
            }
            Ok(AdmittedAction::DeleteFile(node, file.label.clone(), file.state).into())
        }
        OrphanSubject::Layer { node, file: layer, .. } => require_connected(view, node)
            .map(|()| AdmittedAction::ChangeLayer(Task::DeleteLayer { node, layer }).into()),
        OrphanSubject::Node(node) => {
            let notice = format!(
                "{} is refused from now on, but its replicas may run on and its volumes stay on its disk; switch it off, or let it join again",
                node.name
            );
            Ok(AdmittedRequest { notices: vec![notice], ..Change::RejectNode(node.clone()).into() })
        }
    }
}

/// While a volume's own data is out of reach, older data may be all that is left.
fn require_other_data(view: &ClusterView<'_>, key: &str, id: &str) -> Result<(), Refusal> {
    let Some(record) = view.model.volumes.get(key) else { return Ok(()) };
    let has_data = view
        .state
        .volumes
        .active_files(key)
        .any(|(node, file)| view.is_connected(node) && file.label.generation >= record.generation);
    match has_data {
        true => Ok(()),
        false => Err(Refusal::Conflict(format!(
            "the data of volume {key} on {} is out of reach, so this may be the only data. Wait for that node, run `bellows orphan adopt {id}`, or restore or remove the volume first",
            view.node_name(record.node)
        ))),
    }
}

/// Returns to the recorded data. The newer data is set aside, because it has the latest writes.
fn undo_move(view: &ClusterView<'_>, key: &str, id: &str) -> Result<AdmittedRequest, Refusal> {
    let record = view.model.volumes.get(key).ok_or_else(|| Refusal::unknown_volume(key))?;
    let Some(recorded) = view.state.volumes.file(key, record.node, record.generation) else {
        let (node, restore) = (view.node_name(record.node), restore_command(key));
        return Err(Refusal::Conflict(format!(
            "{node} does not report the recorded data of volume {key}, so this may be the only data. Run `bellows orphan adopt {id}`, or {restore}"
        )));
    };
    plan_adoption(view, record.node, recorded).map(AdmittedRequest::from)
}
