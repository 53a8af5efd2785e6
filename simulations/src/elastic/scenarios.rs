//! The measured runs: new nodes are filled, a pool follows a trace, and a pool grows and shrinks.

use std::collections::BTreeMap;

use bellows_core::ids::NodeId;
use bellows_core::input::Request;
use bellows_core::workload::{PlacementRule, Workload};
use bellows_types::app::{Autoscaling, Port, Protocol, Scale, ScalingPolicy};
use bellows_types::pool::{PoolHeadroom, PoolSpec};
use bellows_types::{AppSpec, Bytes, CpuMilli, Millis, Resources};

use super::cluster::ElasticCluster;
use super::traffic::{RequestFlow, SERVICE_MS};

/// Of ten requests that a replica can work on.
const CONCURRENCY_TARGET: u32 = 7;

/// Returns the size of so many replicas.
pub(super) fn room_for(replicas: u64) -> Resources {
    Resources { cpu: CpuMilli(1_000 * replicas), memory: Bytes(replicas << 30) }
}

pub(super) fn fixed_app(name: &str, replicas: u32) -> AppSpec {
    let plain = Workload { nodes: 0, apps: 1, requests: 0, replicas_each: 0, rule: PlacementRule::None }.spec(0);
    let ports = vec![Port { name: "http".to_owned(), port: 80, protocol: Protocol::Http, proxy_protocol: false }];
    AppSpec { name: name.to_owned(), scale: Scale::Fixed { replicas }, ..plain }
        .with_resources(room_for(1))
        .with_ports(ports)
        .with_template(|template| template.main.image_digest = format!("sha256:{:064x}", 0))
}

pub(super) fn policy(min: u32, max: u32) -> Autoscaling {
    Autoscaling {
        min,
        max,
        idle_grace: Millis(30_000),
        auto_idle_grace: false,
        spare: 0,
        policies: Vec::new(),
        up: None,
        down: None,
        standby: Default::default(),
        metrics: Vec::new(),
        schedule: Vec::new(),
    }
}

pub(super) fn web_app(min: u32) -> AppSpec {
    let policies = vec![ScalingPolicy::Concurrency { target: CONCURRENCY_TARGET }];
    AppSpec { scale: Scale::Auto(Autoscaling { policies, ..policy(min, 1_000) }), ..fixed_app("web", 0) }
}

pub(super) fn pool(name: &str, replicas_each: u64, max: u32) -> PoolSpec {
    PoolSpec {
        name: name.to_owned(),
        size: room_for(replicas_each),
        max,
        join_timeout: Millis(600_000),
        unneeded_after: Millis(300_000),
        ..PoolSpec::default()
    }
}

fn join_nodes(cluster: &mut ElasticCluster, count: u32, replicas_each: u64) {
    for _ in 0..count {
        cluster.join(&format!("node-{}", cluster.agents.len() + 1), room_for(replicas_each), BTreeMap::new());
    }
}

/// Applies apps with at most 80 replicas each.
fn apply_replicas(cluster: &mut ElasticCluster, total: u32, share_permille: u32) {
    let app = |number: u32| fixed_app(&format!("app-{number}"), (total - number * 80).min(80) * share_permille / 1_000);
    cluster.request(Request::apply((0..total.div_ceil(80)).map(app)));
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvenOutcome {
    /// Until no two nodes differ by more than one replica. `None` if that took more than ten minutes.
    pub seconds: Option<u64>,
    pub moves: u64,
    pub necessary_moves: u64,
    /// The most wanted replicas that took no requests at one time.
    pub most_missing: u32,
    pub later_moves: u64,
}

/// Adds empty nodes to loaded ones. Afterwards one app gets `later` requests in each minute, and scales with them.
pub fn even_out(loaded: u32, empty: u32, later: &[u64]) -> EvenOutcome {
    let mut cluster = ElasticCluster::new(1, Vec::new());
    join_nodes(&mut cluster, loaded, 24);
    cluster.run(2);
    apply_replicas(&mut cluster, 12 * loaded - 3, 1_000);
    cluster.request(Request::apply([web_app(3)]));
    cluster.run(60);
    let (mut most_missing, mut seconds, earlier_moves) = (0, None, cluster.moves);
    join_nodes(&mut cluster, empty, 24);
    for second in 1..=600 {
        cluster.advance();
        most_missing = most_missing.max(cluster.missing_replicas());
        let counts = || cluster.agents.values().map(|agent| agent.processes.len());
        if counts().max() <= counts().min().map(|fewest| fewest + 1) && counts().sum::<usize>() == 12 * loaded as usize
        {
            seconds = Some(second);
            break;
        }
    }
    let moves = cluster.moves;
    let mut flow = RequestFlow::new(cluster.app("web"), NodeId(1));
    later.iter().for_each(|requests| flow.run_minute(&mut cluster, *requests, |_| {}));
    // The loaded nodes keep the remainder.
    let (each, remainder) = (12 * loaded / (loaded + empty), 12 * loaded % (loaded + empty));
    let necessary_moves = (each * empty + remainder.saturating_sub(loaded)).into();
    EvenOutcome {
        seconds,
        moves: moves - earlier_moves,
        necessary_moves,
        most_missing,
        later_moves: cluster.moves - moves,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolReplayOutcome {
    pub requests: u64,
    pub late: u64,
    /// With the one fixed node, and from each creation until the deletion.
    pub server_seconds: u64,
    /// Of a cluster that has just enough servers for the busiest minute at the policy's target.
    pub peak_server_seconds: u64,
    pub servers_created: u64,
}

/// Serves requests per minute with one fixed node and a pool. A server has room for four replicas.
pub fn replay_with_pool(per_minute: &[u64], headroom: PoolHeadroom) -> PoolReplayOutcome {
    let mut cluster = ElasticCluster::new(1, vec![PoolSpec { headroom, ..pool("burst", 4, 100) }]);
    join_nodes(&mut cluster, 1, 4);
    cluster.request(Request::apply([web_app(2)]));
    let (mut flow, mut server_seconds) = (RequestFlow::new(cluster.app("web"), NodeId(1)), 0);
    // The cluster has served before the trace begins.
    for requests in per_minute.iter().take(1).cycle().take(15) {
        flow.run_minute(&mut cluster, *requests, |_| {});
    }
    let (earlier_requests, earlier_late) = (flow.arrivals, flow.late);
    for requests in per_minute {
        flow.run_minute(&mut cluster, *requests, |cluster| server_seconds += 1 + cluster.cloud.servers.len() as u64);
    }
    let peak_servers =
        (per_minute.iter().max().unwrap_or(&0) * SERVICE_MS).div_ceil(60_000 * u64::from(CONCURRENCY_TARGET) * 4);
    PoolReplayOutcome {
        requests: flow.arrivals - earlier_requests,
        late: flow.late - earlier_late,
        server_seconds,
        peak_server_seconds: peak_servers * 60 * per_minute.len() as u64,
        servers_created: cluster.cloud.created.len() as u64,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolCycleOutcome {
    /// Until all replicas are ready.
    pub seconds_to_grow: Option<u64>,
    pub servers_created: u64,
    /// Half an hour after half of the replicas have ended.
    pub nodes_left: u64,
    /// The most wanted replicas that took no requests at one time, while the pool shrank.
    pub most_missing: u32,
}

/// Asks for replicas that fill so many nodes, of which one exists, and then for half of them.
pub fn grow_and_shrink(nodes: u32) -> PoolCycleOutcome {
    let mut cluster = ElasticCluster::new(1, vec![pool("burst", 8, 2 * nodes)]);
    join_nodes(&mut cluster, 1, 8);
    apply_replicas(&mut cluster, 8 * nodes, 1_000);
    let seconds_to_grow = cluster.run_until(1_800, |cluster| cluster.missing_replicas() == 0);
    apply_replicas(&mut cluster, 8 * nodes, 500);
    let mut most_missing = 0;
    for _ in 0..1_800 {
        cluster.advance();
        most_missing = most_missing.max(cluster.missing_replicas());
    }
    PoolCycleOutcome {
        seconds_to_grow,
        servers_created: cluster.cloud.created.len() as u64,
        nodes_left: 1 + cluster.cloud.servers.len() as u64,
        most_missing,
    }
}
