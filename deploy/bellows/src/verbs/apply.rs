//! `bellows apply`.

use std::path::PathBuf;
use std::time::Instant;

use bellows_proto::operator::{ApplyRequest, ListNodesRequest};
use bellows_proto::types::{AppSpec, app_spec};
use clap::Args;

use crate::appfile;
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
  bellows apply -f web.yaml --pull           release what the image's tag means now
  cat web.yaml | bellows apply -f -
  bellows apply -f web.yaml --expect 7       only if the app is still at generation 7; 0: only if it does not exist

JSON: a list of {id, app, tenant, generation, changed, image_digest, dry_run}, with --wait also wanted, ready, waited_ms, with --dry-run diff, and notice for warnings";

/// Create or update apps from YAML files
///
/// All files are validated before anything is sent. Then the apps are applied one after the other. Applying an unchanged file
/// changes nothing.
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ApplyArgs {
    /// YAML file with one app for each document; `-` reads standard input
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,

    #[command(flatten)]
    waiting: waiting::WaitFlags,

    /// Validate the files, also on the controller, and only show what would change
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,

    /// Ask the registry again what each tag means. Without it, an app keeps the image that it has
    #[arg(long)]
    pull: bool,

    /// Fail if the app is at another generation (0: if it exists). Only for a single app
    #[arg(long, value_name = "GENERATION")]
    expect: Option<u64>,
}

pub async fn run(arguments: ApplyArgs, globals: &Globals) -> Result<(), Failure> {
    let specs = read(&arguments, globals)?;
    let mut connection = Connection::open(globals)?;
    arguments.waiting.limit(&mut connection);
    let mut changes = Vec::new();
    for spec in &specs {
        let change = apply(&mut connection, spec, &arguments, globals).await?;
        if !globals.json() {
            output::line(&text(&change, spec))?;
            output::bytes(change.diff.as_deref().unwrap_or_default().as_bytes())?;
        }
        changes.push(change);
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
    /// YAML file with one app for each document; `-` reads standard input
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Exit with 1 if there are differences
    #[arg(long)]
    exit_code: bool,
}

pub async fn diff(DiffArgs { files, exit_code }: DiffArgs, globals: &Globals) -> Result<(), Failure> {
    let arguments = ApplyArgs {
        files,
        waiting: waiting::WaitFlags { wait: false, timeout: 0 },
        dry_run: true,
        pull: false,
        expect: None,
    };
    let (specs, mut connection, mut changes) = (read(&arguments, globals)?, Connection::open(globals)?, Vec::new());
    for spec in &specs {
        changes.push(apply(&mut connection, spec, &arguments, globals).await?);
    }
    let text: String = changes.iter().filter_map(|change| change.diff.as_deref()).collect();
    if globals.json() {
        output::json(&changes)?
    } else {
        output::bytes(text.as_bytes())?
    }
    if exit_code && changes.iter().any(|change| change.changed) { Err(Failure::of_program(1)) } else { Ok(()) }
}

/// Fails if no node can ever run one of the apps.
async fn check_nodes(connection: &mut Connection, specs: &[AppSpec]) -> Result<(), Failure> {
    let nodes = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await?.nodes;
    match specs.iter().find_map(|spec| Some((&spec.name, no_fitting_node(spec, &nodes)?))) {
        Some((name, reason)) => Err(Failure::failed(format!("no node can ever run app \"{name}\": {reason}"))
            .hint("change `resources` or `constraints`, or add a node")),
        None => Ok(()),
    }
}

fn read(arguments: &ApplyArgs, globals: &Globals) -> Result<Vec<AppSpec>, Failure> {
    let mut specs = Vec::new();
    for file in &arguments.files {
        specs.extend(appfile::load(file, &globals.tenant)?);
    }
    if arguments.expect.is_some() && specs.len() != 1 {
        return Err(Failure::usage(format!("--expect works with one app, but the files have {}", specs.len()))
            .hint("put the app into a file of its own"));
    }
    Ok(specs)
}

async fn apply(
    connection: &mut Connection,
    spec: &AppSpec,
    arguments: &ApplyArgs,
    globals: &Globals,
) -> Result<views::ChangeView, Failure> {
    let started = Instant::now();
    let request = ApplyRequest {
        spec: Some(spec.clone()),
        idempotency_key: connection::idempotency_key(),
        expected_generation: arguments.expect,
        dry_run: arguments.dry_run,
        pull: arguments.pull,
    };
    let response = connection.call(async |client| client.apply(request.clone()).await).await?;
    if !response.notice.is_empty() && !globals.json() {
        eprintln!("note: {}: {}", spec.name, response.notice);
    }
    let has_check = spec.health.as_ref().is_some_and(|health| health.startup.is_some() || health.readiness.is_some());
    let confirm = response.changed && spec.ports.is_empty() && !has_check;
    let target = WaitTarget { tenant: &spec.tenant, app: &spec.name, generation: response.generation, confirm };
    let waited = match arguments.waiting.wait {
        true => Some(waiting::until_settled(connection, &target, &arguments.waiting, globals, started).await?),
        false => None,
    };
    let diff = match &response.spec {
        Some(completed) => Some(super::revisions::difference(connection, completed, response.generation > 0).await?),
        None => None,
    };
    let changed = response.changed || diff.as_ref().is_some_and(|diff| !diff.is_empty());
    Ok(views::ChangeView {
        dry_run: arguments.dry_run,
        waited,
        diff,
        changed,
        ..views::change(response, &spec.tenant, &spec.name)
    })
}

fn text(change: &views::ChangeView, spec: &AppSpec) -> String {
    let replicas = match &spec.scale {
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
    let ready = change.waited.map(|waited| waiting::ready_text(&waited)).unwrap_or_default();
    format!("{} {action}: {replicas} of {}, generation {}{ready}", change.app, spec.image, change.generation)
}
