//! Makes an app document from each service.

use super::draft::{AppDraft, ProjectObjects};
use super::findings::ComposeFindings;
use super::project::ProjectModel;
use super::tree::{ComposeResult, Tree};
use super::{
    build, differences, elastic, extension, keys, lifecycle, like_docker, mounts, network, process, resources, secrets,
};

/// `x-bellows` changes what the steps before it have made. The steps after it set defaults that depend on it.
const STEPS: [fn(&mut AppDraft<'_>) -> ComposeResult; 21] = [
    keys::check,
    add_name,
    build::add_image,
    process::add_command,
    process::add_variables,
    process::add_options,
    resources::add_limits,
    resources::add_placement,
    network::add_names,
    network::add_ports,
    mounts::add_all,
    secrets::add_all,
    lifecycle::add_health_check,
    lifecycle::add_dependencies,
    lifecycle::add_kind,
    extension::apply,
    resources::add_defaults,
    lifecycle::add_default_drain_deadline,
    network::add_own_names,
    mounts::add_image_volumes,
    like_docker::add_rules,
];

pub fn translate_all(
    project: &ProjectModel<'_>,
    objects: &mut ProjectObjects,
    findings: &mut ComposeFindings,
) -> Vec<Tree> {
    keys::check_declarations(project.model, findings);
    differences::note_all(project, findings);
    network::note_separate_networks(project, findings);
    let mut apps: Vec<Tree> =
        project.active.iter().map(|service| translate(AppDraft::new(project, service, objects, findings))).collect();
    findings.record(lifecycle::check_cycles(&apps));
    // Services of other profiles may be running, so their volumes count. Their problems matter only when they are selected.
    let inactive = project.inactive.iter().map(|service| {
        let mut own = ProjectObjects::default();
        let app = translate(AppDraft::new(project, service, &mut own, &mut ComposeFindings::default()));
        objects.external_volumes.append(&mut own.external_volumes);
        app
    });
    let inactive: Vec<Tree> = inactive.collect();
    mounts::keep_with_node_folders(&mut apps, &inactive, &project.scoped_name("node-folders"), findings);
    mounts::note_unused_sizes(project, apps.iter().chain(&inactive), findings);
    mounts::share_volumes(&mut apps, &inactive, findings);
    elastic::complete_all(&mut apps, &project.options.working_folder, findings);
    apps
}

fn translate(mut draft: AppDraft<'_>) -> Tree {
    if draft.findings.record(draft.service.map()).is_some() {
        for step in STEPS {
            let result = step(&mut draft);
            draft.findings.record(result);
        }
    }
    draft.app
}

fn add_name(draft: &mut AppDraft<'_>) -> ComposeResult {
    let name = draft.project.app_name(draft.name);
    draft.app.set_default("name", &*name);
    draft.app.set_default("project", draft.project.stored_name());
    draft.objects.claim(&format!("app name {name}"), draft.name, draft.service)
}
