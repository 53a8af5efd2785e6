//! `bellows sim replay`.

use std::path::{Path, PathBuf};

use bellows_replay::comparison::{self, ComparisonError, ScalerComparison};
use bellows_replay::measures::Lateness;
use bellows_replay::trace::{self, DurationUnit, LoadTrace, RowMeaning, TraceError, TraceOptions, WindowStart};
use bellows_replay::{page, summary};
use bellows_sim::chaos::ReplayedApp;
use bellows_types::{AppSpec, Millis};
use clap::Args;

use crate::failure::{Failure, Problem};
use crate::globals::Globals;
use crate::output::{self, Table};
use crate::{appfile, units};

const AFTER: &str = "\
Runs the code of controller and agents in virtual time, and needs no cluster and no root. Beside it, models of the documented rules of \
Kubernetes' HPA and of Knative get the same requests.

A trace is an access log of Bellows, of a proxy or of a cloud load balancer, a line for each request as CSV or JSON, or counts per \
interval as CSV. The format is detected, and gzip is unpacked. Each request takes as long as the trace says, unless you pass \
--service-time. One replay has at most 5 million requests and 7 days.

Examples:
  bellows logs web --access --timestamps --since 2h >access.log
  bellows sim replay -f web.yaml --trace access.log --start-time 5s
  bellows sim replay -f llm.yaml --trace requests.csv --start-time 20s --duration-column GeneratedTokens --duration-unit 50ms
  bellows sim replay -f web.yaml --trace counts.csv --start-time 5s --service-time 80ms --from 9h --duration 2h --html replay.html

JSON: {app, start_time_ms, service_time_ms, late_ms, late_rule, threads, trace: {format, requests, duration_ms, start_unix_ms, \
skipped_lines}, durations: {source, missing, p50_ms, max_ms}, \
results: [{autoscaler, late, failed, p50_ms, p95_ms, p99_ms, replica_ms, peak_replicas}], note}. autoscaler is bellows, hpa_model or \
knative_model. A percentile that falls on a failed request is null. With --service-time, durations is null. Without it, \
service_time_ms is the mean duration. late_rule is after or waited; with waited, late_ms applies to a request of the mean duration.";

/// The longest start and the longest request.
const MAX_APP_TIME: Millis = Millis(3_600_000);

/// Try an app's scaling policy on recorded load: late requests and replica-hours, beside models of HPA and Knative
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ReplayArgs {
    /// App file
    #[arg(long, short = 'f', value_name = "FILE")]
    file: PathBuf,
    /// The app to replay, if the file has several
    #[arg(long, value_name = "NAME")]
    app: Option<String>,
    /// Recorded load; - is standard input
    #[arg(long, value_name = "FILE")]
    trace: PathBuf,
    /// How long a replica takes to become ready
    #[arg(long, value_name = "DURATION", value_parser = app_time)]
    start_time: Millis,
    /// How long a replica works on every request [default: each request's duration in the trace]
    #[arg(long, value_name = "DURATION", value_parser = app_time)]
    service_time: Option<Millis>,
    /// A request that takes longer is late [default: twice --service-time; without it, the request's duration plus the larger of
    /// that duration and 500ms]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    late: Option<Millis>,
    /// Requests that one replica works on at once [default: concurrency.limit, else the policy's concurrency target]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    threads: Option<u32>,
    /// Also write a web page with plots
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    #[command(flatten)]
    reading: TraceArgs,
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Trace options")]
struct TraceArgs {
    /// Begin at this time, such as "2026-03-31 14:00", or this long after the trace's start, such as 2h
    #[arg(long, value_name = "TIME", value_parser = window_start)]
    from: Option<WindowStart>,
    /// Replay only this much of the trace
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    duration: Option<Millis>,
    /// Multiply the number of requests, for example by 0.1 or 3
    #[arg(long, value_name = "FACTOR", default_value = "1", value_parser = factor)]
    scale: f64,
    /// Decides when requests arrive within their interval or second
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// The column with the counts, by name or number; repeat it to add several [default: detected]
    #[arg(long, value_name = "NAME")]
    column: Vec<String>,
    /// What the rows of a table hold [default: detected]
    #[arg(long, value_enum, value_name = "KIND")]
    values: Option<ValueKind>,
    /// The time that one count covers [default: the usual distance between rows]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    interval: Option<Millis>,
    /// The column or JSON field with each request's duration [default: detected]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["column", "interval"])]
    duration_column: Option<String>,
    /// What 1 means in a duration: s, ms, us, ns, or a duration such as 50ms for a column of tokens [default: detected]
    #[arg(long, value_name = "UNIT")]
    duration_unit: Option<DurationUnit>,
    /// Skip and count invalid lines instead of stopping at the first
    #[arg(long)]
    skip_invalid: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ValueKind {
    /// The requests of each interval
    Counts,
    /// Requests per second
    Rates,
    /// The requests so far, as in a Prometheus counter
    Counter,
    /// One request in each row
    Requests,
}

fn duration(text: &str) -> Result<Millis, String> {
    match units::duration_ms(text)? {
        0 => Err("must be at least 1ms".to_owned()),
        ms => Ok(Millis(ms)),
    }
}

fn app_time(text: &str) -> Result<Millis, String> {
    let time = duration(text)?;
    if time > MAX_APP_TIME { Err(format!("must be at most {}", units::show_ms(MAX_APP_TIME.0))) } else { Ok(time) }
}

fn factor(text: &str) -> Result<f64, String> {
    let factor = text.parse::<f64>().ok().filter(|factor| factor.is_finite() && *factor > 0.0);
    factor.ok_or_else(|| "expected a number above 0, for example 0.1 or 3".to_owned())
}

fn window_start(text: &str) -> Result<WindowStart, String> {
    match units::duration_ms(text) {
        Ok(offset) => Ok(WindowStart::after(Millis(offset))),
        Err(_) => {
            WindowStart::at(text).map_err(|reason| format!("{reason}; expected for example \"2026-03-31 14:00\" or 2h"))
        }
    }
}

impl TraceArgs {
    fn options(&self, ignore_durations: bool) -> TraceOptions {
        TraceOptions {
            from: self.from,
            duration: self.duration,
            scale: self.scale,
            seed: self.seed,
            interval: self.interval,
            columns: self.column.clone(),
            values: self.values.map(|kind| match kind {
                ValueKind::Counts => RowMeaning::Counts,
                ValueKind::Rates => RowMeaning::CountsPer(Millis(1_000)),
                ValueKind::Counter => RowMeaning::Counter,
                ValueKind::Requests => RowMeaning::Requests,
            }),
            skip_invalid: self.skip_invalid,
            duration_column: self.duration_column.clone(),
            duration_unit: self.duration_unit,
            ignore_durations,
        }
    }
}

/// Checks the app before the trace, which may take long to read. Prints the results before the page, which may fail to be written.
pub fn run(arguments: &ReplayArgs, globals: &Globals) -> Result<(), Failure> {
    if arguments.file == Path::new("-") && arguments.trace == Path::new("-") {
        return Err(Failure::usage("--file and --trace cannot both be standard input").hint("pass a path for one"));
    }
    let (spec, threads) = spec_and_threads(arguments, globals)?;
    let late = lateness(arguments)?;

    let options = arguments.reading.options(arguments.service_time.is_some());
    let trace = trace::read_file(&arguments.trace, &options).map_err(invalid_trace)?;
    let trace_name = trace::display_name(&arguments.trace);
    let service_time = arguments.service_time.or_else(|| trace.mean_duration());
    let service_time = service_time.ok_or_else(|| no_durations(&trace, &trace_name))?;

    let app = ReplayedApp { spec, start_time: arguments.start_time, service_time, threads };
    let comparison = ScalerComparison::run(&app, &trace, late).map_err(not_replayable)?;
    if globals.json() {
        output::json(&comparison.document())?
    } else {
        print(&comparison, &trace_name)?
    }
    let Some(path) = &arguments.html else { return Ok(()) };
    std::fs::write(path, page::render(&comparison, &trace_name)).map_err(|error| {
        Failure::failed(format!("cannot write {}: {error}", path.display()))
            .hint("pass --html a file in a writable folder")
    })
}

fn lateness(arguments: &ReplayArgs) -> Result<Lateness, Failure> {
    match (arguments.late, arguments.service_time) {
        (Some(late), Some(service_time)) if late < service_time => {
            let message = format!("--late is {late}, but each request takes at least {service_time}");
            Err(Failure::usage(message).hint("--late includes the service time; raise it"))
        }
        (Some(late), _) => Ok(Lateness::After(late)),
        (None, Some(service_time)) => Ok(Lateness::After(service_time + service_time)),
        (None, None) => Ok(Lateness::Waited),
    }
}

fn spec_and_threads(arguments: &ReplayArgs, globals: &Globals) -> Result<(AppSpec, u32), Failure> {
    let mut specs: Vec<_> = appfile::load(&arguments.file, &globals.tenant)?.into_iter().map(|app| app.spec).collect();
    let file = trace::display_name(&arguments.file);
    let names = specs.iter().map(|spec| spec.name.as_str()).collect::<Vec<_>>().join(", ");
    let choices = format!("pass --app with one of these: {names}");
    specs.retain(|spec| arguments.app.as_ref().is_none_or(|name| *name == spec.name));
    let spec = match (&specs[..], &arguments.app) {
        ([spec], _) => AppSpec::try_from(spec.clone()).map_err(|error| Failure::usage(format!("{file}: {error}")))?,
        ([], Some(name)) => return Err(Failure::not_found(format!("{file} has no app {name}")).hint(choices)),
        _ => {
            return Err(Failure::usage(format!("{file} has {} apps, and a replay runs one", specs.len())).hint(choices));
        }
    };
    comparison::check_replayable(&spec).map_err(not_replayable)?;
    let threads = arguments.threads.or_else(|| comparison::default_threads(&spec)).ok_or_else(|| {
        Failure::usage(format!("app {} does not say how many requests a replica works on at once", spec.name))
            .hint("pass --threads with the number of its threads or worker processes")
    })?;
    Ok((spec, threads))
}

fn print(comparison: &ScalerComparison<'_>, trace_name: &str) -> Result<(), Failure> {
    output::line(&format!("{}\n", comparison.inputs(trace_name).join("\n")))?;
    let mut table = Table::new(&summary::HEADINGS);
    comparison.results.iter().for_each(|result| table.row(comparison.cells(result)));
    table.print("nothing was replayed")?;
    output::line(&format!("\n{}", comparison.notes().join("\n")))
}

fn no_durations(trace: &LoadTrace, trace_name: &str) -> Failure {
    Failure::usage(format!("{trace_name} ({}) does not say how long its requests take", trace.format))
        .hint("pass --service-time, for example 200ms; in a table or in JSON, --duration-column can name the durations")
}

fn not_replayable(error: ComparisonError) -> Failure {
    Failure::usage(error.to_string()).hint(error.advice())
}

fn invalid_trace(error: TraceError) -> Failure {
    let Some(line) = error.line else { return Failure::usage(error.to_string()).hint(error.advice) };
    let message = format!("the trace {} cannot be replayed", error.file);
    let problem = Problem { file: error.file, line, column: 1, field: String::new(), message: error.reason };
    Failure::usage(message).problems(vec![problem]).hint(error.advice)
}
