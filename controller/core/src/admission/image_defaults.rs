//! Completes a service from its image, as Docker does: `HEALTHCHECK`, `EXPOSE` and `VOLUME`.

use bellows_types::app::docker::MAX_LISTED_PORTS;
use bellows_types::app::mounts::{VolumeMount, is_within};
use bellows_types::app::{CheckAction, HealthCheck, ReplicaLimits, Scale};
use bellows_types::shell::shell_word;
use bellows_types::{AppSpec, Millis};

use crate::context::ClusterView;
use crate::model::command::Refusal;
use crate::model::{App, object_key, with_tenant_flag};
use crate::request::{DataFolder, ImageFacts};

/// Docker's defaults.
const CHECK_INTERVAL_AND_TIMEOUT: Millis = Millis(30_000);
const CHECK_RETRIES: u32 = 3;
const START_INTERVAL: Millis = Millis(5_000);
/// Images declare these only to get a fast or writable folder. A volume would cost them their rolling releases.
const TEMPORARY_FOLDERS: [&str; 4] = ["/tmp", "/var/tmp", "/run", "/var/run"];
/// That of the usual reservation, which the smaller one must not lower.
const CPU_WEIGHT: u32 = 10;
const MAX_NOTICES: usize = 8;

/// Returns notices for the operator.
pub(super) fn complete(view: &ClusterView<'_>, spec: &mut AppSpec, image: &ImageFacts) -> Result<Vec<String>, Refusal> {
    follow_docker(spec, image);
    add_volumes(view, view.model.app_named(spec), spec, image)?;

    let lost = unmounted(spec, image).filter(|_| spec.job().is_none()).take(MAX_NOTICES);
    let notice = |folder: &DataFolder| {
        format!("the image keeps data in {:?}, which is lost with each replica: add it to `volumes`", folder.path)
    };
    Ok(lost.map(notice).collect())
}

fn follow_docker(spec: &mut AppSpec, image: &ImageFacts) {
    let Some(rules) = &mut spec.template.like_docker else { return };
    if spec.template.main.limits.no_cpu_limit {
        spec.template.main.resources.cpu = ReplicaLimits::DOCKER_CPU;
        spec.template.main.limits.cpu_weight.get_or_insert(CPU_WEIGHT);
    }
    rules.exposed_ports = image.ports.iter().copied().take(MAX_LISTED_PORTS).collect();
    let own = &mut rules.timing;
    let of_image = image.timing;
    if spec.template.main.health.readiness.is_none() && !rules.ignores_image_check && !image.check.is_empty() {
        spec.template.main.health.readiness = Some(HealthCheck {
            action: CheckAction::Exec { command: image.check.clone() },
            initial_delay: Millis(0),
            period: own.interval.or(of_image.interval).unwrap_or(CHECK_INTERVAL_AND_TIMEOUT),
            timeout: own.timeout.or(of_image.timeout).unwrap_or(CHECK_INTERVAL_AND_TIMEOUT),
            success_threshold: 1,
            failure_threshold: own.retries.or(of_image.retries).unwrap_or(CHECK_RETRIES),
        });
    }

    let Some(check) = &mut spec.template.main.health.readiness else { return };
    own.start_period = own.start_period.or(of_image.start_period);
    check.initial_delay = check.period;
    if own.start_period.is_some() {
        let default = check.period.min(START_INTERVAL);
        check.initial_delay = *own.start_interval.get_or_insert(of_image.start_interval.unwrap_or(default));
    }
}

/// Returns the image's folders for data on which nothing is mounted.
fn unmounted<'i>(spec: &AppSpec, image: &'i ImageFacts) -> impl Iterator<Item = &'i DataFolder> {
    image.folders.iter().filter(|folder| {
        let is_temporary = TEMPORARY_FOLDERS.contains(&&*folder.path) && !spec.template.main.options.read_only;
        !is_temporary && !spec.template.main.mounts.covers(&folder.path)
    })
}

fn add_volumes(
    view: &ClusterView<'_>,
    app: Option<&App>,
    spec: &mut AppSpec,
    image: &ImageFacts,
) -> Result<(), Refusal> {
    // The folders are sorted, so a volume also covers those within it.
    let next = |spec: &AppSpec| unmounted(spec, image).find_map(|folder| folder.volume.clone());
    while let Some((volume, size)) = next(spec) {
        spec.add_volume(volume, size);
    }

    // A new volume starts without the replica's files, whether the image or the file asks for it.
    let kept = image.folders.iter().filter(|folder| folder.volume.is_some());
    for folder in kept.filter(|folder| app.is_some_and(|app| has_unsaved_files(view, app, folder))) {
        let covering = spec.volumes().iter().filter(|volume| is_within(&folder.path, &volume.path));
        if let Some(volume) =
            covering.max_by_key(|volume| volume.path.len()).filter(|volume| !exists(view, spec, volume))
        {
            return Err(Refusal::Conflict(format!(
                "{:?} gets a volume now, but the running replica has files there, which this change would delete. {}. \
                 To drop them, run `bellows rm {}` first",
                folder.path,
                saving_advice(spec, volume),
                with_tenant_flag(&spec.tenant, &spec.name),
            )));
        }
    }
    Ok(())
}

/// Refuses to end a single replica that has no volume for its data. Docker would keep the files.
pub fn check_unsaved_files(view: &ClusterView<'_>, app: &App, image: &ImageFacts) -> Result<(), Refusal> {
    let spec = &app.serving().spec;
    let is_single = spec.scale == Scale::Fixed { replicas: 1 } && !app.runs.stays_stopped();
    let Some(folder) = unmounted(spec, image).find(|folder| is_single && has_unsaved_files(view, app, folder)) else {
        return Ok(());
    };
    let name = with_tenant_flag(&spec.tenant, &spec.name);
    Err(Refusal::Conflict(format!(
        "app {} keeps data in {:?}, which has no volume, and this would delete its files. `bellows diff -f FILE` \
         with its Compose file says how to keep them; to drop them, run `bellows scale {name} 0` first",
        spec.name, folder.path,
    )))
}

fn exists(view: &ClusterView<'_>, spec: &AppSpec, volume: &VolumeMount) -> bool {
    view.model.volumes.contains_key(&object_key(&spec.tenant, &volume.name))
}

fn has_unsaved_files(view: &ClusterView<'_>, app: &App, folder: &DataFolder) -> bool {
    let is_mounted = app.serving().spec.template.main.mounts.covers(&folder.path);
    !folder.is_empty && !is_mounted && (view.may_miss_replicas() || view.replicas_of(app.id).next().is_some())
}

fn saving_advice(spec: &AppSpec, volume: &VolumeMount) -> String {
    format!(
        "To keep the files, stop the service's clients, let it write all its data to disk, run \
         `bellows volume fill {} {}:{}`, and apply again; what it writes after that copy is lost",
        with_tenant_flag(&spec.tenant, &volume.name),
        spec.name,
        shell_word(&volume.path),
    )
}
