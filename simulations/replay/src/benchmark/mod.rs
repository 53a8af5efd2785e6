//! Compares Bellows with the models on a fixed list of loads, for three kinds of requests and three start times.

mod loads;
mod report;

use std::path::Path;

use bellows_sim::chaos::ReplayedApp;
use bellows_types::app::{
    Autoscaling, HoldLimits, Port, Protocol, ReplicaLimits, Route, RouteTimeouts, Scale, ScalingPolicy, Traffic,
};
use bellows_types::{AppSpec, Bytes, CpuMilli, Millis, Resources};

pub use loads::{MIXES, RequestMix};
pub use report::{LateAndCost, LoadResult, PolicyReport};

use crate::comparison::{ComparisonError, ScalerComparison};
use crate::draws::SeededDraws;
use crate::measures::Lateness;
use crate::trace::{self, LoadTrace, TraceError, TraceOptions, WindowStart};
use loads::{GENERATED, GeneratedBursts, HELD_OUT, WORLD_CUP, WorldCupWindow};

pub const START_TIMES: [Millis; 3] = [Millis(50), Millis(5_000), Millis(30_000)];
const SERVICE_TIME: Millis = Millis(500);
const THREADS: u32 = 4;
const PORT: u16 = 8080;

pub struct NamedLoad {
    pub name: &'static str,
    pub trace: LoadTrace,
}

impl NamedLoad {
    /// Returns whether the autoscaler was not tuned on it.
    pub fn is_held_out(&self) -> bool {
        HELD_OUT.contains(&self.name)
    }
}

impl RequestMix {
    /// Returns its share of the trace's requests, each with a duration.
    fn apply(&self, trace: &LoadTrace) -> LoadTrace {
        let mut draws = SeededDraws::new(2);
        let arrivals: Vec<u64> = trace.arrivals.iter().copied().filter(|_| draws.fraction() < self.scale).collect();
        let durations = arrivals.iter().map(|_| self.duration(draws.fraction())).collect();
        LoadTrace { arrivals, durations: Some(durations), ..trace.clone() }
    }

    fn duration(&self, mut fraction: f64) -> Millis {
        let mut duration = SERVICE_TIME;
        for (ms, share) in self.durations {
            duration = Millis(*ms);
            fraction -= share;
            if fraction < 0.0 {
                break;
            }
        }
        duration
    }
}

/// Returns the windows of the World Cup trace, if its file is given, and the generated bursts.
pub fn loads(world_cup: Option<&Path>) -> Result<Vec<NamedLoad>, TraceError> {
    let options = WORLD_CUP.each_ref().map(WorldCupWindow::options);
    let traces = world_cup.map(|path| trace::read_windows(path, &options)).transpose()?.unwrap_or_default();
    let windows = WORLD_CUP.iter().zip(traces).map(|(window, trace)| NamedLoad { name: window.name, trace });
    Ok(windows.chain(GENERATED.iter().map(GeneratedBursts::generate)).collect())
}

impl WorldCupWindow {
    fn options(&self) -> TraceOptions {
        TraceOptions {
            from: Some(WindowStart::at(self.from).expect("the windows start at valid times")),
            duration: Some(Millis(self.minutes * 60_000)),
            scale: self.scale,
            ..TraceOptions::default()
        }
    }
}

impl GeneratedBursts {
    /// Draws for each millisecond whether a request arrives, which approximates a Poisson process.
    fn generate(&self) -> NamedLoad {
        let mut draws = SeededDraws::new(1);
        let is_in_burst = |ms: u64| ms / 1_000 % self.period_seconds >= self.period_seconds - self.burst_seconds;
        let rate = |ms: u64| if is_in_burst(ms) { self.burst_rate } else { self.base_rate };
        let length = Millis(self.seconds * 1_000);
        let arrivals = (0..length.0).filter(|ms| draws.fraction() < rate(*ms) / 1e3).collect();
        let trace = LoadTrace {
            arrivals,
            durations: None,
            duration_source: None,
            length,
            format: "generated".to_owned(),
            start_unix_ms: None,
            skipped_lines: 0,
        };
        NamedLoad { name: self.name, trace }
    }
}

/// Replays each load with each mix and each start time. The start times run in parallel.
pub fn run(loads: &[NamedLoad], mixes: &[RequestMix], start_times: &[Millis]) -> Result<PolicyReport, ComparisonError> {
    let mut results = Vec::new();
    for mix in mixes {
        std::thread::scope(|scope| {
            let spawn = |start_time: &Millis| {
                let app = app(*start_time);
                scope.spawn(move || loads.iter().map(|load| replay(&app, load, mix)).collect::<Vec<_>>())
            };
            for thread in start_times.iter().map(spawn).collect::<Vec<_>>() {
                results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            }
        });
    }
    Ok(PolicyReport { results: results.into_iter().collect::<Result<_, _>>()? })
}

fn replay(app: &ReplayedApp, load: &NamedLoad, mix: &RequestMix) -> Result<LoadResult, ComparisonError> {
    let trace = mix.apply(&load.trace);
    let results = ScalerComparison::run(app, &trace, Lateness::Waited)?.results;
    Ok(LoadResult {
        load: load.name,
        is_held_out: load.is_held_out(),
        mix: mix.name,
        start_time: app.start_time,
        requests: trace.arrivals.len(),
        scores: results
            .map(|result| LateAndCost { late: result.measures.late, replica_ms: result.measures.replica_ms }),
    })
}

/// Returns the app of the comparison. The highest load needs 64 of its 100 replicas.
pub fn app(start_time: Millis) -> ReplayedApp {
    let autoscaling = Autoscaling {
        metrics: Vec::new(),
        schedule: Vec::new(),
        min: 1,
        max: 100,
        idle_grace: Millis(30_000),
        auto_idle_grace: true,
        spare: 0,
        policies: vec![ScalingPolicy::Concurrency { target: 3 }],
        up: None,
        down: None,
        standby: Default::default(),
    };
    let route = Route {
        listen: None,
        host: "web.test".to_owned(),
        path: String::new(),
        port: PORT,
        tls: false,
        certificate: None,
        max_body: None,
        timeouts: RouteTimeouts::default(),
        no_wake: Vec::new(),
        loopback: false,
    };
    let hold = HoldLimits { time: Millis(30_000), ..HoldLimits::default() };
    let spec = AppSpec {
        name: "web".to_owned(),
        tenant: "default".to_owned(),
        scale: Scale::Auto(autoscaling),
        stop_grace: Millis(10_000),
        drain_deadline: Millis(120_000),
        traffic: Traffic { routes: vec![route], limit: Some(THREADS), hold, ..Traffic::default() },
        ..AppSpec::default()
    }
    .with_image("web:1")
    .with_resources(Resources { cpu: CpuMilli(200), memory: Bytes(48 << 20) })
    .with_ports(vec![Port { name: String::new(), port: PORT, protocol: Protocol::Http, proxy_protocol: false }])
    .with_template(|template| template.main.limits = ReplicaLimits { processes: 256, ..ReplicaLimits::default() });
    ReplayedApp { spec, start_time, service_time: SERVICE_TIME, threads: THREADS }
}
