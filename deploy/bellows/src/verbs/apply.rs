//! `bellows apply`.

use std::path::PathBuf;
use std::time::Instant;

use bellows_appfile::DeclaredApp;
use bellows_proto::operator::{AppChanged, AppToApply, ApplyAppsRequest, ListNodesRequest};
use bellows_proto::operator::{ApplyAppsResponse, ImageToBuild, ListPoolsRequest, Node, PrunedApp};
use bellows_proto::types::{AppSpec, Mounts, OnConflict, OnNewImage, VolumeMount, app_spec};
use clap::{Args, ValueEnum};

use super::apply_project;
use crate::appfile::{self, ComposeFlags, ProjectExtras};
use crate::builds::apps::{AppBuildOptions, ApplyMode, AppsWithImages, BuildFlags, provide_images};
use crate::connection::{self, Connection};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::node_fit::no_fitting_node;
use crate::output::{self, views};
use crate::waiting::{self, WaitTarget};

const AFTER: &str = "\
A complete app file (`bellows schema` describes every field):
  name: web
  image: web:1.2
  policy: {min: 1, max: 20, idle_grace: 30s, cpu: {target: 60%}}    # or: replicas: 3
  resources: {cpu: 250m, memory: 64Mi}
  ports: [8080]

Examples:
  bellows apply -f web.yaml --wait
  bellows apply -f web.yaml --dry-run        validate, and show the change
  bellows apply -f web.yaml --pull           roll out the image that the tag points to now
  bellows apply -f shop/ --prune             all files of a folder, and remove what has left the project
  bellows apply -f web.yaml --build          build the images of apps that have `build` first
  cat web.yaml | bellows apply -f -
  bellows apply -f web.yaml --expect 7       only if the app is still at generation 7; 0: only if it does not exist

JSON: a list of {id, app, tenant, generation, changed, image_digest, dry_run}, with --wait also wanted, ready, waited_ms, with --dry-run diff, with --prune removed, and notice for warnings";

/// Create or update apps from app files or Compose files
///
/// All apps of all files are applied together, or none is. Applying an unchanged file changes nothing. With --wait, the command fails
/// when a rollout is rolled back, or when a job or `before_release` fails.
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ApplyArgs {
    /// App file, Compose file, or a folder with either; `-` reads standard input
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    compose: ComposeFlags,

    #[command(flatten)]
    waiting: waiting::WaitFlags,

    /// Run the same checks, also on the controller, and only show what would change
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,

    /// Ask the registry again what each tag means. Without it, an app keeps the image that it has
    #[arg(long)]
    pull: bool,

    #[command(flatten)]
    builds: BuildFlags,

    /// Also remove the apps of the same project that the files do not declare. Volumes and secrets stay
    #[arg(long)]
    prune: bool,

    /// If a mounted folder changes a file that its service has written too: which version to use. Without it, the rollout stops
    #[arg(long, value_name = "CHOICE")]
    on_conflict: Option<ConflictChoice>,

    /// Fail if the app is at another generation (0: if it exists). Only for a single app
    #[arg(long, value_name = "GENERATION")]
    expect: Option<u64>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum ConflictChoice {
    /// Keep the version in the volume
    Keep,
    /// Take the folder's version, and keep the service's under another name
    Replace,
}

impl ConflictChoice {
    fn set_in(self, Mounts { volumes, files, .. }: &mut Mounts) {
        let has_source = |volume: &&mut VolumeMount| {
            volume.on_new_image() == OnNewImage::Update || files.iter().any(|file| file.path == volume.path)
        };
        let choice = match self {
            Self::Keep => OnConflict::Keep,
            Self::Replace => OnConflict::Replace,
        };
        volumes.iter_mut().filter(has_source).for_each(|volume| volume.set_on_conflict(choice));
    }
}

impl ApplyArgs {
    fn build_options(&self, mode: ApplyMode) -> AppBuildOptions {
        AppBuildOptions { flags: self.builds, mode, pull: self.pull }
    }
}

pub async fn run(arguments: ApplyArgs, globals: &Globals) -> Result<(), Failure> {
    let (apps, extras) = read(&arguments, globals)?;
    let mut connection = Connection::open(globals)?;
    arguments.waiting.limit(&mut connection);
    let mode = if arguments.dry_run { ApplyMode::DryRun } else { ApplyMode::Apply };
    let AppsWithImages { specs, builds } =
        provide_images(apps, arguments.build_options(mode), &mut connection, globals).await?;
    let changes = apply(&mut connection, &specs, builds, &extras, &arguments, globals).await?;
    for (index, change) in changes.iter().enumerate().filter(|_| !globals.json()) {
        output::line(&specs.get(index).map_or_else(|| removal_text(change), |spec| text(change, spec)))?;
        output::text(change.diff.as_deref().unwrap_or_default())?;
    }
    if arguments.dry_run {
        check_nodes(&mut connection, &specs).await?;
    }
    if globals.json() { output::json(&changes) } else { Ok(()) }
}

/// Show what applying files would change
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  bellows diff -f web.yaml\n\nJSON: as `bellows apply --dry-run`")]
pub struct DiffArgs {
    /// App file, Compose file, or a folder with either; `-` reads standard input
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    compose: ComposeFlags,
    /// Exit with 1 if there are differences
    #[arg(long)]
    exit_code: bool,
    /// Also show what `apply --prune` would remove
    #[arg(long)]
    prune: bool,
}

pub async fn diff(DiffArgs { files, compose, exit_code, prune }: DiffArgs, globals: &Globals) -> Result<(), Failure> {
    let arguments = ApplyArgs {
        files,
        compose,
        waiting: waiting::WaitFlags { wait: false, timeout: 0 },
        dry_run: true,
        pull: false,
        builds: BuildFlags::default(),
        prune,
        on_conflict: None,
        expect: None,
    };
    let (apps, extras) = read(&arguments, globals)?;
    let mut connection = Connection::open(globals)?;
    let AppsWithImages { specs, builds } =
        provide_images(apps, arguments.build_options(ApplyMode::Diff), &mut connection, globals).await?;
    let changes = apply(&mut connection, &specs, builds, &extras, &arguments, globals).await?;
    let text: String = changes.iter().filter_map(|change| change.diff.as_deref()).collect();
    if globals.json() {
        output::json(&changes)?
    } else {
        output::text(&text)?
    }
    if exit_code && changes.iter().any(|change| change.changed) { Err(Failure::of_program(1)) } else { Ok(()) }
}

/// Fails if no node, and no server of a pool, can ever run one of the apps.
async fn check_nodes(connection: &mut Connection, specs: &[AppSpec]) -> Result<(), Failure> {
    // Only a credential for the whole cluster may see the nodes.
    if connection.credential().tenant.is_some() {
        return Ok(());
    }
    let mut nodes = match connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await {
        Err(failure) if failure.is_denied => return Ok(()),
        answer => answer?.nodes,
    };
    if specs.iter().any(|spec| no_fitting_node(spec, &nodes).is_some()) {
        let pools = connection.call(async |client| client.list_pools(ListPoolsRequest {}).await).await?.pools;
        nodes.extend(pools.into_iter().filter(|pool| pool.max > 0).map(|pool| Node {
            capacity: pool.size,
            labels: pool.labels,
            ..Node::default()
        }));
    }
    match specs.iter().find_map(|spec| Some((&spec.name, no_fitting_node(spec, &nodes)?))) {
        Some((name, reason)) => Err(Failure::failed(format!("no node can ever run app \"{name}\": {reason}"))
            .hint("change `resources` or `constraints`, or add a node")),
        None => Ok(()),
    }
}

fn read(arguments: &ApplyArgs, globals: &Globals) -> Result<(Vec<DeclaredApp>, ProjectExtras), Failure> {
    let (mut apps, extras) = appfile::load_all(&arguments.files, &arguments.compose, globals)?;
    if arguments.expect.is_some() && apps.len() != 1 {
        return Err(Failure::usage(format!("--expect works with one app, but the files have {}", apps.len()))
            .hint("put the app into a file of its own"));
    }
    if let Some(choice) = arguments.on_conflict {
        apps.iter_mut().flat_map(|app| &mut app.spec.mounts).for_each(|mounts| choice.set_in(mounts));
    }
    Ok((apps, extras))
}

async fn apply(
    connection: &mut Connection,
    specs: &[AppSpec],
    builds: Vec<ImageToBuild>,
    extras: &ProjectExtras,
    arguments: &ApplyArgs,
    globals: &Globals,
) -> Result<Vec<views::ChangeView>, Failure> {
    let started = Instant::now();
    let apps = specs.iter().map(|spec| AppToApply { spec: Some(spec.clone()), expected_generation: arguments.expect });
    let request = ApplyAppsRequest {
        apps: apps.collect(),
        idempotency_key: connection::idempotency_key(),
        dry_run: arguments.dry_run,
        pull: arguments.pull,
        prune: arguments.prune,
        keep: extras.inactive_apps.clone(),
        external_volumes: extras.external_volumes.clone(),
        builds,
        ..Default::default()
    };
    let request = apply_project::with_secrets(connection, request, extras, globals).await?;
    let answer = connection.call(async |client| client.apply_apps(request.clone()).await).await;
    let explain = |failure| if request.secrets.is_empty() { failure } else { apply_project::explain_denial(failure) };
    let ApplyAppsResponse { apps: responses, pruned, secrets } = answer.map_err(explain)?;
    let mut changes = Vec::new();
    for (spec, response) in specs.iter().zip(&responses) {
        if !response.notice.is_empty() && !globals.json() {
            output::message!("note: {}: {}", spec.name, response.notice);
        }
        let diff = match &response.spec {
            Some(completed) => {
                Some(super::revisions::difference(connection, completed, response.generation > 0).await?)
            }
            None => arguments.dry_run.then(String::new),
        };
        let changed = response.changed || diff.as_ref().is_some_and(|diff| !diff.is_empty());
        let change = views::change(response.clone(), &spec.tenant, &spec.name);
        changes.push(views::ChangeView { dry_run: arguments.dry_run, diff, changed, ..change });
    }
    apply_project::report_secrets(&mut changes, specs, &secrets, globals);
    apply_project::add_notes(&mut changes, extras);
    changes.extend(pruned.iter().filter_map(|app| views::removal(app, arguments.dry_run)));
    if arguments.waiting.wait {
        let targets: Vec<_> = specs
            .iter()
            .zip(&responses)
            .map(|(spec, response)| wait_target(spec, response))
            .chain(pruned.iter().filter_map(removal_target))
            .collect();
        let results = waiting::until_all_settled(connection, &targets, &arguments.waiting, globals, started).await?;
        changes.iter_mut().zip(results).for_each(|(change, waited)| change.waited = Some(waited));
    }
    Ok(changes)
}

fn removal_target(app: &PrunedApp) -> Option<WaitTarget<'_>> {
    let AppSpec { tenant, name, .. } = app.spec.as_ref()?;
    Some(WaitTarget { tenant, app: name, generation: app.generation, removed_id: Some(app.id), ..Default::default() })
}

fn removal_text(change: &views::ChangeView) -> String {
    format!("{} {}", change.app, if change.dry_run { "would be removed" } else { "removed" })
}

fn wait_target<'a>(spec: &'a AppSpec, response: &AppChanged) -> WaitTarget<'a> {
    let has_check = spec.health.as_ref().is_some_and(|health| health.startup.is_some() || health.readiness.is_some());
    let confirm = response.changed && spec.ports.is_empty() && !has_check;
    WaitTarget {
        tenant: &spec.tenant,
        app: &spec.name,
        generation: response.generation,
        revision: response.revision,
        confirm,
        removed_id: None,
    }
}

fn text(change: &views::ChangeView, spec: &AppSpec) -> String {
    let is_job = matches!(spec.kind, Some(app_spec::Kind::Job(_)));
    let kept = change.replicas.map(app_spec::Scale::Replicas);
    let replicas = match kept.as_ref().or(spec.scale.as_ref()) {
        _ if is_job => "a job".to_owned(),
        Some(app_spec::Scale::Elastic(elastic)) => format!("{} to {} replicas", elastic.min, elastic.max),
        Some(app_spec::Scale::Replicas(1)) => "1 replica".to_owned(),
        Some(app_spec::Scale::Replicas(count)) => format!("{count} replicas"),
        None => "replicas".to_owned(),
    };
    let action = match (change.dry_run, change.changed) {
        (true, true) => "would be applied",
        (_, false) => "unchanged",
        (false, true) => "applied",
    };
    let ready = match (change.waited, &spec.kind) {
        (Some(_), Some(app_spec::Kind::Job(job))) => {
            if job.schedule.is_some() { "; scheduled" } else { "; completed" }.to_owned()
        }
        (waited, _) => waited.map(|waited| waiting::ready_text(&waited)).unwrap_or_default(),
    };
    format!("{} {action}: {replicas} of {}, generation {}{ready}", change.app, spec.image, change.generation)
}
