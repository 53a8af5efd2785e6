//! The top level of an app file.

use std::collections::BTreeSet;

use bellows_proto::types::AppSpec;
use bellows_types::app::bounds;
use serde_json::json;

use super::DeclaredApp;
use super::block::{Field, Problems};
use super::block_format::BlockFormat;
use super::collections::{MAX_ITEMS, VARIABLES, words};
use super::image_build::{self, ImageBuild};
use super::scalars::{NOT_BLANK, duration, name, non_empty_text};
use super::value_format::ValueFormat;
use super::yaml::{Position, YamlNode};
use super::{canary, container, health, jobs, mounts, placement, policy, ports, print, resources, security, traffic};

const DESCRIPTION: &str =
    "A Bellows app. It has at most 256 KiB, each list and mapping at most 1,024 elements, an app file at most 4 MiB";

/// Fields that are missing here are printed at the position at which they are added.
const PRINT_ORDER: [&str; 3] = [
    "name tenant project kind labels image build command args env schedule retries deadline replicas policy resources",
    container::PRINT_ORDER,
    "security ports all_ports aliases routes concurrency hold slow_start sticky allow egress files secrets volumes \
    image_volumes assumed_shared host_folders tmpfs disposable health like_docker logs prometheus constraints spread max_per_node \
    priority disruption_budget stop_signal stop_grace drain_deadline depends_on before_release strategy min_ready \
    canary stop_on_errors rollback_after when_cut_off",
];

/// Returns the names of an app's fields, in the order in which they are printed.
pub fn field_names() -> impl Iterator<Item = &'static str> {
    PRINT_ORDER.into_iter().flat_map(str::split_whitespace)
}

thread_local! {
    /// The format of one document.
    pub static FORMAT: ValueFormat<DeclaredApp> = format();
}

/// Reads the apps of all documents. Returns apps even if they have problems; the caller discards them then.
pub fn apps(documents: &[YamlNode], tenant: &str, problems: &mut Problems<'_>) -> Vec<DeclaredApp> {
    if documents.is_empty() {
        problems.add(Position { line: 1, column: 1 }, "", "this file has no app");
    }
    let (mut apps, mut names) = (Vec::new(), BTreeSet::new());
    for node in documents {
        let field = Field { node, path: String::new() };
        let Some(DeclaredApp { mut spec, mut build, large_files }) =
            FORMAT.with(|format| format.read(&field, problems))
        else {
            continue;
        };
        if spec.tenant.is_empty() {
            tenant.clone_into(&mut spec.tenant);
        }
        if !names.insert((spec.tenant.clone(), spec.name.clone())) {
            problems.add(node.position, "name", format!("app \"{}\" is defined twice in this file", spec.name));
        }
        if build.is_some() && problems.is_received {
            problems.add(
                node.position,
                "build",
                "`build` needs the files of your machine; name an `image`, or use `bellows apply`",
            );
        } else if let Some(build) = &mut build {
            build.resolve_paths(problems.folder());
            if spec.image.is_empty() {
                spec.image = ImageBuild::default_image(&spec.tenant, &spec.name);
            }
        }
        apps.push(DeclaredApp { spec, build, large_files });
    }
    apps
}

/// The fields about traffic depend on `ports` and `policy`, so they are added after them.
fn format() -> ValueFormat<DeclaredApp> {
    let mut app = BlockFormat::new("the fields of an app, for example `name: web`");
    add_program_fields(&mut app);
    ports::add_fields(&mut app);
    add_time_fields(&mut app);
    placement::add_fields(&mut app);
    health::add_fields(&mut app);
    container::add_fields(&mut app);
    mounts::add_fields(&mut app);
    app.field("labels", VARIABLES.sorted(), |app| &mut app.labels).describe("Labels for `--selector`");
    resources::add_fields(&mut app);
    policy::add_fields(&mut app);
    traffic::add_fields(&mut app);
    security::add_fields(&mut app);
    super::docker::add_fields(&mut app);
    super::observability::add_fields(&mut app);
    jobs::add_fields(&mut app);
    let mut app = app.inside(|declared: &mut DeclaredApp| &mut declared.spec);
    image_build::add_fields(&mut app);
    super::files::add_field(&mut app);
    app.print_style(print::DOCUMENT);
    app.print_order(|_| field_names().collect());
    app.build()
        .with_schema(json!({ "title": "App", "description": DESCRIPTION }))
        .with_schema(policy::app_schema_rules())
        .with_schema(jobs::app_schema_rules())
        .with_schema(image_build::app_schema_rules())
}

fn add_program_fields(app: &mut BlockFormat<AppSpec>) {
    const WORDS: &str = "a list of words, for example [sleep, \"60\"]";
    app.field("name", name(), |app| &mut app.name)
        .required_or("web", String::new())
        .describe("Name of the app, unique within the tenant");
    app.field("tenant", name(), |app| &mut app.tenant)
        .default(String::new())
        .describe("Tenant that owns the app [default: the value of --tenant]");
    app.field("project", super::scalars::project_name(), |app| &mut app.project)
        .describe("Group of apps within the tenant that have their own `aliases`");
    app.dependent_field("image", image, |app| &mut app.image)
        .describe("Image in a registry, or name or digest of one that was loaded with `bellows image load`. Required without `build`");
    app.rule(|_, block, problems| {
        if !block.has("build") {
            block.report_if_missing("image", "web:1.2", problems);
        }
    });
    app.field("command", words(WORDS), |app| &mut app.command).describe("Replaces the image's entrypoint");
    app.field("args", words(WORDS), |app| &mut app.args).describe("Replaces the image's default arguments");
    app.field("env", VARIABLES.sorted().with_schema(json!({ "maxProperties": MAX_ITEMS })), |app| &mut app.env)
        .describe("Environment variables, in addition to the image's; each has less than 128 KiB with its name");
}

/// Prints what the controller has added to the app as comments after the image.
fn image(app: &AppSpec) -> ValueFormat<String> {
    let comments = match app.restarts {
        0 => format!("# {}", app.image_digest),
        restarts => format!("# {}\n# restarts: {restarts}", app.image_digest),
    };
    non_empty_text(NOT_BLANK).map_printed(move |_, image| format!("{image} {comments}"))
}

fn add_time_fields(app: &mut BlockFormat<AppSpec>) {
    // The default is that of Docker.
    app.field("stop_grace", duration(bounds::STOP_GRACE_MS, "10s"), |app| &mut app.stop_grace_ms)
        .default(10_000)
        .describe("Time between SIGTERM and SIGKILL [default: {}]");
    app.field("drain_deadline", duration(bounds::DRAIN_DEADLINE_MS, "2m"), |app| &mut app.drain_deadline_ms)
        .default(120_000)
        .describe("How long a replica may finish its requests or jobs before it is stopped [default: {}; 1h for an app with `metrics` and without `routes`]");
    app.field("min_ready", duration(bounds::MIN_READY_MS, "5s").optional(), |app| &mut app.min_ready_ms)
        .describe("How long a replica of a new revision must stay ready before the others are replaced [default: 5s]");
    app.field("rollback_after", duration(bounds::ROLLBACK_AFTER_MS, "5m").optional(), |app| &mut app.rollback_after_ms)
        .describe("A new revision that does not work within this time is rolled back [default: never]");
    canary::add_fields(app);
}
