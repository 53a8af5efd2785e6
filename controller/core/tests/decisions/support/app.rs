//! App specs for tests: a small sound one, and builders for what a test is about.

use std::collections::BTreeMap;

use bellows_core::ids::SpecDigest;
use bellows_core::input::Request;
use bellows_types::app::health::{CheckAction, HealthCheck};
use bellows_types::app::{
    AppSpec, Autoscaling, DisconnectPolicy, Port, Protocol, ReplicaLimits, Route, Scale, ScalingPolicy, Spread,
    WhenFull,
};
use bellows_types::units::{Bytes, CpuMilli, Millis, Resources};

pub fn resources(cpu: u64, mebibytes: u64) -> Resources {
    Resources { cpu: CpuMilli(cpu), memory: Bytes(mebibytes << 20) }
}

/// Returns this much CPU, with memory in the proportion of [`app`]. CPU can be borrowed, so it alone fills no node.
pub fn sized(cpu: u64) -> Resources {
    Resources { cpu: CpuMilli(cpu), memory: Bytes(cpu * (128 << 20) / 500) }
}

pub fn app(name: &str, replicas: u32) -> AppSpec {
    AppSpec {
        name: name.to_owned(),
        tenant: "default".to_owned(),
        scale: Scale::Fixed { replicas },
        stop_grace: Millis(5_000),
        drain_deadline: Millis(10_000),
        constraints: Vec::new(),
        spread: None,
        max_per_node: None,
        ..AppSpec::default()
    }
    .with_image("busybox")
    .with_resources(resources(500, 128))
    .with_ports(vec![Port { name: "http".to_owned(), port: 80, protocol: Protocol::Http, proxy_protocol: false }])
    .with_template(|template| {
        template.main.image_digest = "sha256:00".to_owned();
        template.main.command = vec!["sleep".to_owned()];
        template.main.args = Vec::new();
        template.main.env = BTreeMap::new();
        template.main.limits =
            ReplicaLimits { processes: 100, scratch: Bytes(1 << 20), log: Bytes(1 << 20), ..ReplicaLimits::default() };
        template.on_disconnect = DisconnectPolicy::KeepRunning;
    })
}

pub fn elastic(min: u32, max: u32, idle_grace: Millis, policies: Vec<ScalingPolicy>) -> Autoscaling {
    Autoscaling {
        min,
        max,
        idle_grace,
        auto_idle_grace: false,
        spare: 0,
        policies,
        up: None,
        down: None,
        standby: Default::default(),
        metrics: Vec::new(),
        schedule: Vec::new(),
    }
}

pub fn spread(by: &str, max_skew: u32, when_full: WhenFull) -> Option<Spread> {
    Some(Spread { by: by.to_owned(), max_skew, when_full })
}

/// Leads to port 80.
pub fn route(host: &str) -> Route {
    Route {
        listen: None,
        host: host.to_owned(),
        path: String::new(),
        port: 80,
        tls: false,
        certificate: None,
        max_body: None,
        timeouts: Default::default(),
        no_wake: Vec::new(),
        loopback: false,
    }
}

/// The digest of every spec with this image, so that a test can name a revision by its image.
pub fn digest(image: &str) -> SpecDigest {
    bellows_core::rules::spec_digest(&AppSpec::default().with_image(image))
}

pub fn apply(spec: AppSpec) -> Request {
    Request::apply([spec])
}

pub fn scale(name: &str, replicas: u32) -> Request {
    Request::Scale { tenant: "default".to_owned(), name: name.to_owned(), replicas, expected: None }
}

pub fn remove(name: &str) -> Request {
    Request::Remove { tenant: "default".to_owned(), name: name.to_owned(), expected: None }
}

/// Returns a startup check that allows a start this long.
pub fn startup_check(time: Millis) -> HealthCheck {
    HealthCheck {
        action: CheckAction::Tcp { port: 80 },
        initial_delay: Millis(0),
        period: Millis(time.0 / 10),
        timeout: Millis(1_000),
        success_threshold: 1,
        failure_threshold: 10,
    }
}
