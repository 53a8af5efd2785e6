//! Random pools and apps of many sizes and of both architectures. After a peak the load is constant, and the pools must come to rest on cheaper servers.

use std::collections::BTreeMap;

use bellows_core::input::Request;
use bellows_types::app::{DisruptionBudget, Spread, WhenFull};
use bellows_types::pool::{HourlyPrice, PoolHeadroom, PoolSpec};
use bellows_types::{AppSpec, Architecture, Bytes, CpuMilli, ImageManifests, Millis, Permille, Resources};

use super::cluster::ElasticCluster;
use super::faults::{require, run_checked};
use super::scenarios::{fixed_app, pool};
use crate::random::RandomStream;

const UNNEEDED_AFTER: Millis = Millis(20_000);
const SETTLING_SECONDS: u64 = 2_400;
/// Longer than the longest wait of a pool whose drains were cancelled.
const QUIET_SECONDS: u64 = 1_500;

/// Returns the number of servers that were ordered as replacements.
///
/// # Errors
/// A replica was missing during a replacement, the servers cost more than at the peak, or the pools have not come to rest.
pub fn replace_after_peak(seed: u64) -> Result<u64, String> {
    let mut random = RandomStream::new(seed, "replacements");
    let mut architectures = RandomStream::new(seed, "architectures");
    let mut pools = pools(&mut random);
    pools
        .iter_mut()
        .skip(1)
        .filter(|_| architectures.permille(300))
        .for_each(|pool| pool.architecture = Architecture::Arm64);
    let mut cluster = ElasticCluster::new(seed, pools);
    cluster.join("node-1", size(random.between(1, 8), random.between(1, 8)), zone("a"));
    let mut apps: Vec<AppSpec> = (0..random.between(1, 5)).map(|number| app(&mut random, number)).collect();
    for app in apps.iter_mut().filter(|_| architectures.permille(600)) {
        let manifests = Architecture::ALL.map(|architecture| (architecture, format!("sha256:{architecture}")));
        (app.template.main.image_digest, app.template.main.image_manifests) = ImageManifests::split(manifests.into());
    }
    cluster.request(Request::apply(apps.clone()));
    cluster.cloud.is_spot_out_of_stock = true;
    run_checked(&mut cluster, 600)?;
    require(cluster.missing_replicas() == 0, &describe(&cluster, "replicas are missing at the peak"))?;

    cluster.cloud.is_spot_out_of_stock = false;
    for AppSpec { tenant, name, .. } in apps {
        let replicas = cluster.core.view().app(cluster.app(&name)).map_or(0, |row| row.wanted);
        let replicas = random.between(0, replicas.into()) as u32;
        cluster.request(Request::Scale { tenant, name, replicas, expected: None });
    }
    let cost = |cluster: &ElasticCluster| cluster.cloud.servers.values().map(|server| server.pool.cost()).sum::<u64>();
    let peak_cost = cost(&cluster);
    for _ in 0..SETTLING_SECONDS {
        run_checked(&mut cluster, 1)?;
        if cluster.missing_replicas() > 0 {
            return Err(describe(&cluster, "a replica is missing"));
        }
    }

    let orders = cluster.cloud.created.len();
    run_checked(&mut cluster, QUIET_SECONDS)?;
    require(orders == cluster.cloud.created.len(), &describe(&cluster, "servers are still ordered"))?;
    require(cost(&cluster) <= peak_cost, &describe(&cluster, "the servers cost more than at the peak"))?;
    Ok(cluster.replacements)
}

fn size(half_cpus: u64, gibibytes: u64) -> Resources {
    Resources { cpu: CpuMilli(500 * half_cpus), memory: Bytes(gibibytes << 30) }
}

fn zone(name: &str) -> BTreeMap<String, String> {
    [("zone".to_owned(), name.to_owned())].into()
}

/// The first pool is no spot pool, and holds any replica.
fn pools(random: &mut RandomStream) -> Vec<PoolSpec> {
    let has_prices = random.permille(750);
    let headrooms = [PoolHeadroom::None, PoolHeadroom::Servers(1), PoolHeadroom::Share(Permille(300))];
    let draw = |number: u64| {
        let least = if number == 0 { 8 } else { 1 };
        let size = size(random.between(least, 24), random.between(least, 24));
        let is_spot = number > 0 && random.permille(400);
        let price = bellows_types::pool::size_as_cost(size) * random.between(8, 12) * if is_spot { 1 } else { 3 };
        PoolSpec {
            size,
            is_spot,
            price: has_prices.then_some(HourlyPrice(price)),
            labels: zone(if random.permille(700) { "a" } else { "b" }),
            headroom: random.pick(&headrooms).filter(|_| number == 0).unwrap_or_default(),
            unneeded_after: UNNEEDED_AFTER,
            ..pool(&format!("pool-{number}"), 0, 40)
        }
    };
    (0..4).map(draw).collect()
}

fn app(random: &mut RandomStream, number: u64) -> AppSpec {
    let by = random.pick(&["zone", "node"]).filter(|_| random.permille(250));
    AppSpec {
        spread: by.map(|by| Spread { by: by.to_owned(), max_skew: 1, when_full: WhenFull::Relax }),
        max_per_node: random.permille(150).then_some(2),
        disruption_budget: random.permille(300).then_some(DisruptionBudget::Replicas(1)),
        ..fixed_app(&format!("app-{number}"), random.between(1, 8) as u32)
    }
    .with_resources(size(random.between(1, 6), random.between(1, 6)))
}

fn describe(cluster: &ElasticCluster, problem: &str) -> String {
    let pools = cluster.core.view().pools();
    let servers: Vec<_> = pools.iter().flat_map(|pool| &pool.servers).map(|one| (&one.key, &one.detail)).collect();
    format!("at {}: {problem}: {servers:?}, {:?}", cluster.now.utc(), cluster.reasons)
}
