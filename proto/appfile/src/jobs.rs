//! `kind` with the fields of jobs, and `depends_on`, `before_release` and `strategy`.

use bellows_proto::types::app_spec::{Kind, Scale};
use bellows_proto::types::job_schedule::Overlap;
use bellows_proto::types::{AppSpec, BeforeRelease, Job, JobSchedule, Mounts, RunLimits};
use bellows_types::app::bounds;
use bellows_types::app::cron::CronExpression;
use bellows_types::app::jobs::MAX_DEPENDENCIES;
use bellows_types::app::schedule::find_time_zone;
use serde_json::{Value, json};

use super::block::{Block, Problems};
use super::block_format::BlockFormat;
use super::collections::{short_list, words};
use super::scalars::{NOT_BLANK, duration, integer, keyword, name, non_empty_text};
use super::schema::each_required;
use super::value_format::ValueFormat;
use super::yaml::YamlValue;

const ONLY_FOR_JOBS: [&str; 3] = ["schedule", "retries", "deadline"];
pub const ONLY_FOR_SERVICES: [&str; 25] = [
    "replicas",
    "policy",
    "ports",
    "all_ports",
    "aliases",
    "routes",
    "concurrency",
    "hold",
    "slow_start",
    "sticky",
    "allow",
    "health",
    "like_docker",
    "image_volumes",
    "assumed_shared",
    "prometheus",
    "spread",
    "max_per_node",
    "disruption_budget",
    "min_ready",
    "canary",
    "stop_on_errors",
    "rollback_after",
    "before_release",
    "strategy",
];
const DEFAULT_TIME_ZONE: &str = "UTC";

pub fn add_fields(app: &mut BlockFormat<AppSpec>) {
    let set_kind = |app: &mut AppSpec, is_job: bool| app.kind = is_job.then(|| Kind::Job(Job::default()));
    app.mapped_field("kind", keyword(&[("service", false), ("job", true)]), |app| job(app).map(|_| true), set_kind)
        .describe("A service is restarted when it exits; a job runs to completion [default: service]");
    let set_schedule = |app: &mut AppSpec, schedule| {
        if let Some(job) = job_mut(app) {
            job.schedule = Some(schedule);
        }
    };
    app.mapped_field("schedule", schedule(), |app| job(app)?.schedule.clone(), set_schedule)
        .describe("When a job runs [default: once when it is applied, and when its program changes]");
    add_limits(app, |app| job(app)?.limits, |app| Some(&mut job_mut(app)?.limits));
    let dependencies = short_list("a list of apps, for example [db]", name(), MAX_DEPENDENCIES);
    app.field("depends_on", dependencies, |app| &mut app.depends_on)
        .describe("A new revision waits until these services are ready, and these jobs have completed");
    app.field("before_release", before_release().optional(), |app| &mut app.before_release)
        .describe("Program that must succeed once before a new revision starts, such as a migration");
    let strategy = |app: &AppSpec| (app.recreate || is_only_writer(app)).then_some(app.recreate);
    app.mapped_field("strategy", keyword(&[("rolling", false), ("recreate", true)]), strategy, |app, value| app.recreate = value)
        .describe("With `recreate`, all old replicas are stopped before a new revision starts [default: rolling, but recreate for one replica that writes to a shared volume or a node's folder]");
    app.rule(|app, block, _| app.recreate |= !block.has("strategy") && !block.has("canary") && is_only_writer(app));
    app.rule(check_kind);
}

/// Returns the keywords with which the app's schema says what [`check_kind`] checks.
pub fn app_schema_rules() -> Value {
    json!({ "allOf": [{
        "if": { "required": ["kind"], "properties": { "kind": { "const": "job" } } },
        "then": { "not": { "anyOf": each_required(&ONLY_FOR_SERVICES) } },
        "else": { "not": { "anyOf": each_required(&ONLY_FOR_JOBS) } },
    }] })
}

fn check_kind(app: &mut AppSpec, block: &Block<'_>, problems: &mut Problems<'_>) {
    let (fields, message) = match job(app) {
        Some(_) => (&ONLY_FOR_SERVICES[..], "is not for jobs; remove it, or remove `kind: job`"),
        None => (&ONLY_FOR_JOBS[..], "is only for jobs; remove it, or add `kind: job`"),
    };
    for field in fields.iter().filter(|field| block.has(field)) {
        problems.add(block.position_of(field), field, message);
    }
    if job(app).is_some() {
        app.scale = Some(Scale::Replicas(0));
    }
}

/// Returns whether a single replica writes to a shared volume or a node's folder. A volume may be shared only for the
/// sake of a reader, and a second database server would damage it.
fn is_only_writer(app: &AppSpec) -> bool {
    let most = match &app.scale {
        Some(Scale::Elastic(policy)) => policy.max,
        Some(Scale::Replicas(count)) => *count,
        None => 1,
    };
    let writes = |mounts: &Mounts| {
        mounts.volumes.iter().any(|volume| volume.shared && !volume.read_only)
            || mounts.host_folders.iter().any(|folder| folder.writable)
    };
    job(app).is_none() && most <= 1 && app.mounts.as_ref().is_some_and(writes)
}

fn job(app: &AppSpec) -> Option<&Job> {
    if let Some(Kind::Job(job)) = &app.kind { Some(job) } else { None }
}

fn job_mut(app: &mut AppSpec) -> Option<&mut Job> {
    if let Some(Kind::Job(job)) = &mut app.kind { Some(job) } else { None }
}

fn add_limits<T: Clone + Default + 'static>(
    block: &mut BlockFormat<T>,
    get: fn(&T) -> Option<RunLimits>,
    place: fn(&mut T) -> Option<&mut Option<RunLimits>>,
) {
    let set_retries = move |parsed: &mut T, retries: u32| {
        if let Some(limits) = place(parsed).filter(|_| retries > 0) {
            limits.get_or_insert_default().retries = retries;
        }
    };
    block
        .mapped_field("retries", integer(bounds::RETRIES, "3"), move |parsed| Some(get(parsed)?.retries), set_retries)
        .omit_zero()
        .describe("Further attempts of a run that has failed [default: 0]");
    let set_deadline = move |parsed: &mut T, deadline| {
        if let Some(limits) = place(parsed) {
            limits.get_or_insert_default().deadline_ms = Some(deadline);
        }
    };
    block
        .mapped_field(
            "deadline",
            duration(bounds::RUN_DEADLINE_MS, "1h"),
            move |parsed| get(parsed)?.deadline_ms,
            set_deadline,
        )
        .describe("A run is stopped this long after its first start [default: never]");
}

fn schedule() -> ValueFormat<JobSchedule> {
    let cron = || non_empty_text(NOT_BLANK).parsed_by(CronExpression::parse);
    let overlaps = [("skip", Overlap::Skip), ("allow", Overlap::Allow), ("replace", Overlap::Replace)];
    let mut block = BlockFormat::<JobSchedule>::new("a cron expression or fields");
    block
        .field("cron", cron(), |schedule| &mut schedule.cron)
        .required("\"0 3 * * *\"")
        .describe("Minute, hour, day of month, month, day of week");
    block
        .field("time_zone", non_empty_text(NOT_BLANK).parsed_by(find_time_zone), |schedule| &mut schedule.time_zone)
        .default(DEFAULT_TIME_ZONE.to_owned())
        .describe("For example Europe/Berlin [default: {}]");
    block
        .field("overlap", keyword(&overlaps.map(|(name, rule)| (name, i32::from(rule)))), |schedule| {
            &mut schedule.overlap
        })
        .describe("What happens when a run is due while an earlier one has not finished [default: skip]");
    block
        .field("missed", keyword(&[("run_once", false), ("skip", true)]), |schedule| &mut schedule.skips_missed)
        .describe("What happens to runs that are more than a minute late, as after an outage [default: run_once]");
    let short = cron().convert(
        |cron| JobSchedule { cron, time_zone: DEFAULT_TIME_ZONE.to_owned(), ..JobSchedule::default() },
        |schedule| schedule.cron.clone(),
    );
    block.build().named("JobSchedule", "When a job runs").or_short(|value| !matches!(value, YamlValue::Map(_)), short)
}

fn before_release() -> ValueFormat<BeforeRelease> {
    const PROGRAM: [&str; 2] = ["command", "args"];
    const WORDS: &str = "a list of words, for example [python, manage.py, migrate]";
    let program = || {
        words(WORDS)
            .check(
                |words, field, problems| if words.is_empty() { field.expected(problems, WORDS) } else { Some(words) },
            )
            .with_schema(json!({ "minItems": 1 }))
    };
    let mut block = BlockFormat::<BeforeRelease>::new(WORDS);
    block
        .field("command", program(), |before| &mut before.command)
        .describe("Replaces the app's command and arguments");
    block.field("args", program(), |before| &mut before.args).describe("Replaces only the app's arguments");
    add_limits(&mut block, |before| before.limits, |before| Some(&mut before.limits));
    block.final_rule(|_, block, problems| match block.count(&PROGRAM) {
        0 => block.reject(problems, "needs `command` or `args`"),
        _ => Some(()),
    });
    let short = program()
        .convert(|command| BeforeRelease { command, ..BeforeRelease::default() }, |before| before.command.clone());
    block
        .build()
        .with_schema(json!({ "anyOf": each_required(&PROGRAM) }))
        .named("BeforeRelease", "A program that runs before a new revision starts")
        .or_short(|value| !matches!(value, YamlValue::Map(_)), short)
}
