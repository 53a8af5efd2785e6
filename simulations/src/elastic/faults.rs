//! Two or three pools under random faults: leaders fail between two steps, the provider fails, servers vanish, disks fill,
//! a queue cannot be read, and the load keeps changing.

use std::collections::BTreeMap;

use super::agent::TIME_FOR_JOB;
use super::jobs::JobChecks;
use bellows_core::input::Request;
use bellows_core::invariants::check;
use bellows_core::model::command::{MetricUpdate, NodeState, Outcome, OverrideRequest};
use bellows_types::app::metrics::SourceOptions;
use bellows_types::app::{
    Autoscaling, DisruptionBudget, MetricPolicy, MetricSource, MetricValue, Scale, ScheduleWindow, Spread, WhenFull,
};
use bellows_types::pool::{HourlyPrice, PoolHeadroom, PoolSpec};
use bellows_types::{AppSpec, Millis};

use super::cloud::CloudServer;
use super::cluster::ElasticCluster;
use super::scenarios::{fixed_app, policy, pool, room_for};
use crate::random::RandomStream;

const FAULT_SECONDS: u64 = 3_600;
/// Longer than a pool's longest pause, a join timeout and a drain together.
const SETTLING_SECONDS: u64 = 2_700;
const QUIET_SECONDS: u64 = 900;
const FOREIGN: &str = "made-by-hand";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultRunCounts {
    pub leaders: u64,
    pub servers_created: u64,
    /// Jobs that were running when their worker was stopped.
    pub last_jobs: u64,
    /// Those of them that the deadline of a drain has ended.
    pub interrupted_jobs: u64,
    /// How often each reason has been the cause of an event.
    pub reasons: BTreeMap<String, u64>,
}

/// # Errors
/// A promise was broken, or the cluster has not settled after the faults.
pub fn run_with_faults(seed: u64) -> Result<FaultRunCounts, String> {
    let mut random = RandomStream::new(seed, "elastic");
    let zone = |name: &str| BTreeMap::from([("zone".to_owned(), name.to_owned())]);
    let headroom = random.pick(&[PoolHeadroom::None, PoolHeadroom::Servers(1)]).unwrap_or_default();
    let mut pools = vec![
        PoolSpec {
            labels: zone("a").into_iter().chain([("kind".to_owned(), "small".to_owned())]).collect(),
            headroom,
            ..pool("small", 4, 20)
        },
        PoolSpec { labels: zone("b"), min: 1, ..pool("large", 8, 20) },
    ];
    if seed % 3 == 2 {
        add_prices_and_spot_pool(&mut pools);
    }
    let mut cluster = ElasticCluster::new(seed, pools.clone());
    cluster.join("node-1", room_for(8), zone("a"));
    cluster.join("node-2", room_for(8), zone("b"));
    cluster.cloud.servers.insert(FOREIGN.to_owned(), CloudServer { pool: pools[0].clone(), joins_at: None });
    let applied = cluster.request(Request::apply(apps(&mut random, seed.is_multiple_of(2))));
    require(matches!(applied, Some(Outcome::Apps { .. })), &format!("the apps were not applied: {applied:?}"))?;
    cluster.cloud.fault_permille = random.between(0, 300);
    let mut jobs = JobChecks::default();
    for _ in 0..FAULT_SECONDS {
        disturb(&mut cluster, &mut random);
        disturb_drains(&mut cluster, &mut random);
        run_checked(&mut cluster, 1)?;
        if let Some(text) = jobs.check(&cluster) {
            return Err(format!("at {}: {text}", cluster.now.utc()));
        }
    }
    (cluster.cloud.fault_permille, cluster.fails_after, cluster.queue.is_down) = (0, None, false);
    cluster.agents.values_mut().for_each(|agent| agent.facts.is_disk_full = false);
    settle(&mut cluster)?;
    Ok(FaultRunCounts {
        leaders: cluster.term,
        servers_created: cluster.cloud.created.len() as u64,
        last_jobs: jobs.finishing.len() as u64,
        interrupted_jobs: jobs.interrupted.len() as u64,
        reasons: cluster.reasons,
    })
}

/// The spot pool offers the servers of the first pool at a third of the price.
fn add_prices_and_spot_pool(pools: &mut Vec<PoolSpec>) {
    pools.iter_mut().for_each(|pool| pool.price = Some(HourlyPrice(3 * pool.cost())));
    let (labels, price) = (pools[0].labels.clone(), Some(HourlyPrice(pools[0].cost() / 3)));
    pools.push(PoolSpec { labels, price, is_spot: true, ..pool("spot", 4, 20) });
}

/// With `is_read`, agents read the worker's metric. Otherwise it is pushed.
fn apps(random: &mut RandomStream, is_read: bool) -> Vec<AppSpec> {
    let spread = |by: &str, when_full| Some(Spread { by: by.to_owned(), max_skew: 1, when_full });
    let options = SourceOptions { period: Millis(1_000), ..SourceOptions::default() };
    let source = match is_read {
        true => MetricSource::Http { url: "http://queue".to_owned(), field: String::new(), options },
        false => MetricSource::Pushed { max_age: Millis(86_400_000) },
    };
    let metrics = vec![MetricPolicy { name: "jobs".to_owned(), target: MetricValue(1_000), fallback: None, source }];
    let window = ScheduleWindow {
        start: "20 0 * * *".to_owned(),
        end: "40 0 * * *".to_owned(),
        time_zone: "UTC".to_owned(),
        min: Some(9),
        max: None,
    };
    let mut apps = vec![
        AppSpec { disruption_budget: Some(DisruptionBudget::Replicas(1)), ..fixed_app("app-0", 3) },
        fixed_app("app-1", 1).with_resources(room_for(3)),
        AppSpec { spread: spread("zone", WhenFull::Refuse), ..fixed_app("app-2", 4) },
        AppSpec { spread: spread("node", WhenFull::Relax), max_per_node: Some(2), ..fixed_app("app-3", 2) },
        AppSpec {
            scale: Scale::Auto(Autoscaling { metrics, ..policy(0, 20) }),
            drain_deadline: TIME_FOR_JOB,
            ..fixed_app("worker", 0)
        }
        .with_ports(Vec::new()),
        AppSpec { drain_deadline: TIME_FOR_JOB, ..fixed_app("app-4", 2) }.with_ports(Vec::new()),
        AppSpec {
            scale: Scale::Auto(Autoscaling { schedule: vec![window], ..policy(1, 20) }),
            ..fixed_app("office", 0)
        },
    ];
    apps.iter_mut().for_each(|app| app.priority = random.below(3) as i32);
    apps
}

fn disturb(cluster: &mut ElasticCluster, random: &mut RandomStream) {
    let (tenant, amount) = ("default".to_owned(), random.below(13));
    let nodes: Vec<_> = cluster.agents.keys().copied().skip(2).collect();
    let node = random.pick(&nodes).and_then(|node| Some((node, cluster.agents.get(&node)?.name.clone())));
    let request = match (random.below(2_000), node) {
        (0..12, _) => {
            Request::Scale { tenant, name: format!("app-{}", random.below(5)), replicas: amount as u32, expected: None }
        }
        (12..18, _) => {
            cluster.queue.jobs = amount;
            let (app, name) = ("worker".to_owned(), "jobs".to_owned());
            Request::SetMetric(MetricUpdate { tenant, app, name, value: MetricValue::whole(amount) })
        }
        (18..20, _) => Request::OverrideScale(OverrideRequest {
            tenant,
            name: "office".to_owned(),
            replicas_for: Some((amount as u32, Millis(200_000))),
            expected: None,
        }),
        (20, Some((_, node))) => {
            let within = Millis(if amount < 4 { 600_000 } else { 45_000 });
            Request::SetNodeState { node, state: NodeState::Draining { deadline: cluster.now + within } }
        }
        (21..23, Some((_, node))) => Request::SetNodeState { node, state: NodeState::Active },
        (23..25, Some((node, key))) => {
            cluster.agents.remove(&node);
            // Otherwise only its agent has crashed.
            cluster.cloud.servers.retain(|other, _| *other != key || amount < 6);
            return;
        }
        (25..35, _) => return cluster.fails_after = Some((random.between(0, 3), amount < 7)),
        (35..43, _) => return cluster.queue.is_down = amount < 6,
        (43..47, _) => {
            let reader = cluster.agents.iter().find(|(_, agent)| !agent.assignments.is_empty());
            return cluster.queue.unreachable_from = reader.map(|(node, _)| *node);
        }
        (47..52, _) => {
            return (0..)
                .zip(cluster.agents.values_mut())
                .for_each(|(at, agent)| agent.facts.is_disk_full = at == amount);
        }
        _ => return,
    };
    cluster.request(request);
}

/// An operator cancels or extends a drain, or the leader fails during it.
fn disturb_drains(cluster: &mut ElasticCluster, random: &mut RandomStream) {
    let (model, now) = (cluster.core.model(), cluster.now);
    let is_running = |state| matches!(state, NodeState::Draining { deadline } if now < deadline);
    let drained = model.nodes.iter().find(|(id, node)| is_running(node.state) && !model.is_drained_by_pool(**id));
    let Some(node) = drained.map(|(_, node)| node.name.clone()) else { return };
    let state = match random.below(200) {
        0 => NodeState::Active,
        1 => NodeState::Draining { deadline: now + Millis(600_000) },
        2..6 => return cluster.change_leader(true),
        _ => return,
    };
    cluster.request(Request::SetNodeState { node, state });
}

pub(super) fn run_checked(cluster: &mut ElasticCluster, seconds: u64) -> Result<(), String> {
    for _ in 0..seconds {
        cluster.advance();
        let broken = check(&cluster.core).first().map(ToString::to_string).or_else(|| cluster.cloud.violations.pop());
        let records = &cluster.core.model().pools.servers;
        let leaked = cluster.cloud.servers.keys().find(|key| *key != FOREIGN && !records.contains_key(*key));
        if let Some(text) = broken.or(leaked.map(|key| format!("{key} exists without a record"))) {
            return Err(format!("at {}: {text}", cluster.now.utc()));
        }
    }
    Ok(())
}

fn settle(cluster: &mut ElasticCluster) -> Result<(), String> {
    let state = |cluster: &ElasticCluster, what: &str| {
        let unplaced = cluster
            .core
            .state()
            .into_iter()
            .flat_map(|state| state.apps.values().filter_map(|app| app.unplaced.as_ref()));
        format!(
            "{what}: {:?}, {:?}",
            unplaced.collect::<Vec<_>>(),
            cluster.core.view().pools().iter().map(|pool| &pool.servers).collect::<Vec<_>>()
        )
    };
    run_checked(cluster, SETTLING_SECONDS)?;
    require(cluster.missing_replicas() == 0, &state(cluster, "replicas are missing"))?;
    require(cluster.cloud.servers.len() + 1 == cluster.agents.len(), &state(cluster, "a server is no node"))?;
    check_reader(cluster)?;
    let activity =
        |cluster: &ElasticCluster| (cluster.moves, cluster.cloud.created.len(), cluster.reasons.get("room").copied());
    let kept = |cluster: &ElasticCluster| cluster.reasons.get("server_kept").copied().unwrap_or(0);
    let (before, kept_before) = (activity(cluster), kept(cluster));
    run_checked(cluster, QUIET_SECONDS)?;
    require(kept(cluster) <= kept_before + 2, &state(cluster, "drains are taken back again and again"))?;
    require(
        before == activity(cluster),
        &state(cluster, &format!("it does not come to rest, from {before:?} to {:?}", activity(cluster))),
    )?;
    for name in cluster.core.model().apps.values().map(|app| app.current.spec.name.clone()).collect::<Vec<_>>() {
        cluster.request(Request::Remove { tenant: "default".to_owned(), name, expected: None });
    }
    run_checked(cluster, QUIET_SECONDS)?;
    let kept = 2 + usize::from(cluster.core.config().pools[0].headroom != PoolHeadroom::None);
    require(
        cluster.cloud.servers.len() == kept && cluster.cloud.servers.contains_key(FOREIGN),
        &state(cluster, "more than `min` and `headroom` is left"),
    )
}

/// One agent reads the queue, although another one cannot reach it, and the worker follows its value.
fn check_reader(cluster: &ElasticCluster) -> Result<(), String> {
    let (worker, view) = (cluster.app("worker"), cluster.core.view());
    if cluster.core.model().apps[&worker].current.spec.metrics()[0].is_pushed() {
        return Ok(());
    }
    let readers = cluster.agents.values().filter(|agent| !agent.assignments.is_empty()).count();
    let (wanted, jobs) = (view.app(worker).map(|row| u64::from(row.wanted)), cluster.queue.jobs);
    require(
        readers == 1 && wanted == Some(jobs) && view.troubles(worker).is_empty(),
        &format!("{readers} agents read {jobs} jobs, and {wanted:?} workers are wanted: {:?}", view.troubles(worker)),
    )
}

pub(super) fn require(holds: bool, problem: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(problem.to_owned()) }
}
