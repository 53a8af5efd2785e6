//! Draws the servers and apps of a seed.

use bellows_types::app::{
    AppSpec, Autoscaling, CheckAction, HealthCheck, Port, Protocol, Route, RouteTimeouts, Scale, ScalingPolicy,
    ScalingRate, Spread, WhenFull,
};
use bellows_types::units::{Bytes, CpuMilli, Millis, Permille, Resources};

use super::AppIndex;
use super::checks::AppRecord;
use crate::chaos::client_workload::spec_of;
use crate::random::RandomStream;

#[derive(Clone, Debug)]
pub(super) struct SimulatedApp {
    pub(super) spec: AppSpec,
    pub(super) program: ProgramBehavior,
    pub(super) load: ClientLoad,
    /// Counts the changes between active and quiet clients. They are active while it is odd.
    pub(super) phase: u64,
    pub(super) record: AppRecord,
}

/// How the app's process behaves.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProgramBehavior {
    pub(super) start_ms: u64,
    /// It listens before it has loaded, as gunicorn and Tomcat do.
    pub(super) listens_first: bool,
    /// Requests that it works on at once. Further ones wait inside it, and so does its readiness check.
    pub(super) threads: u32,
    pub(super) work: WorkKind,
    /// Mean length of a request, connection or job.
    pub(super) work_ms: u64,
    /// Single lengths vary by this much around the mean.
    pub(super) variation_ms: u64,
    /// This share of the requests takes `LONG_REQUEST_MS` instead.
    pub(super) long_permille: u64,
    /// This share of its starts never ends.
    pub(super) hangs_permille: u64,
    /// From the stop signal until it exits. 0: it exits at once.
    pub(super) stop_ms: u64,
}

impl ProgramBehavior {
    pub(super) fn may_hold_mark(&self) -> bool {
        matches!(self.work, WorkKind::Jobs { holds_mark: true } | WorkKind::BackgroundJobs(_))
    }
}

/// An export or an upload among quick requests. It is longer than the default hold time.
pub(super) const LONG_REQUEST_MS: u64 = 15_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkKind {
    Requests,
    /// Each request waits for a database outside the cluster.
    Queries,
    /// Each request calls another app first.
    Calls(AppIndex),
    /// Each request leaves a job of this length behind, which holds the busy mark.
    BackgroundJobs(u64),
    /// WebSockets, or the connections of a pool: answered at once, and open for long.
    Connections,
    /// It has no port, and takes jobs from a queue.
    Jobs {
        holds_mark: bool,
    },
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClientLoad {
    /// Mean time between two requests while the clients are active.
    pub(super) gap_ms: u64,
    /// Requests that arrive together when the clients become active.
    pub(super) burst: u64,
    pub(super) max_active_ms: u64,
    pub(super) max_quiet_ms: u64,
}

impl SimulatedApp {
    pub(super) fn new(spec: AppSpec, program: ProgramBehavior, load: ClientLoad) -> Self {
        Self { spec, program, load, phase: 0, record: AppRecord::default() }
    }

    pub(super) fn is_active(&self) -> bool {
        self.phase % 2 == 1
    }

    pub(super) fn bounds(&self) -> Option<&Autoscaling> {
        match &self.spec.scale {
            Scale::Auto(bounds) => Some(bounds),
            Scale::Fixed { .. } => None,
        }
    }

    /// Returns the declared base.
    pub(super) fn min(&self) -> u32 {
        match &self.spec.scale {
            Scale::Auto(bounds) => bounds.min,
            Scale::Fixed { replicas } => *replicas,
        }
    }

    pub(super) fn concurrency_target(&self) -> Option<u32> {
        self.bounds()?.concurrency_target()
    }
}

pub(crate) const MAX_SERVERS: u32 = 6;

/// Returns the capacities of some unequal servers. Half of the seeds have too little room for all apps.
pub(crate) fn draw_capacities(seed: u64) -> Vec<Resources> {
    let mut random = RandomStream::new(seed, "capacities");
    let sizes: &[u64] = if random.permille(500) { &[500, 800, 1_000] } else { &[2_000, 4_000, 16_000] };
    let count = random.between(3, MAX_SERVERS.into());
    let draw = |_| {
        let cpu = one_of(&mut random, sizes);
        Resources { cpu: CpuMilli(cpu), memory: Bytes(cpu << 21) }
    };
    (0..count).map(draw).collect()
}

/// The first apps have replicas at all times. They fit into the smallest cluster, also while a server is drained.
const ALWAYS_RUNNING: usize = 3;

pub(super) fn draw_apps(random: &mut RandomStream) -> Vec<SimulatedApp> {
    let mut apps = vec![spread_app(random), worker(1, random), cpu_scaled_app(2, random)];
    for index in ALWAYS_RUNNING..random.between(7, 14) as usize {
        let callee = random.between(ALWAYS_RUNNING as u64, index as u64) as usize;
        let can_be_called = apps
            .get(callee)
            .is_some_and(|app| app.program.work == WorkKind::Requests && app.program.long_permille == 0);
        let work = match random.below(10) {
            0 => WorkKind::Connections,
            1 => WorkKind::BackgroundJobs(random.between(5_000, 60_000)),
            2 | 3 => WorkKind::Queries,
            4 | 5 if can_be_called && apps[callee].program.work_ms <= 500 => WorkKind::Calls(callee),
            _ => WorkKind::Requests,
        };
        apps.push(request_scaled_app(index, work, random));
    }
    tune_bounds(&mut apps[ALWAYS_RUNNING], random);
    apps
}

/// Gives a small app replicas without load, or limits how fast it scales.
fn tune_bounds(app: &mut SimulatedApp, random: &mut RandomStream) {
    let Scale::Auto(bounds) = &mut app.spec.scale else { return };
    app.spec.template.main.resources = base_spec(0, 100).resources();
    bounds.min = (one_of(random, &[0, 1, 1, 2]) as u32).min(bounds.max);
    bounds.spare = (one_of(random, &[0, 0, 1, 2]) as u32).min(bounds.max);
    let mut rate = || random.permille(250).then_some(ScalingRate { replicas: 2, per: Millis(3_000) });
    (bounds.up, bounds.down) = (rate(), rate());
}

pub(super) fn one_of(random: &mut RandomStream, values: &[u64]) -> u64 {
    random.pick(values).unwrap_or_default()
}

pub(super) fn base_spec(index: AppIndex, cpu: u64) -> AppSpec {
    let name = format!("app-{index}");
    let mut spec = spec_of(0, 1, 0);
    spec.template.main.resources = Resources { cpu: CpuMilli(cpu), memory: Bytes(cpu << 20) };
    spec.drain_deadline = Millis(15_000);
    spec.traffic.hold.covers_start = true;
    spec.template.network.ports =
        vec![Port { name: String::new(), port: 80, protocol: Protocol::Http, proxy_protocol: false }];
    spec.traffic.routes = vec![Route {
        listen: None,
        host: format!("{name}.test"),
        path: String::new(),
        port: 80,
        tls: false,
        certificate: None,
        max_body: None,
        timeouts: RouteTimeouts::default(),
        no_wake: Vec::new(),
        loopback: false,
    }];
    AppSpec { name, ..spec }
}

pub(super) fn autoscaling(min: u32, max: u32, policy: ScalingPolicy, random: &mut RandomStream) -> Scale {
    let idle_grace = Millis(one_of(random, &[3_000, 10_000, 30_000, 60_000]));
    Scale::Auto(Autoscaling {
        min,
        max,
        idle_grace,
        auto_idle_grace: random.permille(200),
        spare: 0,
        policies: vec![policy],
        up: None,
        down: None,
        standby: Default::default(),
        metrics: Vec::new(),
        schedule: Vec::new(),
    })
}

fn readiness_check(period_ms: u64) -> HealthCheck {
    HealthCheck {
        action: CheckAction::Http {
            port: 80,
            path: "/health".to_owned(),
            headers: Default::default(),
            follows_redirects: false,
        },
        initial_delay: Millis(0),
        period: Millis(period_ms),
        timeout: Millis(1_000),
        success_threshold: 1,
        failure_threshold: 3,
    }
}

pub(super) fn program(start_ms: u64, threads: u64, work: WorkKind, work_ms: u64) -> ProgramBehavior {
    ProgramBehavior {
        start_ms,
        listens_first: false,
        threads: threads as u32,
        work,
        work_ms,
        variation_ms: work_ms / 2,
        long_permille: 0,
        hangs_permille: 0,
        stop_ms: 0,
    }
}

/// An app with a declared count, which the operator changes.
fn spread_app(random: &mut RandomStream) -> SimulatedApp {
    let mut spec = base_spec(0, 50);
    spec.scale = Scale::Fixed { replicas: 3 };
    let by = if random.permille(500) { "zone" } else { "node" };
    spec.spread = random.permille(700).then(|| Spread { by: by.to_owned(), max_skew: 1, when_full: WhenFull::Relax });
    let load = ClientLoad { gap_ms: 500, burst: 1, max_active_ms: 60_000, max_quiet_ms: 60_000 };
    SimulatedApp::new(spec, program(random.between(1, 2_000), 8, WorkKind::Requests, 300), load)
}

fn worker(index: AppIndex, random: &mut RandomStream) -> SimulatedApp {
    let mut spec = base_spec(index, 100);
    spec.template.network.ports.clear();
    spec.traffic.routes.clear();
    spec.scale = autoscaling(1, 3, ScalingPolicy::Cpu { target: Permille(500) }, random);
    let work = WorkKind::Jobs { holds_mark: random.permille(700) };
    let program = program(random.between(1, 3_000), 1, work, one_of(random, &[1_000, 6_000, 60_000]));
    SimulatedApp::new(spec, program, ClientLoad { max_active_ms: 90_000, max_quiet_ms: 90_000, ..Default::default() })
}

/// An app that works on one request at a time, and gets more than one replica can serve.
fn cpu_scaled_app(index: AppIndex, random: &mut RandomStream) -> SimulatedApp {
    let mut spec = base_spec(index, 100);
    spec.scale = autoscaling(1, 4, ScalingPolicy::Cpu { target: Permille(500) }, random);
    spec.template.main.health.readiness = Some(readiness_check(1_000));
    let gap_ms = one_of(random, &[50, 150, 2_000]);
    let load = ClientLoad { gap_ms, burst: 1, max_active_ms: 60_000, max_quiet_ms: 120_000 };
    SimulatedApp::new(spec, program(one_of(random, &[100, 3_000, 20_000]), 1, WorkKind::Requests, 300), load)
}

fn request_scaled_app(index: AppIndex, work: WorkKind, random: &mut RandomStream) -> SimulatedApp {
    let target = one_of(random, &[1, 2, 5, 10]);
    let work_ms = match work {
        WorkKind::Connections => one_of(random, &[20_000, 60_000]),
        WorkKind::Requests => one_of(random, &[1, 1, 20, 500, 2_000, LONG_REQUEST_MS, 90_000]),
        _ => one_of(random, &[1, 20, 200]),
    };
    let start_ms = one_of(random, &[1, 50, 300, 1_000, 1_000, 8_000, 8_000, 30_000, 120_000]);
    let mut program = program(start_ms, target * random.between(1, 3), work, work_ms);
    program.listens_first = random.permille(250);

    let mut spec = base_spec(index, one_of(random, &[100, 200, 400]));
    let policy = match random.permille(150) && work_ms <= 20 {
        true => ScalingPolicy::RequestsPerSecond { target: 10 },
        false => ScalingPolicy::Concurrency { target: target as u32 },
    };
    let has_quick_requests = work == WorkKind::Requests && work_ms <= 20;
    if has_quick_requests && matches!(policy, ScalingPolicy::Concurrency { .. }) && random.permille(250) {
        program.long_permille = 50;
    }
    spec.scale = autoscaling(0, one_of(random, &[1, 5, 30, 30]) as u32, policy, random);
    spec.traffic.limit = random.permille(400).then_some(program.threads);
    spec.template.main.health.readiness = random.permille(300).then(|| readiness_check(10_000));
    if work == WorkKind::Connections && random.permille(500) {
        spec.template.network.ports[0].protocol = Protocol::Tcp;
        spec.traffic.routes.clear();
    }

    // At most four replicas serve the steady load.
    let gap_ms = one_of(random, &[100, 1_000, 4_000, 600_000]).max(work_ms / (4 * target));
    let burst = one_of(random, &[1, 1, 8, 20]);
    SimulatedApp::new(spec, program, ClientLoad { gap_ms, burst, max_active_ms: 60_000, max_quiet_ms: 150_000 })
}
