//! A request wakes a large app on a node that small servers of a lower priority fill. They end one by one, while other
//! apps want each piece of their room.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::ids::{AppId, NodeId, ReplicaId};
use bellows_core::input::{AppTraffic, Input, Request, TrafficReport};
use bellows_types::app::metrics::SourceOptions;
use bellows_types::app::{Autoscaling, MetricPolicy, MetricSource, MetricValue, Route, Scale, ScalingPolicy};
use bellows_types::{AppSpec, Millis};

use super::agent::TIME_FOR_JOB;
use super::cluster::ElasticCluster;
use super::faults::{require, run_checked};
use super::scenarios::{fixed_app, policy, room_for};
use crate::random::RandomStream;

const LONGEST_STOP_SECONDS: u64 = 9;
/// A booking that waits longer looks for further replicas.
const QUICK_STOP_SECONDS: u64 = 3;
/// The longest stop, a start, a change of leader, and the new leader's wait for claims.
const WAKE_SECONDS: u64 = LONGEST_STOP_SECONDS + 14;

/// The small servers belong to one app whose metric requires them, or to an app each.
///
/// # Errors
/// The wake is late, or it has cost more replicas than it needs.
pub fn wake_beside_small_servers(seed: u64) -> Result<(), String> {
    let mut random = RandomStream::new(seed, "large wakes");
    let mut cluster = ElasticCluster::new(seed, Vec::new());
    let (places, size) = (random.between(5, 8), random.between(2, 4));
    let node = cluster.join("node", room_for(places), BTreeMap::new()).ok_or("the node has not joined")?;
    cluster.queue.jobs = places;
    if random.below(2) == 0 {
        cluster.request(Request::apply([AppSpec { priority: -1, ..on_queue("small") }]));
    } else {
        let small = |number| AppSpec {
            priority: -1,
            scale: Scale::Fixed { replicas: 1 },
            ..server(&format!("small-{number}"))
        };
        cluster.request(Request::apply((0..places).map(small)));
    }
    run_checked(&mut cluster, 20)?;
    cluster.request(Request::apply([AppSpec {
        priority: -2,
        traffic: Default::default(),
        drain_deadline: TIME_FOR_JOB,
        ..on_queue("worker")
    }
    .with_ports(Vec::new())]));
    run_checked(&mut cluster, 20)?;

    let before = ready(&cluster);
    require(before.len() as u64 == places, "the node is not full")?;
    let are_stops_quick = random.below(2) == 0;
    let longest = if are_stops_quick { QUICK_STOP_SECONDS } else { LONGEST_STOP_SECONDS };
    let stop_times = (0..20).map(|_| Millis(1_000 * random.between(1, longest)));
    cluster.agents.entry(node).and_modify(|agent| agent.stop_times = stop_times.collect());
    let large = AppSpec { priority: random.below(2) as i32, ..on_requests("large") }.with_resources(room_for(size));
    wake(&mut cluster, node, large, random.between(2, 14))?;
    let ended = before.difference(&ready(&cluster)).count() as u64;
    require(ended == size || !are_stops_quick, &format!("{ended} replicas have ended for the room of {size}"))
}

fn server(name: &str) -> AppSpec {
    let mut spec = AppSpec { stop_grace: Millis(10_000), ..fixed_app(name, 0) };
    spec.traffic.routes.push(Route {
        listen: None,
        host: format!("{name}.example"),
        path: String::new(),
        port: 80,
        tls: false,
        max_body: None,
        timeouts: Default::default(),
        no_wake: Vec::new(),
        loopback: false,
        certificate: None,
    });
    spec
}

/// Its `max` has room for an allowance, because the requests are reported past the agent, which therefore never uses
/// one.
fn on_requests(name: &str) -> AppSpec {
    let policies = vec![ScalingPolicy::Concurrency { target: 1 }];
    let policy = Autoscaling { policies, idle_grace: Millis(3_600_000), ..policy(0, 2) };
    AppSpec { scale: Scale::Auto(policy), ..server(name) }
}

fn on_queue(name: &str) -> AppSpec {
    let options = SourceOptions { period: Millis(1_000), ..SourceOptions::default() };
    let source = MetricSource::Http { url: "http://queue".to_owned(), field: String::new(), options };
    let metrics = vec![MetricPolicy { name: "jobs".to_owned(), target: MetricValue::whole(1), fallback: None, source }];
    AppSpec { scale: Scale::Auto(Autoscaling { metrics, ..policy(0, 20) }), ..server(name) }
}

/// Declares an app, and holds one request until it is ready.
fn wake(cluster: &mut ElasticCluster, node: NodeId, spec: AppSpec, new_leader_after: u64) -> Result<(), String> {
    let name = spec.name.clone();
    cluster.request(Request::apply([spec]));
    let app = cluster.app(&name);
    for second in 0..WAKE_SECONDS {
        if new_leader_after == second {
            cluster.change_leader(true);
        }
        run_checked(cluster, 1)?;
        let is_ready = cluster.agents[&node].reports().any(|one| one.app == app && one.ready);
        report_held(cluster, node, app, u32::from(!is_ready));
        if is_ready {
            return Ok(());
        }
    }
    Err(format!("{name} is not ready after {WAKE_SECONDS} s: {:?}", cluster.reasons))
}

fn report_held(cluster: &mut ElasticCluster, node: NodeId, app: AppId, held: u32) {
    let Some(session) = cluster.agents[&node].session() else { return };
    let apps = vec![AppTraffic { app, held, arrivals: 1, ..AppTraffic::default() }];
    cluster.step(Input::Subscribe { node, session, apps: vec![app], dropped: Vec::new() });
    cluster.step(Input::Traffic { node, session, report: TrafficReport { apps, replicas: Vec::new() } });
}

fn ready(cluster: &ElasticCluster) -> BTreeSet<ReplicaId> {
    cluster.agents.values().flat_map(|agent| agent.reports()).filter(|one| one.ready).map(|one| one.id).collect()
}
