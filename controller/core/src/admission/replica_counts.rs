//! Settles the number of replicas of an applied app, and refuses one that its placement rules cannot meet.

use bellows_types::app::Scale;
use bellows_types::app::mounts::VolumeMount;
use bellows_types::{AppSpec, Generation};

use crate::context::ClusterView;
use crate::model::App;
use crate::model::apply::check_replicas;
use crate::model::command::{Change, Refusal};

/// Gives a file without `replicas` or a policy the number that `bellows scale` has set, if that command would allow it.
pub(super) fn keep_scaled(view: &ClusterView<'_>, spec: &mut AppSpec) -> Result<(), Refusal> {
    let is_fixed = spec.job().is_none() && matches!(spec.scale, Scale::Fixed { .. });
    let Some(replicas) = view.model.app_named(spec).and_then(App::scaled_count).filter(|_| is_fixed) else {
        return Ok(());
    };
    check_replicas(spec, replicas).map_err(|refusal| {
        Refusal::BadSpec(format!(
            "spec.replicas: without it, the {replicas} replicas of `bellows scale` stay, but {refusal}"
        ))
    })?;
    let before = view.model.app_named(spec).map_or(&[][..], |app| app.current.spec.volumes());
    let is_new = |volume: &&VolumeMount| !volume.read_only && before.iter().all(|old| old.name != volume.name);
    if let Some(volume) = spec.volumes().iter().find(is_new).filter(|_| replicas > 1) {
        return Err(Refusal::BadSpec(format!(
            "spec.replicas: without it, the {replicas} replicas of `bellows scale` stay, and all would write to the new volume {}; set `replicas`",
            volume.name
        )));
    }
    spec.scale = Scale::Fixed { replicas };
    Ok(())
}

/// Refuses a number for `bellows scale` that `apply` would refuse, unless the stored app breaks that rule already.
pub(super) fn scale(app: &App, replicas: u32, expected: Option<Generation>) -> Result<Change, Refusal> {
    let spec = &*app.current.spec;
    let is_only_writer = spec.release.recreates && spec.most_replicas() <= 1 && app.wanted <= 1;
    let written = spec.volumes().iter().find(|volume| volume.shared && !volume.read_only);
    if let Some(volume) = written.filter(|_| is_only_writer && replicas > 1 && check_replicas(spec, replicas).is_ok()) {
        return Err(Refusal::BadSpec(format!(
            "app {} is declared as the single writer of volume {}, and two databases would damage it; if several can write at once, set `replicas` in its file",
            spec.name, volume.name
        )));
    }
    if check_replicas(spec, replicas).is_ok() && check_shared_volume(spec).is_ok() {
        check_shared_volume(&AppSpec { scale: Scale::Fixed { replicas }, ..spec.clone() })?;
    }
    Ok(Change::ScaleApp { tenant: spec.tenant.clone(), name: spec.name.clone(), replicas, expected })
}

/// Refuses rules that need a second node for an app whose shared volume keeps all replicas on one.
///
/// This is no part of `AppSpec::validate`, because stored apps with such rules must still scale and roll back.
pub(super) fn check_shared_volume(spec: &AppSpec) -> Result<(), Refusal> {
    let Some(volume) = spec.volumes().iter().find(|volume| volume.shared) else { return Ok(()) };
    let most = spec.most_replicas();
    let field = if spec.spread.as_ref().is_some_and(|spread| most > spread.max_skew) {
        "spread"
    } else if spec.max_per_node.is_some_and(|limit| most > limit) {
        "max_per_node"
    } else {
        return Ok(());
    };
    Err(Refusal::BadSpec(format!(
        "spec.{field}: all {most} replicas must run on the node of volume {}; remove `{field}`, or keep the data in a database or an object store and remove the volume",
        volume.name
    )))
}
