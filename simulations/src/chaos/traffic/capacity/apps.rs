//! Draws a small cluster, and apps that compete for it.

use bellows_core::model::quota::QuotaLimits;
use bellows_types::app::metrics::SourceOptions;
use bellows_types::app::mounts::VolumeMount;
use bellows_types::app::{MetricPolicy, MetricSource, MetricValue, Scale, ScalingPolicy};
use bellows_types::units::{Bytes, CpuMilli, Millis, Resources};

use crate::chaos::traffic::AppIndex;
use crate::chaos::traffic::apps::{ClientLoad, SimulatedApp, WorkKind, autoscaling, base_spec, one_of, program};
use crate::random::RandomStream;

pub(crate) const QUOTA_TENANT: &str = "team";
const QUOTA_REPLICAS: u64 = 4;

pub(crate) fn has_quota(seed: u64) -> bool {
    RandomStream::new(seed, "quota").permille(250)
}

pub(crate) fn quota() -> QuotaLimits {
    QuotaLimits { replicas: Some(QUOTA_REPLICAS), ..QuotaLimits::default() }
}

/// On some servers the CPU is full first. One seed in ten has enough of both.
pub(crate) fn draw_small_cluster(seed: u64) -> Vec<Resources> {
    let mut random = RandomStream::new(seed, "capacities");
    let factor = if random.permille(100) { 8 } else { 1 };
    let count = random.between(3, 4);
    let draw = |_| {
        let memory = one_of(&mut random, &[400, 600, 800]) * factor;
        let cpu = memory * one_of(&mut random, &[3, 8, 8]) / 4;
        Resources { cpu: CpuMilli(cpu), memory: Bytes(memory << 20) }
    };
    (0..count).map(draw).collect()
}

/// The operator scales the first app. The second one is a worker, and the third one has a volume.
pub(in crate::chaos::traffic) fn draw_competing_apps(random: &mut RandomStream) -> Vec<SimulatedApp> {
    let mut apps = vec![fixed_app(random), queue_worker(random), database(random)];
    for index in apps.len()..random.between(6, 11) as usize {
        // A callee may call another app itself.
        let callee = random.permille(350).then(|| random.between(2, index as u64 - 1) as usize);
        let mut app = web_app(index, callee.map_or(WorkKind::Requests, WorkKind::Calls), random);
        if let Some(callee) = callee {
            app.spec.tenant.clone_from(&apps[callee].spec.tenant);
        } else if random.permille(300) {
            app.spec.tenant = QUOTA_TENANT.to_owned();
        }
        apps.push(app);
    }

    let has_priorities = random.permille(600);
    for app in &mut apps {
        app.spec.priority = if has_priorities { one_of(random, &[0, 1, 1, 1, 2]) as i32 - 1 } else { 0 };
        app.program.stop_ms = one_of(random, &[0, 0, 0, 2_000, 12_000]);
        app.spec.stop_grace = Millis(app.program.stop_ms + 2_000);
    }
    apps
}

fn load(gap_ms: u64, burst: u64) -> ClientLoad {
    ClientLoad { gap_ms, burst, max_active_ms: 40_000, max_quiet_ms: 70_000 }
}

fn fixed_app(random: &mut RandomStream) -> SimulatedApp {
    let mut spec = base_spec(0, 50);
    spec.scale = Scale::Fixed { replicas: 2 };
    SimulatedApp::new(spec, program(random.between(1, 2_000), 8, WorkKind::Requests, 500), load(2_000, 1))
}

/// While its clients are active, its queue has `burst` jobs.
fn queue_worker(random: &mut RandomStream) -> SimulatedApp {
    let mut spec = base_spec(1, one_of(random, &[100, 200]));
    spec.template.network.ports.clear();
    spec.traffic.routes.clear();
    spec.scale = autoscaling(0, 8, ScalingPolicy::Concurrency { target: 1 }, random);
    if let Scale::Auto(bounds) = &mut spec.scale {
        let options = SourceOptions { period: Millis(1_000), ..SourceOptions::default() };
        let source = MetricSource::Http { url: "http://queue.test".to_owned(), field: String::new(), options };
        bounds.policies.clear();
        bounds.metrics.push(MetricPolicy {
            name: "jobs".to_owned(),
            target: MetricValue::whole(1),
            fallback: None,
            source,
        });
    }
    let work = WorkKind::Jobs { holds_mark: random.permille(400) };
    let program = program(random.between(1, 2_000), 1, work, one_of(random, &[1_000, 8_000, 30_000]));
    SimulatedApp::new(spec, program, load(0, one_of(random, &[1, 3, 20])))
}

fn database(random: &mut RandomStream) -> SimulatedApp {
    let mut spec = base_spec(2, one_of(random, &[100, 200]));
    spec.scale = autoscaling(one_of(random, &[0, 0, 1]) as u32, 1, ScalingPolicy::Concurrency { target: 100 }, random);
    spec.add_volume(
        VolumeMount { name: "data".to_owned(), path: "/data".to_owned(), ..VolumeMount::default() },
        Bytes(32 << 20),
    );
    SimulatedApp::new(spec, program(one_of(random, &[300, 3_000]), 100, WorkKind::Requests, 200), load(4_000, 1))
}

fn web_app(index: AppIndex, work: WorkKind, random: &mut RandomStream) -> SimulatedApp {
    let target = one_of(random, &[1, 1, 2]);
    let mut spec = base_spec(index, one_of(random, &[100, 200, 200, 400]));
    // The base replicas of a caller can keep its callee out.
    let min = one_of(random, if work == WorkKind::Requests { &[0, 0, 0, 0, 1] } else { &[0, 0, 0, 1, 3] });
    let max = one_of(random, &[1, 5, 20]).max(min);
    spec.scale = autoscaling(min as u32, max as u32, ScalingPolicy::Concurrency { target: target as u32 }, random);
    spec.traffic.limit = random.permille(400).then_some(2 * target as u32);

    let work_ms = one_of(random, &[500, 500, 2_000, 12_000]);
    let mut program = program(one_of(random, &[50, 300, 1_000, 8_000]), 2 * target, work, work_ms);
    program.hangs_permille = one_of(random, &[0, 0, 0, 300]);
    let gap_ms = work_ms * one_of(random, &[1, 4, 40]) / 4;
    SimulatedApp::new(spec, program, load(gap_ms.max(300), one_of(random, &[1, 1, 8])))
}
