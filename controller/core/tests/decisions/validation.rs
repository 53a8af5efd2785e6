//! Validation of specs: each bounded value is accepted at both limits and rejected beyond them, with its field and a remedy.

use std::collections::BTreeMap;

use bellows_types::app::bounds::{self, Bounds};
use bellows_types::app::health::{CheckAction, HealthCheck, HealthChecks};
use bellows_types::app::mounts::VolumeMount;
use bellows_types::app::{
    AppSpec, Autoscaling, Constraint, ConstraintOperator, DisconnectPolicy, Port, Protocol, ReplicaLimits, Scale,
    ScalingPolicy, Spread, StandbyMode, StandbyPolicy, WhenFull,
};
use bellows_types::units::{Bytes, CpuMilli, Millis, Permille, Resources};

fn spec() -> AppSpec {
    AppSpec {
        name: "web".to_owned(),
        tenant: "default".to_owned(),
        scale: Scale::Fixed { replicas: 1 },
        stop_grace: Millis(1_000),
        drain_deadline: Millis(1_000),
        constraints: Vec::new(),
        spread: None,
        max_per_node: None,
        ..AppSpec::default()
    }
    .with_image("web")
    .with_resources(Resources { cpu: CpuMilli(100), memory: Bytes(64 << 20) })
    .with_ports(Vec::new())
    .with_template(|template| {
        template.main.image_digest = String::new();
        template.main.command = Vec::new();
        template.main.args = Vec::new();
        template.main.env = BTreeMap::new();
        template.main.limits =
            ReplicaLimits { processes: 10, scratch: Bytes(1 << 20), log: Bytes(1 << 20), ..ReplicaLimits::default() };
    })
}

/// Returns an autoscaling policy with one change.
fn elastic(change: impl Fn(&mut Autoscaling)) -> Scale {
    let cpu = ScalingPolicy::Cpu { target: Permille(600) };
    let mut elastic = Autoscaling {
        auto_idle_grace: false,
        min: 1,
        max: 1_000_000,
        idle_grace: Millis(30_000),
        spare: 0,
        policies: vec![cpu],
        up: None,
        down: None,
        standby: Default::default(),
        metrics: Vec::new(),
        schedule: Vec::new(),
    };
    change(&mut elastic);
    Scale::Auto(elastic)
}

fn checked_by(how: CheckAction) -> HealthCheck {
    let (initial_delay, period, timeout) = (Millis(0), Millis(10_000), Millis(1_000));
    HealthCheck { action: how, initial_delay, period, timeout, success_threshold: 1, failure_threshold: 3 }
}

fn readiness(change: impl Fn(&mut HealthCheck)) -> HealthChecks {
    let mut check = checked_by(CheckAction::Tcp { port: 80 });
    change(&mut check);
    HealthChecks { readiness: Some(check), ..HealthChecks::default() }
}

/// A readiness check by HTTP with this path and header.
fn http_check(path: &str, name: &str) -> HealthChecks {
    let headers = BTreeMap::from([(name.to_owned(), "x".to_owned())]);
    readiness(|check| {
        check.action =
            CheckAction::Http { port: 80, path: path.to_owned(), headers: headers.clone(), follows_redirects: false }
    })
}

fn narrow<T: TryFrom<u64>>(value: u64) -> T {
    T::try_from(value).ok().expect("bounds of a field fit its type, and one beyond them as well")
}

type Put = fn(&mut AppSpec, u64);

/// A field, and a change that makes it invalid.
type Case = (&'static str, Box<dyn Fn(&mut AppSpec)>);

/// A field, its bounds and its setter.
const VALUES: [(&str, Bounds, Put); 20] = [
    ("replicas", bounds::REPLICAS, |spec, value| spec.scale = Scale::Fixed { replicas: narrow(value) }),
    ("resources.cpu", bounds::CPU_MILLI, |spec, value| spec.template.main.resources.cpu = CpuMilli(value)),
    ("resources.memory", bounds::MEMORY_BYTES, |spec, value| spec.template.main.resources.memory = Bytes(value)),
    ("resources.processes", bounds::PROCESSES, |spec, value| spec.template.main.limits.processes = narrow(value)),
    ("resources.scratch", bounds::SCRATCH_BYTES, |spec, value| spec.template.main.limits.scratch = Bytes(value)),
    ("resources.log", bounds::LOG_BYTES, |spec, value| spec.template.main.limits.log = Bytes(value)),
    ("stop_grace", bounds::STOP_GRACE_MS, |spec, value| spec.stop_grace = Millis(value)),
    ("drain_deadline", bounds::DRAIN_DEADLINE_MS, |spec, value| spec.drain_deadline = Millis(value)),
    ("when_cut_off.stop_after", bounds::STOP_AFTER_MS, |spec, value| {
        spec.template.on_disconnect = DisconnectPolicy::StopAfter(Millis(value));
    }),
    ("health.readiness.initial_delay", bounds::CHECK_DELAY_MS, |spec, value| {
        spec.template.main.health = readiness(|check| check.initial_delay = Millis(value));
    }),
    ("health.readiness.period", bounds::CHECK_PERIOD_MS, |spec, value| {
        spec.template.main.health = readiness(|check| check.period = Millis(value));
    }),
    ("health.readiness.timeout", bounds::CHECK_TIMEOUT_MS, |spec, value| {
        spec.template.main.health = readiness(|check| check.timeout = Millis(value));
    }),
    ("health.readiness.success_threshold", bounds::CHECK_THRESHOLD, |spec, value| {
        spec.template.main.health = readiness(|check| check.success_threshold = narrow(value));
    }),
    ("health.readiness.failure_threshold", bounds::CHECK_THRESHOLD, |spec, value| {
        spec.template.main.health = readiness(|check| check.failure_threshold = narrow(value));
    }),
    ("max_per_node", bounds::PER_NODE, |spec, value| spec.max_per_node = Some(narrow(value))),
    ("spread.max_skew", bounds::SKEW, |spec, value| {
        spec.spread = Some(Spread { by: "zone".to_owned(), max_skew: narrow(value), when_full: WhenFull::Relax });
    }),
    ("policy.min", Bounds { min: 1, max: bounds::REPLICAS.max }, |spec, value| {
        spec.scale = elastic(|elastic| elastic.min = narrow(value));
    }),
    ("policy.max", bounds::MAX_REPLICAS, |spec, value| {
        spec.scale = elastic(|elastic| elastic.max = narrow(value));
    }),
    ("policy.idle_grace", bounds::IDLE_GRACE_MS, |spec, value| {
        spec.scale = elastic(|elastic| elastic.idle_grace = Millis(value));
    }),
    ("policy.cpu.target", bounds::CPU_TARGET_PERMILLE, |spec, value| {
        spec.scale = elastic(|elastic| elastic.policies = vec![ScalingPolicy::Cpu { target: Permille(narrow(value)) }]);
    }),
];

#[test]
fn values_are_taken_at_their_bounds_and_refused_beyond() {
    for (field, bounds, put) in VALUES {
        let checked = |value| {
            let mut spec = spec();
            put(&mut spec, value);
            spec.validate()
        };
        for value in [bounds.min, bounds.max] {
            assert_eq!(checked(value), Ok(()), "{field}: {value}");
        }
        // Zero bytes of scratch or log select the node's default.
        for value in [bounds.min.checked_sub(1), Some(bounds.max + 1)].into_iter().flatten() {
            let faults = checked(value).expect_err(field);
            assert!(faults.iter().any(|fault| fault.field == field), "{field}: {value}: {faults:?}");
            assert!(faults.iter().all(|fault| !fault.fix.is_empty()), "{faults:?}");
        }
    }
}

#[test]
fn invalid_texts_are_rejected() {
    let constraint = |label: &str, operator, values: &[&str]| Constraint {
        label: label.to_owned(),
        operator,
        values: values.iter().map(|value| (*value).to_owned()).collect(),
    };
    let port = |name: &str, port| Port { name: name.to_owned(), port, protocol: Protocol::Http, proxy_protocol: false };
    let cases: Vec<Case> = vec![
        ("name", Box::new(|spec| spec.name = "Web".to_owned())),
        ("name", Box::new(|spec| spec.name = "a".repeat(64))),
        ("tenant", Box::new(|spec| spec.tenant = String::new())),
        ("image", Box::new(|spec| spec.template.main.image = String::new())),
        ("env", Box::new(|spec| drop(spec.template.main.env.insert("A=B".to_owned(), String::new())))),
        ("command", Box::new(|spec| spec.template.main.args.push("a\0b".to_owned()))),
        (
            "health.readiness.exec",
            Box::new(|spec| {
                spec.template.main.health = readiness(|c| c.action = CheckAction::Exec { command: Vec::new() })
            }),
        ),
        (
            "health.readiness.tcp",
            Box::new(|spec| spec.template.main.health = readiness(|c| c.action = CheckAction::Tcp { port: 0 })),
        ),
        ("health.readiness.http.path", Box::new(|spec| spec.template.main.health = http_check("a", "X-A"))),
        ("health.readiness.http.headers", Box::new(|spec| spec.template.main.health = http_check("/", "X A"))),
        (
            "health.liveness.success_threshold",
            Box::new(|spec| {
                let check = HealthCheck { success_threshold: 2, ..checked_by(CheckAction::Tcp { port: 80 }) };
                spec.template.main.health = HealthChecks { liveness: Some(check), ..HealthChecks::default() };
            }),
        ),
        ("ports[0]", Box::new(move |spec| spec.template.network.ports = vec![port("", 0)])),
        ("ports[1]", Box::new(move |spec| spec.template.network.ports = vec![port("a", 1), port("b", 1)])),
        ("ports[1]", Box::new(move |spec| spec.template.network.ports = vec![port("a", 1), port("a", 2)])),
        ("ports[0]", Box::new(move |spec| spec.template.network.ports = vec![port("A_B", 1)])),
        (
            "constraints[0]",
            Box::new(move |spec| spec.constraints = vec![constraint("", ConstraintOperator::Exists, &[])]),
        ),
        (
            "constraints[0]",
            Box::new(move |spec| spec.constraints = vec![constraint("a b", ConstraintOperator::Exists, &[])]),
        ),
        ("constraints[0]", Box::new(move |spec| spec.constraints = vec![constraint("a", ConstraintOperator::In, &[])])),
        (
            "constraints[0]",
            Box::new(move |spec| spec.constraints = vec![constraint("a", ConstraintOperator::Exists, &["x"])]),
        ),
        ("policy.min", Box::new(|spec| spec.scale = elastic(|elastic| (elastic.min, elastic.max) = (5, 4)))),
        ("policy.spare", Box::new(|spec| spec.scale = elastic(|elastic| (elastic.spare, elastic.max) = (5, 4)))),
        ("policy", Box::new(|spec| spec.scale = elastic(|elastic| elastic.policies.clear()))),
    ];
    for (field, change) in cases {
        let mut spec = spec();
        change(&mut spec);
        let faults = spec.validate().expect_err(field);
        assert!(faults.iter().any(|fault| fault.field == field && !fault.fix.is_empty()), "{field}: {faults:?}");
    }
}

#[test]
fn standby_is_refused_where_it_cannot_work() {
    let faults = |replicas, mode, path: Option<&str>, change: fn(&mut AppSpec)| {
        let standby = StandbyPolicy { replicas, mode, warm_up_path: path.map(str::to_owned) };
        let mut spec =
            AppSpec { scale: elastic(|policy| (policy.max, policy.standby) = (3, standby.clone())), ..spec() };
        spec.template.network.ports.push(Port {
            name: "http".to_owned(),
            port: 80,
            protocol: Protocol::Http,
            proxy_protocol: false,
        });
        change(&mut spec);
        spec.validate().err().into_iter().flatten().map(|fault| fault.field).collect::<Vec<_>>()
    };
    let (running, frozen) = (StandbyMode::Running, StandbyMode::Frozen);
    assert_eq!(faults(3, frozen, Some("/"), |_| {}), [""; 0]);
    assert_eq!(faults(4, running, None, |_| {}), ["policy.standby"]);
    assert_eq!(faults(0, frozen, Some("/"), |_| {}), ["policy.standby_mode", "policy.warm_up"]);
    assert_eq!(faults(1, running, None, |spec| spec.template.network.ports.clear()), ["policy.standby"]);
    assert_eq!(faults(1, running, Some("/ HTTP/1.1\r\n"), |_| {}), ["policy.warm_up.path"]);
    assert_eq!(
        faults(1, running, Some("/"), |spec| spec.template.network.ports[0].protocol = Protocol::Tcp),
        ["policy.warm_up"]
    );
    let add_volume: fn(&mut AppSpec) = |spec| {
        let (name, path) = ("data".to_owned(), "/data".to_owned());
        spec.add_volume(VolumeMount { name, path, ..VolumeMount::default() }, Bytes(1 << 30));
    };
    assert!(faults(2, running, None, add_volume).contains(&"policy.standby".to_owned()));
    assert!(!faults(1, running, None, add_volume).contains(&"policy.standby".to_owned()));
}
